"""The placement group of a task ends with it, unless the task succeeds."""

from __future__ import annotations

import signal

import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.util import get_placement_group, placement_group, placement_group_table, remove_placement_group


def reserve(name=""):
    group = placement_group([{"CPU": 1}] * 2, name=name)
    ftray.get(group.ready())
    return group


def states():
    return sorted(row["state"] for row in placement_group_table().values())


@pytest.mark.parametrize("in_subtask", [False, True])
@simulated()
def test_a_retry_gets_the_resources_of_a_dead_attempt(cluster, tmp_path, in_subtask):
    def work(victim):
        group = reserve()
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            system.kill(victim, signal.SIGKILL)
            wait_until(lambda: False)
        return group

    @ftray.remote(num_cpus=0)
    def task():
        pid = system.getpid()
        return ftray.get(ftray.remote(num_cpus=0)(work).remote(pid)) if in_subtask else work(pid)

    remove_placement_group(ftray.get(task.remote(), timeout=60))


@simulated()
def test_a_retry_gets_the_resources_of_an_attempt_that_has_raised(cluster):
    @ftray.remote(num_cpus=0, retry_exceptions=True)
    def task():
        group = reserve()
        if ftray.get_runtime_context().get_attempt_number() < 3:
            raise ValueError("not yet")
        return group

    group = ftray.get(task.remote(), timeout=60)
    assert states() == ["CREATED", "REMOVED", "REMOVED", "REMOVED"]
    remove_placement_group(group)


@simulated(nodes=0, driver_cpus=2)
def test_the_group_of_a_closed_generator_outlasts_its_workers_next_error(cluster, tmp_path):
    @ftray.remote(num_cpus=0)
    def endless():
        try:
            yield reserve(), system.getpid()
            while True:
                yield None
        finally:
            (tmp_path / "closed").touch()

    @ftray.remote(num_cpus=0)
    def fails():
        raise ValueError(system.getpid())

    items = endless.remote()
    group, pid = ftray.get(next(items))
    del items
    wait_for_file(tmp_path / "closed")
    wait_until(lambda: ftray.get(fails.remote(), return_exceptions=True).args == (pid,))
    assert states() == ["CREATED"]
    remove_placement_group(group)


@simulated()
def test_the_group_of_a_task_ends_with_its_node(cluster, tmp_path):
    @ftray.remote(num_cpus=0, resources={"doomed": 1}, max_retries=0)
    def task():
        reserve()
        (tmp_path / "reserved").touch()
        wait_until(lambda: False)

    node = cluster.add_node(0, {"doomed": 1})
    task.options(num_returns=0).remote()
    wait_for_file(tmp_path / "reserved")
    cluster.kill_node(node)
    remove_placement_group(reserve())


@pytest.mark.parametrize("how", ["returns", "yields", "names"])
@simulated()
def test_a_group_stays_if_its_task_has_ended_or_has_named_it(cluster, how):
    def yields():
        yield reserve()

    @ftray.remote(num_cpus=0, max_retries=0)
    def crash():
        if how == "names":
            reserve("kept")
        placement_group([{"CPU": 1}])
        system.kill(system.getpid(), signal.SIGKILL)

    if how == "returns":
        group = ftray.get(ftray.remote(num_cpus=0)(reserve).remote())
    elif how == "yields":
        (group,) = ftray.get(list(ftray.remote(num_cpus=0)(yields).remote()))
    ftray.wait([crash.remote()])
    wait_until(lambda: "REMOVED" in states())
    assert states() == ["CREATED", "REMOVED"]
    remove_placement_group(get_placement_group("kept") if how == "names" else group)
