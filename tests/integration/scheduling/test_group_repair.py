"""Repair of placement groups on real nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.util import placement_group_table
from ftray.util.placement_group import PlacementGroup, placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.slow
LIMIT_S = 20.0


@ftray.remote(num_cpus=1, max_restarts=-1, max_task_retries=-1)
class Echo:
    def echo(self, value: int) -> int:
        return value


def inside(group: PlacementGroup, thing: Any) -> Any:
    return thing.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group))


def test_a_group_and_its_work_wait_for_a_replacement_and_get_it_first(caplog: pytest.LogCaptureFixture) -> None:
    with Cluster(heads=1) as cluster:
        cluster.connect()
        node = cluster.add_node(2)
        group = placement_group([{"CPU": 2}])
        actor = inside(group, Echo).remote()
        assert ftray.get(actor.echo.remote(1), timeout=LIMIT_S) == 1
        queued = placement_group([{"CPU": 1}])
        cluster.remove_node(node, allow_graceful=False)
        results = [actor.echo.remote(2), inside(group, ftray.remote(abs)).remote(-3)]
        wait_until(lambda: "lost 1 of 1 bundles" in caplog.text, what="the warning")
        assert "needs 2 CPU" in placement_group_table(group)["reason"]
        cluster.add_node(2)
        assert ftray.get(results, timeout=LIMIT_S) == [2, 3]
        assert placement_group_table(queued)["state"] == "PENDING"


def test_preemption_lets_a_task_without_retries_finish(tmp_path: Path) -> None:
    @ftray.remote(max_retries=0)
    def hold() -> str:
        wait_for_file(tmp_path / "go", 50)
        return "finished"

    def table(column: str) -> list[str]:
        return sorted(placement_group_table(group)[column] for group in groups)

    with Cluster(heads=1, nodes=1, num_cpus=2) as cluster:
        cluster.connect()
        node = cluster.add_node()
        groups = [placement_group([{"CPU": 1}] * 2, strategy="SPREAD") for _ in range(2)]
        ftray.get([group.ready() for group in groups], timeout=LIMIT_S)
        cluster.remove_node(node, allow_graceful=False)
        wait_until(lambda: table("state") == ["RESCHEDULING"] * 2, what="the loss")
        tasks = [inside(group, hold).remote() for group in groups]
        wait_until(lambda: "preempted" in "".join(table("reason")), LIMIT_S, what="the preemption")
        assert ftray.wait(tasks, timeout=1.0)[0] == []
        (tmp_path / "go").touch()
        assert ftray.get(tasks, timeout=LIMIT_S) == ["finished"] * 2
        wait_until(lambda: table("state") == ["CREATED", "RESCHEDULING"], what="the repair")
