"""The rerun for an object on a suspect node is abandoned when that node comes back."""

from __future__ import annotations

import time

import pytest
from support.aimed_faults import isolation_of
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.features.current_core import get_core
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.heavy

LARGE = 300_000


@simulated(nodes=2)
def test_the_progress_of_an_abandoned_rerun_is_dropped(cluster, tmp_path):
    first = cluster.nodes[0]

    @ftray.remote(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(first), soft=True))
    def make():
        if ftray.get_runtime_context().get_attempt_number():
            ftray.save_progress("halfway")
            (tmp_path / "saved").touch()
            time.sleep(3600)
        return bytes(LARGE)

    ref = make.remote()
    ftray.wait([ref], fetch_local=False)
    isolation = isolation_of(cluster, first)
    isolation.begin()
    read = ref.future()
    wait_for_file(tmp_path / "saved")
    budget = get_core().progress_holder.space.budget
    assert budget.memory_bytes
    isolation.heal()
    assert read.result(TIMEOUT_S) == bytes(LARGE)
    wait_until(lambda: not budget.memory_bytes, 5, "the progress is dropped")
