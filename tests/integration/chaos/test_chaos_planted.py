"""The chaos harness finds defects: each is planted into a real cluster, and a small suite must see it.

Takes minutes: runs with FTRAY_CHAOS_PLANTED=1, as `make chaos` does.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

import pytest
from support.plants import chaos_plants
from support.processes import ROOT

from chaos.harness.engine import WorkloadEngine
from ftray.chaos.suite import read
from ftray.chaos.suites import FOLDER

pytestmark = [
    pytest.mark.skipif(not os.environ.get("FTRAY_CHAOS_PLANTED"), reason="takes minutes: FTRAY_CHAOS_PLANTED=1"),
    pytest.mark.slow,
    pytest.mark.timeout(300),
]


@dataclass(frozen=True)
class Planted:
    """A defect, the check that must fail, and in which run."""

    name: str
    check: str
    suite: str


WORKERS = """
duration_s = 6
cluster = {heads = 1, nodes = 1, cpus = 2}
fault = [{kind = "kill", target = "worker", every_s = 0.2, hits_min = 5}]
"""
DEFECTS = [
    Planted(
        "journals_are_not_written", "linearizable", """
        duration_s = 3
        cluster = {heads = 1, nodes = 1}
        workload = {name = "registry"}
        fault = [{kind = "power", target = "heads", at_s = [2]}]
        """,
    ),
    Planted(
        "silence_is_death", "deaths", """
        duration_s = 2
        cluster = {heads = 1, nodes = 2}
        fault = [{kind = "freeze", target = "node", at_s = [0], for_s = 2}]
        checks = {given_up_max = 0}
        """,
    ),
    Planted(
        "arguments_stay_held", "leaks", """
        duration_s = 1
        cluster = {heads = 1, nodes = 2}
        workload = {name = "shuffle"}
        fault = [{kind = "kill", target = "worker"}]
        """,
    ),
    Planted(
        "spilled_objects_are_not_checked", "results", """
        duration_s = 6
        cluster = {heads = 1, nodes = 1, object_store_mb = 32}
        workload = {name = "sort", size_mb = 64}
        fault = [{kind = "damage", target = "spilled", every_s = 0.1, hits_min = 1}]
        """,
    ),
    # A kill leaks 3 or 4 descriptors, and growth counts over half of the run: 30 kills only just exceed the limit.
    Planted(
        "sockets_are_left_open", "descriptors", """
        duration_s = 15
        cluster = {heads = 1, nodes = 1, cpus = 2}
        fault = [{kind = "kill", target = "worker", every_s = 0.2, hits_min = 5}]
        """,
    ),
    Planted(
        "a_helper_outlives_its_node", "processes", """
        duration_s = 1
        cluster = {heads = 1, nodes = 1}
        fault = [{kind = "kill", target = "worker"}]
        """,
    ),
    Planted(
        "what_running_generators_lose_is_lost", "results", """
        duration_s = 8
        cluster = {heads = 1, nodes = 3}
        workload = {name = "stream"}
        fault = [{kind = "kill", target = "node", every_s = 1, hits_min = 1}]
        """,
    ),
    Planted(
        "frees_are_not_passed_on", "leaks", """
        duration_s = 1
        cluster = {heads = 1, nodes = 2}
        workload = {name = "shuffle"}
        fault = [{kind = "kill", target = "worker"}]
        """,
    ),
    Planted("buffers_of_dead_workers_are_kept", "memory", WORKERS),
    Planted("a_handler_raises", "logs", WORKERS),
    Planted("deaths_are_acted_on_late", "recovery", (FOLDER / "workers.toml").read_text()),
    Planted("the_example_job_adds_twice", "results", (FOLDER / "surviving.toml").read_text()),
]  # fmt: skip


@pytest.mark.parametrize("defect", DEFECTS, ids=lambda defect: defect.name)
def test_a_planted_defect_is_found(defect: Planted, monkeypatch: pytest.MonkeyPatch) -> None:
    assert hasattr(chaos_plants, defect.name)
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{ROOT / 'tests'}")
    suite = read(defect.suite.encode())
    run = WorkloadEngine(suite, defect.name, 1, "", hooks=[(f"support.plants.chaos_plants:{defect.name}", "")]).go()
    assert run.outcome == "failed", run.error or run.checks
    assert defect.check in {check.name for check in run.checks if check.verdict == "failed"}, run.checks
