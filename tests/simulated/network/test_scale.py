"""Traffic per node and per task stays level as the cluster grows. The simulator's counts are exact."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from property_tests.searches.cluster.scale import measure

pytestmark = pytest.mark.heavy


def phases(nodes):
    report = measure(nodes, jobs=("tasks",))
    assert report.ok, report.message
    assert report.value.nodes_used == {"tasks": nodes}
    return report.value.phases


def scale(*arguments):
    command = [sys.executable, "-m", "property_tests.searches", "scale", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=300)


def test_three_times_the_nodes_cost_no_more_for_each_node_and_task():
    small = phases(5)
    large = phases(15)
    for name in ("idle", "tasks"):
        assert large[name].per_unit.messages <= 1.1 * small[name].per_unit.messages, large[name].by_type
        assert large[name].per_unit.size_bytes <= 1.1 * small[name].per_unit.size_bytes
    assert large["tasks"].net_per_unit.messages <= 1.5 * small["tasks"].net_per_unit.messages, large["tasks"].by_type
    assert large["tasks"].by_type["PushTask"] == large["tasks"].by_type["TaskDone"] == 1.0
    assert large["join_one"].by_type["Handshake"] <= 1.25 * small["join_one"].by_type["Handshake"]


@pytest.mark.slow
@pytest.mark.long
def test_the_command_runs_all_jobs_and_the_cluster_survives_the_loss():
    done = scale("--nodes", "10,20", "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    answer = json.loads(done.stdout)
    assert answer["ok"] and answer["growth"].keys() == {"tasks", "nested"}
    for size, nodes in zip(answer["sizes"], (10, 20), strict=True):
        assert set(size["nodes_used"].values()) == {nodes}
        assert size["nodes_lost"] == nodes // 10
        assert size["phases"]["loss"]["seconds"] < size["declared_dead_s"], "the job does not wait for the deaths"


@pytest.mark.slow
def test_the_command_shows_a_table_and_refuses_impossible_sizes():
    done = scale("--nodes", "2,3", "--job", "group", "--types")
    assert done.returncode == 0 and "GcsHeartbeat" in done.stdout, done.stdout + done.stderr
    for sizes in ("", "ten", "1,000", "10,1000000"):
        assert scale("--nodes", sizes).returncode == 2
