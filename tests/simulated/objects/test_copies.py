"""`copies=` keeps objects on several nodes, through overlapping faults."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_for_file, wait_until
from support.simulated.copies import LIMIT_S, PLACES, THERE, copy_hosts, expect_copies, hosts, isolate
from support.simulation import id_of, simulated

import ftray
from ftray.api.entry import running_core
from ftray.base.wire.placement import DRIVER_NODE_LABEL
from ftray.exceptions import CopiesUnavailableError
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from ftray.util.state import list_objects
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

SIZE = 300_000


def value(number=1, size=SIZE):
    return bytes([number]) * size


def note(path):
    with open(path, "a") as file:
        file.write("x")


@ftray.remote(**THERE, copies=2, max_retries=0)
def make(path, size=SIZE):
    note(path)
    return value(size=size)


def ready(*refs):
    assert not ftray.wait(list(refs), num_returns=len(refs), timeout=LIMIT_S, fetch_local=False)[1]


@simulated(nodes=3)
def test_a_put_has_its_copies_when_it_returns_and_frees_them_all(cluster):
    ref = ftray.put(value(), copies=3)
    object_id = ref.binary()
    assert len(copy_hosts(cluster, ref)) == 3
    assert [row.copies for row in list_objects() if row.object_id == ref.hex()] == [3]
    del ref
    expect_copies(cluster, object_id, 0)


@simulated(nodes=4, seeds=(0, 1))
def test_a_result_survives_one_node_after_another_without_running_again(cluster, tmp_path):
    first = cluster.add_node(resources=PLACES)
    ref = make.options(copies=3).remote(tmp_path / "runs")
    ready(ref)
    assert len(copy_hosts(cluster, ref)) == 3
    cluster.kill_node(first)
    for _ in range(2):
        expect_copies(cluster, ref, 3)
        cluster.kill_node(next(host for host in copy_hosts(cluster, ref) if host in cluster.nodes))
    assert ftray.get(ref) == value()
    assert (tmp_path / "runs").read_text() == "x"


@pytest.mark.parametrize("num_returns", [3, "streaming", "dynamic"])
@simulated(nodes=1)
def test_each_item_has_its_copies_when_it_is_ready(cluster, num_returns):
    node = cluster.add_node(resources=PLACES)

    @ftray.remote(**THERE, copies=2, max_retries=0, num_returns=num_returns, max_calls=1)
    def items():
        yield from (value(0), b"small", value(2))

    made = items.remote()
    refs = []
    for ref in ftray.get(made) if num_returns == "dynamic" else made:
        ready(ref)
        assert len(copy_hosts(cluster, ref)) == (0 if len(refs) == 1 else 2)
        refs.append(ref)
    cluster.kill_node(node)
    assert ftray.get(refs) == [value(0), b"small", value(2)]


@simulated(nodes=0)
def test_too_few_nodes_are_an_error_now_and_restored_later(cluster, tmp_path):
    cluster.add_node(0, labels={DRIVER_NODE_LABEL: "true"})
    for call in (lambda: ftray.put(1, copies=2), lambda: make.remote(tmp_path / "runs")):
        with pytest.raises(CopiesUnavailableError, match="needs 2 nodes, but the cluster has 1 node"):
            call()
    node = cluster.add_node()
    ref = ftray.put(value(), copies=2)
    cluster.kill_node(node)
    time.sleep(30)
    assert len(copy_hosts(cluster, ref)) == 1
    with pytest.raises(CopiesUnavailableError):
        ftray.put(1, copies=2)
    cluster.add_node()
    expect_copies(cluster, ref, 2)


@simulated(nodes=3, seeds=(0, 1))
def test_a_drain_ends_only_when_its_copy_is_replaced(cluster, tmp_path):
    cluster.add_node(resources=PLACES)
    ref = make.remote(tmp_path / "runs")
    ready(ref)
    while others := [host for host in copy_hosts(cluster, ref) if host in cluster.nodes]:
        cluster.drain(others[0])
        assert len(copy_hosts(cluster, ref)) == min(2, 1 + len(cluster.nodes))
    assert ftray.get(ref) == value()


@pytest.mark.parametrize("spare", [False, True])
@simulated(nodes=1)
def test_a_put_whose_target_is_cut_off_takes_another_or_fails(cluster, spare):
    ftray.put(1, copies=2)
    (target,) = cluster.nodes
    if spare:
        cluster.add_node()
    heal = isolate(cluster, target)
    if spare:
        refs = [ftray.put(value(), copies=2) for _ in range(2)]  # the nodes take turns
        assert [len(copy_hosts(cluster, ref)) for ref in refs] == [2, 2]
    else:
        with pytest.raises(CopiesUnavailableError, match="cannot keep 2 copies"):
            ftray.put(value(), copies=2)
    cluster.kill_node(target)
    heal()


@simulated(nodes=1, store_bytes=1 << 20)
def test_copies_are_spilled_and_a_full_disk_is_reported(cluster):
    refs = [ftray.put(value(number), copies=2) for number in range(8)]
    assert {len(copy_hosts(cluster, ref)) for ref in refs} == {2}
    cluster.world.inject(Fault("disk_full", target=0, duration_ms=100_000))
    with pytest.raises(CopiesUnavailableError, match="the disk is full"):
        ftray.put(value(size=2 << 20), copies=2)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill_node", "outage", "drain"])
@pytest.mark.parametrize("victim", [0, 1])
@simulated(nodes=0, latency_ms=5.0)
def test_a_fault_while_results_are_copied_never_mixes_attempts(cluster, fault, victim):
    nodes = [cluster.add_node(resources=PLACES), cluster.add_node()]

    @ftray.remote(**THERE, copies=3, num_returns=2)
    def by_attempt():
        return (value(ftray.get_runtime_context().get_attempt_number()),) * 2

    refs = by_attempt.remote()
    wait_until(lambda: copy_hosts(cluster, refs[1]), LIMIT_S)
    if fault == "outage":
        heal = isolate(cluster, nodes[victim])
    else:
        getattr(cluster, fault)(nodes[victim])
    cluster.add_node(resources=PLACES)
    if fault == "outage":
        time.sleep(2)
        heal()
    values = ftray.get(refs, timeout=LIMIT_S)
    for ref, expected in zip(refs, values):
        wait_until(lambda ref=ref: len(copy_hosts(cluster, ref)) >= 3, LIMIT_S)
        for host in copy_hosts(cluster, ref):
            on_host = NodeAffinitySchedulingStrategy(id_of(host), soft=False)
            first_byte = ftray.remote(num_cpus=0, scheduling_strategy=on_host)(lambda data: data[0])
            assert ftray.get(first_byte.remote(ref)) == expected[0]


@simulated(nodes=0, latency_ms=50.0, seeds=range(12))
def test_a_node_that_comes_back_does_not_serve_the_value_of_an_attempt_that_has_lost(cluster):
    @ftray.remote(**THERE)
    def by_attempt():
        return value(ftray.get_runtime_context().get_attempt_number())

    node = cluster.add_node(resources=PLACES)
    ref = by_attempt.remote()
    wait_until(lambda: copy_hosts(cluster, ref), LIMIT_S)
    heal = isolate(cluster, node)
    cluster.add_node(resources=PLACES)
    assert ftray.get(ref, timeout=LIMIT_S)[0] == 1
    heal()
    on_node = NodeAffinitySchedulingStrategy(id_of(node), soft=False)
    first_byte = ftray.remote(num_cpus=0, scheduling_strategy=on_node)(lambda data: data[0])
    assert ftray.get(first_byte.remote(ref), timeout=LIMIT_S) == 1


@simulated(nodes=2, stable=True)
def test_a_result_that_has_lost_all_copies_gets_them_again(cluster, tmp_path):
    head = cluster.world.cluster.heads[0]
    cluster.add_node(resources=PLACES)
    refs = [make.options(max_retries=1).remote(tmp_path / str(number)) for number in range(4)]
    ready(*refs)
    ref = next(each for each in refs if head not in copy_hosts(cluster, each))
    doomed = copy_hosts(cluster, ref)
    for host in doomed:
        isolate(cluster, host)
    for host in doomed:
        cluster.kill_node(host)
    cluster.add_node(resources=PLACES)
    assert ftray.get(ref, timeout=LIMIT_S) == value()
    assert len(copy_hosts(cluster, ref)) >= 2


@simulated(nodes=3)
def test_a_successor_keeps_restoring_the_copies(cluster):
    node = cluster.add_node(resources=PLACES)
    (ref,) = ftray.get(ftray.remote(**THERE)(lambda: [ftray.put(value(), copies=3)]).remote())
    cluster.drain(node)
    expect_copies(cluster, ref, 3)
    cluster.add_node()
    owner_node = next(host for host in hosts(cluster) if host.node.features.succession.owners.serving())
    cluster.kill_node(
        next(host for host in copy_hosts(cluster, ref) if host in cluster.nodes and host is not owner_node)
    )
    expect_copies(cluster, ref, 3)
    assert ftray.get(ref) == value()


@simulated(nodes=0)
def test_a_task_can_be_cancelled_while_its_result_waits_for_a_node(cluster, tmp_path):
    cluster.add_node(resources=PLACES)
    target = cluster.add_node()
    ftray.put(1, copies=3)
    heal = isolate(cluster, target)
    ref = make.options(copies=3).remote(tmp_path / "runs")
    wait_for_file(tmp_path / "runs")
    assert not ftray.wait([ref], timeout=0.5, fetch_local=False)[0]
    ftray.cancel(ref)
    heal()
    with pytest.raises(ftray.exceptions.TaskCancelledError):
        ftray.get(ref, timeout=LIMIT_S)
    expect_copies(cluster, ref, 0)


@simulated(nodes=0)
def test_the_held_item_of_an_attempt_that_lost_its_race_is_freed_when_its_node_dies(cluster):
    runner = cluster.add_node(resources=PLACES)
    first_id = id_of(runner)
    target = cluster.add_node()
    ftray.put(1, copies=3)
    isolate(cluster, target)
    kept = running_core().objects.copies.kept

    @ftray.remote(**THERE, copies=4)
    def items():
        yield value() if ftray.get_runtime_context().get_node_id() == first_id else b"small"

    cluster.add_node(resources=PLACES)
    made = items.options(scheduling_strategy=NodeAffinitySchedulingStrategy(first_id, soft=True)).remote()
    wait_until(lambda: kept and len(copy_hosts(cluster, next(iter(kept)))) == 3, LIMIT_S, "all copies but one")
    heal = isolate(cluster, runner)
    assert [ftray.get(ref) for ref in made] == [b"small"]
    cluster.kill_node(runner)
    heal()
    wait_until(lambda: not kept, LIMIT_S, "no copies")


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("next_cpus", [1, 0.75])
@simulated(nodes=0, driver_cpus=1)
def test_an_ended_worker_whose_result_waits_for_a_node_keeps_no_task_waiting(cluster, tmp_path, is_local, next_cpus):
    runner = ftray.get_runtime_context().get_node_id() if is_local else id_of(cluster.add_node(1))
    there = {"scheduling_strategy": NodeAffinitySchedulingStrategy(runner, soft=False), "max_retries": 0}
    target = cluster.add_node(0)
    copies = len(hosts(cluster))
    ftray.put(1, copies=copies)
    heal = isolate(cluster, target)

    @ftray.remote(**there, copies=copies, max_calls=1, priority=1)
    def make_and_exit():
        note(tmp_path / "runs")
        return value()

    held = make_and_exit.remote()
    wait_for_file(tmp_path / "runs")
    assert not ftray.wait([held], timeout=0.5, fetch_local=False)[0]
    assert ftray.get(ftray.remote(**there, num_cpus=next_cpus)(lambda: 7).remote(), timeout=1) == 7
    assert not ftray.wait([held], timeout=0, fetch_local=False)[0]
    heal()
    assert ftray.get(held, timeout=LIMIT_S) == value()


@simulated(nodes=3)
def test_copies_outlive_the_node_of_their_owner_and_are_restored(cluster, tmp_path):
    node = cluster.add_node(resources=PLACES)

    @ftray.remote(**THERE, max_retries=0)
    def owner():
        made = make.options(copies=3).remote(tmp_path / "runs")
        ready(made)
        return [ftray.put(value(2), copies=3), made, ftray.put(b"small", copies=3)]

    refs = ftray.get(owner.remote())
    cluster.kill_node(node)
    assert ftray.get(refs, timeout=LIMIT_S) == [value(2), value(), b"small"]
    stored = [ref.binary() for ref in refs[:2]]
    for object_id in stored:
        wait_until(lambda object_id=object_id: len(copy_hosts(cluster, object_id)) >= 3, LIMIT_S)
    del refs
    for object_id in stored:
        expect_copies(cluster, object_id, 0)


@simulated(nodes=2)
def test_the_value_of_an_attempt_that_lost_its_race_is_no_copy(cluster):
    first = cluster.add_node(resources=PLACES)

    @ftray.remote(**THERE, copies=2)
    def by_attempt():
        time.sleep(0.5)
        return value(ftray.get_runtime_context().get_attempt_number())

    ref = by_attempt.remote()
    time.sleep(0.1)
    second = cluster.add_node(resources=PLACES)
    heal = isolate(cluster, first)
    ready(ref)
    cluster.drain(second)  # an object that has moved may have copies anywhere
    heal()
    expect_copies(cluster, ref, 2)
    assert first not in copy_hosts(cluster, ref)
    assert ftray.get(ref) == value(1)
