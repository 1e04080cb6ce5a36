"""Simulated runs in which a full cluster loses a node, so that damaged placement groups compete."""

from __future__ import annotations

from math import inf

import pytest

from ftray.gcs.state import group_repair
from ftray.gcs.state.tables import Strategy
from ftray.sim import groups
from ftray.sim.runner import run_seed
from ftray.sim.world import Options

pytestmark = pytest.mark.slow
OPTIONS = Options(clients=1, seconds=3.0, faults=("crash", "cut"))


@pytest.fixture(autouse=True)
def groups_span_all_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "BUNDLES", (3, 3))
    monkeypatch.setattr(groups, "BUNDLE_SLOTS", (1.0,))
    monkeypatch.setattr(groups, "STRATEGIES", (Strategy.SPREAD,))
    monkeypatch.setattr(groups, "LOST_FOR_GOOD", 1.0)


@pytest.mark.parametrize("seed", range(12))
def test_damaged_groups_do_not_block_each_other(seed: int) -> None:
    outcome = run_seed(seed, OPTIONS)
    assert outcome.ok, outcome.message


def test_the_simulator_finds_the_deadlock_without_preemption(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_repair, "PREEMPT_AFTER_MS", inf)
    assert any("blocked by other damaged groups" in run_seed(seed, OPTIONS).message for seed in range(40))
