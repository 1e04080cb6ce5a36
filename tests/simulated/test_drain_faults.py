"""Drains that race with readers, replies and other faults."""

from __future__ import annotations

import time

import pytest
from integration.harness import wait_for_file, wait_until
from simulated.harness import TIMEOUT_S, simulated

import ftray
from ftray.exceptions import WorkerCrashedError
from ftray.sim.cluster.scenario import Fault

SIZE = 200_000
A, B = {"resources": {"a": 1}}, {"resources": {"b": 1}}


def primaries(host):
    return len(list(host.node.raylet.store.primaries()))


def keep_busy(path):
    """Starts a task that keeps node `a` from finishing its drain until `path` exists."""
    started = path.with_name("started")

    @ftray.remote(**A)
    def hold():
        started.touch()
        wait_for_file(path, TIMEOUT_S)

    ref = hold.remote()
    wait_for_file(started, TIMEOUT_S)
    return ref


@simulated(nodes=0, seeds=range(2))
def test_a_reference_that_names_the_former_node_of_an_owner_does_not_tie_its_objects_to_that_node(cluster, tmp_path):
    a, _ = cluster.add_node(resources={"a": 9}), cluster.add_node(resources={"b": 9})
    busy = keep_busy(tmp_path / "go")

    @ftray.remote(**A)
    def put_some():
        return [ftray.put(bytes(SIZE)) for _ in range(4)]

    refs = ftray.get(put_some.remote())
    ftray.wait(refs, num_returns=4, fetch_local=False)
    cluster.begin_drain(a)
    wait_until(lambda: not primaries(a), TIMEOUT_S, "the objects have moved")
    measure = ftray.remote(**B)(lambda refs: sum(map(len, ftray.get(refs))))
    assert sum(map(len, ftray.get(refs))) == ftray.get(measure.remote(refs)) == 4 * SIZE
    (tmp_path / "go").touch()
    ftray.get(busy)
    cluster.wait_for_exit(a)
    time.sleep(1.0)
    assert sum(map(len, ftray.get(refs))) == ftray.get(measure.remote(refs)) == 4 * SIZE


def cut(cluster, source, target):
    """Holds back all packets in one direction. Returns the function that ends this."""
    network, directions = cluster.world.cluster.network, [(source.machine, target.machine)]
    network.cut(directions)
    return lambda: network.heal(directions)


@simulated(nodes=0)
def test_a_moved_item_is_freed_although_its_owner_never_heard_of_it(cluster, tmp_path):
    a, b = cluster.add_node(resources={"a": 9}), cluster.add_node(resources={"b": 9})

    @ftray.remote(max_retries=0, **A)
    def results():
        (tmp_path / "started").touch()
        wait_for_file(tmp_path / "go", TIMEOUT_S)
        for _ in range(4):
            yield bytes(SIZE)

    stream = results.remote()
    wait_for_file(tmp_path / "started", TIMEOUT_S)
    cluster.begin_drain(a)
    cut(cluster, a, cluster.world.cluster.home)
    (tmp_path / "go").touch()
    wait_until(lambda: primaries(b) >= 2, TIMEOUT_S, "items have moved")
    cluster.kill_node(a)
    with pytest.raises(WorkerCrashedError):
        ftray.get(next(stream))
    del stream
    wait_until(lambda: not primaries(b), TIMEOUT_S, "they are freed")


@simulated(nodes=0, seeds=range(4), driver_on_head=False)
def test_items_that_move_before_their_owner_knows_them_are_kept(cluster, tmp_path):
    a = cluster.add_node(resources={"a": 9})

    @ftray.remote(max_retries=0, **A)
    def items():
        (tmp_path / "started").touch()
        wait_for_file(tmp_path / "go", TIMEOUT_S)
        for _ in range(4):
            yield bytes(SIZE)

    stream = items.remote()
    wait_for_file(tmp_path / "started", TIMEOUT_S)
    cluster.begin_drain(a)
    cluster.world.sim.later(50.0, (tmp_path / "go").touch)
    cluster.world.inject(Fault("freeze_worker", duration_ms=500.0, flag=True, target=0))
    cluster.wait_for_exit(a)
    assert [len(ftray.get(ref)) for ref in stream] == [SIZE] * 4
