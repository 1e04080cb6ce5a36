"""Random scenarios find each planted defect within its bound. docs/internals/searches.md explains the bounds."""

from __future__ import annotations

import pytest
from support.plants.cluster_plants import DEFECTS

pytestmark = pytest.mark.heavy

QUICK = (
    "memory_is_unpinned_while_it_is_sent", "copies_are_not_freed_with_their_object", "reply_leaves_before_its_commit",
    "record_replica_starts_a_second_successor",
)  # fmt: skip
SEED_TIMEOUT_S = 2


def _cases():
    for name, defect in DEFECTS.items():
        if defect.seeds_max is not None:
            slow = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(60 + SEED_TIMEOUT_S * defect.seeds_max)]
            yield pytest.param(defect, id=name, marks=[] if name in QUICK else slow)


@pytest.mark.parametrize("defect", list(_cases()))
def test_random_scenarios_find(defect):
    assert any(map(defect.found_by, range(defect.seeds_max))), f"none of {defect.seeds_max} seeds shows the defect"
