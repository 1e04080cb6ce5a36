"""A restarted durable actor agrees with its callers on the results of tasks that its log had as unfinished."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulated.durable_actors import LARGE, SPOT, add_spot, assert_logs_empty, get, inject, place_of
from support.simulation import QUICK_DEATHS, simulated

import ftray
from ftray.features.current_core import get_core

pytestmark = pytest.mark.heavy

LONG = [pytest.mark.slow, pytest.mark.long]


@ftray.remote(num_cpus=0, num_returns=2, resources={"steady": 0.01})
def split(size=0):
    time.sleep(0.5)
    return [(time.time(), bytes(size))] * 2


@ftray.remote(num_cpus=0)
def echo(value):
    return value


@ftray.remote(num_cpus=0, resources={"steady": 0.01})
class Shelf:
    def put(self, box):
        self.box = box

    def take(self):
        return self.box


@ftray.remote(durable=True, **SPOT)
class Data:
    def run(self, function, *args):
        return function(self, *args)

    @ftray.method(read_only=True)
    def read(self):
        return [number for number, _ in get(self.kept)]


def start(cluster):
    cluster.add_node(1, resources={"steady": 1})
    add_spot(cluster), add_spot(cluster)
    return Data.remote()


def keep_half(self, task=split, size=0):
    given, kept = task.remote(size)
    self.kept = [*getattr(self, "kept", ()), kept]
    return given


def give_halves(self, shelf):
    shelf.put.remote([keep_half(self)])
    return keep_half(self), keep_half(self, split, LARGE), echo.remote(keep_half(self)), ftray.put([keep_half(self)])


def recorded_tasks(self):
    return len(get_core().execution.state.actor._log.results.items)


@pytest.mark.parametrize(
    "fault",
    ["worker", "cut", *(pytest.param(x, marks=LONG) for x in ("node", "drain", "kill"))],
)
@simulated(nodes=0, settings=QUICK_DEATHS)
def test_both_halves_come_from_one_run(cluster, fault):
    data = start(cluster)
    shelf = Shelf.remote()
    get(shelf.put.remote([]))
    place = place_of(cluster, data)
    *given, box = get(data.run.remote(give_halves, shelf))
    time.sleep(0.1)
    given = [*get(shelf.take.remote()), *given, *get(box)]
    if fault == "kill":
        ftray.kill(data, no_restart=False)
    else:
        inject(cluster, fault, *place)
    inject(cluster, "worker", *place_of(cluster, data))
    assert [number for number, _ in get(given)] == get(data.read.remote())
    assert_logs_empty(data)


@pytest.mark.parametrize("retries", [0, 3])
@simulated(nodes=0)
def test_a_result_that_was_read_and_released_while_the_actor_was_busy_stays(cluster, tmp_path, retries):
    data = start(cluster)
    place = place_of(cluster, data)
    given = get(data.run.remote(keep_half, split.options(max_retries=retries)))
    data.run.remote(lambda self: wait_for_file(tmp_path / "gate"))
    number, _ = get(given)
    del given
    time.sleep(1)
    inject(cluster, "worker", *place)
    (tmp_path / "gate").touch()
    assert get(data.read.remote()) == [number]


@simulated(nodes=0)
def test_a_task_without_retries_runs_again_only_for_the_actor(cluster):
    def keep_both(self):
        given = echo.remote(keep_half(self, split.options(max_retries=0)))
        self.kept.append(given)
        return given

    data = start(cluster)
    place = place_of(cluster, data)
    given = get(data.run.remote(keep_both))
    inject(cluster, "worker", *place)
    first, second = get(data.read.remote())
    assert first == second
    with pytest.raises(ftray.exceptions.ObjectReconstructionFailedError):
        get(given)
    assert_logs_empty(data)


@simulated(nodes=0)
def test_a_value_that_a_read_only_call_has_returned_stays(cluster, tmp_path):
    data = start(cluster)
    place = place_of(cluster, data)
    get(data.run.remote(lambda self: bool(keep_half(self))))
    read = data.read.remote()
    data.run.remote(lambda self: wait_for_file(tmp_path / "gate"))
    before = get(read)
    inject(cluster, "worker", *place)
    (tmp_path / "gate").touch()
    assert get(data.read.remote()) == before


@simulated(nodes=0)
def test_only_results_that_both_sides_hold_are_recorded(cluster):
    data = start(cluster)
    get(data.run.remote(lambda self: bool(keep_half(self))))
    given = get(data.run.remote(lambda self: split.remote()))
    assert get(data.run.remote(recorded_tasks)) == 0
    get(data.run.remote(lambda self, box: self.kept.extend(box), given))
    get(data.run.remote(lambda self: self.kept))
    assert get(data.run.remote(recorded_tasks)) == 2
    del given
    get(data.run.remote(lambda self: self.kept.clear()))
    wait_until(
        lambda: not get(data.run.remote(lambda self: len(get_core().shared_references.recorded))), 10, "they are freed"
    )


@simulated(nodes=0)
def test_returned_references_outlast_a_kill_with_a_restart(cluster):
    data = start(cluster)
    given = get(data.run.remote(lambda self: [ftray.put(1), *split.remote()]))
    time.sleep(0.3)
    ftray.kill(data, no_restart=False)
    value, first, second = get(given)
    assert value == 1 and first == second


@simulated(nodes=0)
def test_a_move_does_not_wait_for_a_task_that_only_the_actor_still_needs(cluster):
    data = start(cluster)
    get(data.run.remote(lambda self: setattr(self, "child", Shelf.remote())))
    get(data.run.remote(keep_half, split.options(resources={"late": 1})))
    cluster.drain(place_of(cluster, data)[0])
    cluster.add_node(1, resources={"late": 1})
    assert get(data.read.remote())
