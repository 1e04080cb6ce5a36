"""Objects outlive a crash of their owner's process or node."""

from __future__ import annotations

import signal
import socket
import time

import pytest
from support.processes import wait_until
from support.simulated.owners import (
    LARGE,
    Keeper,
    Maker,
    crash,
    get,
    make,
    maker_on_new_node,
    raylets,
    records_of,
    same,
    successor_of,
    wait_until_held,
    wait_until_nothing_is_left,
)
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.base import system
from ftray.base.wire.process_endpoints import worker_socket
from ftray.driver import joining
from ftray.exceptions import ActorDiedError, GetTimeoutError, ObjectReconstructionFailedError, OwnerDiedError
from ftray.features.current_core import get_core
from ftray.features.succession.worker.shared_references import EXIT_WAIT_S
from ftray.gcs.state.commands import KillActor
from ftray.sim.cluster.nodes import TOKEN
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

SEEDS = (0, 1)
VALUES = [b"small", bytes(LARGE), b"r" * 10, b"r" * LARGE, b"p" * 10, b"p" * LARGE]


def replica_of(cluster, node):
    return [host for host in cluster.nodes if id_of(host) == records_of(node).replica.hex()]


@simulated(nodes=0, driver_cpus=2, seeds=SEEDS)
def test_a_borrower_on_the_owners_node_waits_for_a_successor_that_is_slow_to_start(cluster):
    """Its connections are refused all that time."""
    maker = Maker.remote()
    (ref,) = get(maker.put.remote(bytes(LARGE)))
    owner = cluster.process(*get(maker.where.remote()))
    owner.parent.freeze()
    owner.send_signal(signal.SIGKILL)
    with pytest.raises(GetTimeoutError):
        ftray.get(ref, timeout=25)
    owner.parent.thaw()
    assert get(ref) == bytes(LARGE)


@simulated(nodes=0, driver_cpus=2, seeds=SEEDS)
def test_every_kind_of_object_outlives_its_owners_process_and_that_of_its_successor(cluster, tmp_path):
    maker = Maker.remote()
    refs = get(maker.every_kind.remote(tmp_path / "gate"))
    crash(cluster, maker)
    host, client = successor_of(cluster, refs[0])
    cluster.process(id_of(host), client.pid).send_signal(signal.SIGKILL)
    (tmp_path / "gate").touch()
    assert get(refs) == VALUES
    del refs
    wait_until_nothing_is_left(cluster)


@simulated(nodes=0, driver_cpus=2, seeds=SEEDS)
def test_a_successor_starts_where_an_earlier_one_has_left_its_socket(cluster):
    maker = Maker.remote()
    (ref,) = get(maker.put.remote(b"small"))
    ((host, _),) = raylets(cluster)
    endpoint = worker_socket(host.node.session_dir, ref.wire().owner, successor=True)
    with system.Socket(socket.AF_UNIX, socket.SOCK_STREAM) as left:
        left.bind(endpoint.removeprefix("unix:"))
    crash(cluster, maker)
    successor_of(cluster, ref)
    assert get(ref) == b"small"


@simulated(nodes=2, seeds=SEEDS, stable=True)
def test_every_kind_of_object_outlives_its_owners_node_and_that_of_its_successor(cluster, tmp_path):
    node, maker = maker_on_new_node(cluster)
    refs = get(maker.every_kind.remote(tmp_path / "gate"))
    cluster.kill_node(node)
    host, _ = successor_of(cluster, refs[0])
    wait_until_held(cluster, host, refs[0])
    time.sleep(1)  # for the put's new second copy
    cluster.kill_node(host)
    (tmp_path / "gate").touch()
    assert get(refs) == VALUES
    del refs
    wait_until_nothing_is_left(cluster)


@simulated(nodes=3, seeds=SEEDS)
def test_records_move_when_their_replica_drains_or_dies(cluster):
    node, maker = maker_on_new_node(cluster)
    (ref,) = get(maker.put.remote("value"))
    for end in (cluster.drain, cluster.kill_node):
        replica = records_of(node).replica
        for host in replica_of(cluster, node):
            end(host)
            wait_until(lambda old=replica: records_of(node).replica != old, TIMEOUT_S, "the replica changes")
        wait_until_held(cluster, node, ref)
    cluster.kill_node(node)
    assert get(ref) == "value"


@simulated(nodes=1, seeds=SEEDS)
def test_nested_references_of_two_owners_on_one_dead_node(cluster):
    node, inner = maker_on_new_node(cluster)
    outer = Maker.options(resources={"far": 1}).remote()
    (ref,) = get(outer.run.remote(lambda self, other: [ftray.put(ftray.get(other.put.remote("deep")))], inner))
    items = [get(item)[0] for item in inner.items.options(num_returns="streaming").remote()]
    cluster.kill_node(node)
    assert get(items) == [0, 1, 2]
    del items
    time.sleep(15)  # past the borrower poll, after which only the other successor holds the inner object
    assert get(get(ref)[0]) == "deep"
    del ref
    wait_until_nothing_is_left(cluster)


@pytest.mark.parametrize("dies", ["process", "node"])
@simulated(nodes=2)
def test_values_that_replies_have_carried_are_brought_to_the_successor(cluster, dies):
    node, maker = maker_on_new_node(cluster)
    keeper = Keeper.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(cluster.nodes[0]), False)).remote()
    get([keeper.read.remote(), maker.put.remote("the first reply waits for its record")])
    process = cluster.process(*get(maker.where.remote()))
    refs = [ref for index in range(3) for ref in get(maker.put.remote(index))]
    get(keeper.keep.remote([refs.pop()]))
    assert not {ref.binary() for ref in refs} & records_of(node).own[refs[0].wire().owner].items.keys()
    if dies == "node":
        cluster.kill_node(node)
    else:
        process.send_signal(signal.SIGKILL)
    assert get(same.remote(refs[0])) == 0
    assert get([*refs, *get(keeper.read.remote())]) == [0, 1, 2]
    del refs, keeper
    wait_until_nothing_is_left(cluster)


@simulated(nodes=1, seeds=SEEDS)
def test_a_reference_in_a_call_that_is_still_queued_when_its_owner_crashes(cluster, tmp_path):
    keeper = Keeper.remote()
    maker = Maker.remote()
    get(keeper.read.remote())
    keeper.wait.remote(tmp_path / "gate")
    get(maker.run.remote(lambda self, keeper: bool(keeper.keep.remote([ftray.put("item")])), keeper))
    time.sleep(0.5)
    crash(cluster, maker)
    time.sleep(15)
    (tmp_path / "gate").touch()
    wait_until(lambda: get(keeper.read.remote()), TIMEOUT_S, "the call has run")
    assert get(get(keeper.read.remote())[0]) == "item"


@simulated(nodes=1)
def test_a_stopped_borrower_keeps_its_objects_and_those_that_were_never_shared_are_freed(cluster):
    maker = Maker.remote()
    keeper = Maker.remote()

    def make_and_keep(self, keeper):
        self.private = ftray.put(bytes(LARGE))
        ftray.get(keeper.run.remote(lambda other, refs: setattr(other, "refs", refs), [ftray.put("kept")]))

    get(maker.run.remote(make_and_keep, keeper))
    stopped = cluster.process(*get(keeper.where.remote()))
    stopped.freeze()
    crash(cluster, maker)
    time.sleep(15)
    stopped.thaw()
    time.sleep(1)
    assert get(keeper.run.remote(lambda self: ftray.get(self.refs[0]))) == "kept"
    wait_until(lambda: not any(list(x.store.primaries()) for _, x in raylets(cluster)), TIMEOUT_S, "the put is freed")


@simulated(nodes=1)
def test_a_successor_releases_what_only_the_crashed_process_had_borrowed(cluster):
    maker = Maker.remote()
    lent = ftray.put("lent")
    (ref,) = get(maker.run.remote(lambda self, refs: setattr(self, "refs", refs) or [ftray.put(1)], [lent]))
    assert get_core().runtime.table.borrowed_by
    crash(cluster, maker)
    wait_until(lambda: not get_core().runtime.table.borrowed_by, TIMEOUT_S, "the borrow ends")
    assert get(ref) == 1


@simulated(nodes=1)
def test_a_task_that_is_pending_when_its_owner_exits_keeps_its_arguments(cluster, tmp_path):
    gate = tmp_path / "gate"

    def submit(maker, lent):
        return [make.remote(bytes(LARGE), 1, gate), make.remote(lent[0], 1, gate)]

    maker = Maker.remote()
    refs = get(maker.run.remote(submit, [ftray.put(b"l" * LARGE)]))
    maker.run.remote(lambda maker: ftray.exit_actor())
    successor_of(cluster, refs[0])
    gate.touch()
    assert get(refs) == [bytes(LARGE), b"l" * LARGE]


def kill_with_stale_records(cluster, node, change):
    """The node dies soon after `change()`, whose records are still on their way to the replica."""
    replicas = [raylet.successors.logic.replica for _, raylet in raylets(cluster)]
    for replica in replicas:
        replica.on_copy = lambda node_id, message: None
    change()
    time.sleep(0.3)
    for replica in replicas:
        del replica.on_copy
    cluster.kill_node(node)


@pytest.mark.parametrize("owner", ["stays", "exits", "has exited"])
@pytest.mark.parametrize("argument", ["borrowed", "put"])
@simulated(nodes=0, driver_cpus=1)
def test_a_task_keeps_its_arguments_until_the_record_of_its_end_is_held(cluster, tmp_path, argument, owner):
    gate = tmp_path / "gate"

    def submit(maker, lent):
        return [make.remote(lent[0] if argument == "borrowed" else b"l" * LARGE, 0, gate)]

    def end_the_task():
        gate.touch()
        wait_until(lambda: get(maker.run.remote(lambda maker: not get_core().task_manager.table.by_id)), TIMEOUT_S)
        if owner != "stays":
            maker.run.remote(lambda maker: ftray.exit_actor())
        if owner == "has exited":
            time.sleep(EXIT_WAIT_S)

    node = cluster.add_node(0, resources={"far": 1})
    maker = Maker.options(resources={"far": 1}).remote()
    (ref,) = get(maker.run.remote(submit, [ftray.put(b"l" * LARGE)]))
    kill_with_stale_records(cluster, node, end_the_task)
    assert get(ref) == b""


@simulated(nodes=0, driver_cpus=0, settings={"lineage_bytes_max": 20_000})
def test_an_evicted_task_keeps_its_arguments_until_the_record_of_its_eviction_is_held(cluster):
    def submit(maker, lent):
        ref = make.remote(lent[0], LARGE)
        ftray.wait([ref], fetch_local=False)
        return [ref]

    def fill_the_lineage(maker):
        maker.refs = [make.remote(b"f", LARGE) for _ in range(40)]

    node = cluster.add_node(1, resources={"far": 1})
    maker = Maker.options(resources={"far": 1}).remote()
    (ref,) = get(maker.run.remote(submit, [ftray.put(b"l")]))
    kill_with_stale_records(cluster, node, lambda: get(maker.run.remote(fill_the_lineage)))
    cluster.add_node(1)
    assert get(ref) == b"l" * LARGE


@simulated(nodes=1)
def test_a_pending_task_that_may_not_run_twice_fails(cluster, tmp_path):
    maker = Maker.remote()
    refs = get(maker.every_kind.remote(tmp_path / "gate", max_retries=0))
    crash(cluster, maker)
    assert get(refs[:4]) == VALUES[:4]
    for ref in refs[4:]:
        with pytest.raises(ObjectReconstructionFailedError, match="owner died before.*max_retries is 0"):
            get(ref)


@simulated(nodes=1)
def test_ftray_kill_loses_everything_but_the_arguments_of_detached_actors(cluster):
    def deploy(self):
        ftray.get(Keeper.options(name="k", lifetime="detached").remote(ftray.put(bytes(LARGE))).read.remote())
        return [ftray.put("returned")]

    plain = Maker.remote()
    deployer = Maker.remote()
    refs = get(plain.put.remote("returned")) + get(deployer.run.remote(deploy))
    for actor, ref in zip((plain, deployer), refs, strict=True):
        ftray.kill(actor)
        time.sleep(1)
        with pytest.raises(OwnerDiedError):
            get(ref)
    keeper = ftray.get_actor("k")
    ftray.kill(keeper, no_restart=False)
    assert get(keeper.read.remote()) == bytes(LARGE)
    ftray.kill(keeper)
    del refs, ref
    wait_until_nothing_is_left(cluster)


@simulated(nodes=1)
def test_an_actor_that_is_killed_with_any_reason_loses_its_objects(cluster):
    maker = Maker.remote()
    (ref,) = get(maker.put.remote("returned"))
    core = get_core()
    command = KillActor(maker._actor_id.binary(), True, "killed by `ftray kill-actor`")
    with core.runtime.lock:
        core.gcs.command(command, lambda result: None)
        core.runtime.flush()
    with pytest.raises(ActorDiedError, match="kill-actor"):
        wait_until(lambda: not get(maker.where.remote()), TIMEOUT_S, "the actor ends")
    with pytest.raises(OwnerDiedError):
        get(ref)


@simulated(nodes=1)
def test_a_stopped_driver_of_another_job_does_not_hang_the_reader_of_a_lost_put(cluster):
    home = cluster.world.cluster.home
    joined = []
    ended = []

    def other_job():
        core, _ = joining.join({**home.node.ready(), "token": TOKEN}, "other", True, TIMEOUT_S)
        joined.append(True)
        wait_until(lambda: ended, 10 * TIMEOUT_S, "the test ends")
        joining.leave(core, node_ends=False)

    other = home.machine.spawn("another driver", other_job)
    wait_until(lambda: joined, TIMEOUT_S, "the other driver joins")
    maker = Maker.remote()
    process = cluster.process(*get(maker.where.remote()))
    get(maker.put.remote("the first reply waits for its record"))
    other.freeze()
    (ref,) = get(maker.put.remote("carried"))
    get_core().shared_references.received.clear()  # as if the reply's receiver had died
    process.send_signal(signal.SIGKILL)
    with pytest.raises(OwnerDiedError):
        get(same.remote(ref))
    other.thaw()
    ended.append(True)
    wait_until(lambda: other.status is not None, TIMEOUT_S, "the other driver ends")


@simulated(nodes=1)
def test_a_large_put_that_waits_for_its_second_copy_does_not_delay_later_replies(cluster):
    maker = Maker.options(max_concurrency=2).remote()
    get(maker.put.remote("first"))
    head = cluster.world.cluster.home.node.raylet
    take = head.mover._take
    takes = []
    head.mover._take = lambda *request: takes.append(head.reactor.call_later(1_500, lambda: take(*request)))
    large = maker.put.remote(bytes(LARGE))
    wait_until(lambda: takes, TIMEOUT_S, "the copy is requested")
    later = maker.run.remote(lambda self: [ftray.put([ftray.put("small")])])
    get(later)
    assert not ftray.wait([large], timeout=0.1)[0]
    assert get(get(large)[0]) == bytes(LARGE)


@simulated(nodes=1, settings={"owner_fate_sharing": 1})
def test_the_setting_restores_fate_sharing(cluster):
    node, far = maker_on_new_node(cluster)
    near = Maker.remote()
    refs = get(near.put.remote(1)) + get(far.put.remote(2))
    crash(cluster, near)
    cluster.kill_node(node)
    for ref in refs:
        with pytest.raises(OwnerDiedError):
            get(ref)


@simulated(nodes=1)
def test_actors_still_end_with_their_owner(cluster):
    maker = Maker.remote()
    child, ref = get(maker.run.remote(lambda self: (Keeper.remote(), ftray.put(1))))
    get(child.read.remote())
    crash(cluster, maker)
    assert get(ref) == 1
    with pytest.raises(ActorDiedError):
        wait_until(lambda: get(child.read.remote()), TIMEOUT_S, "the child ends")


@simulated(nodes=3, seeds=SEEDS, stable=True)
def test_borrowers_get_an_error_when_a_node_dies_with_its_replica(cluster):
    node, maker = maker_on_new_node(cluster)
    (ref,) = get(maker.put.remote("value"))
    doomed = [node, *replica_of(cluster, node)]
    for host in doomed:
        host.expects_exit = True
        host.process.send_signal(signal.SIGKILL)
    for host in doomed:
        cluster.wait_for_exit(host)
    with pytest.raises(OwnerDiedError):
        get(ref)


@simulated(nodes=2, heads=3)
def test_one_successor_when_the_leader_is_lost_with_the_owners_node(cluster, tmp_path):
    node, maker = maker_on_new_node(cluster)
    refs = get(maker.every_kind.remote(tmp_path / "gate"))
    cluster.world.inject(Fault("freeze_head", duration_ms=3_000))
    cluster.kill_node(node)
    (tmp_path / "gate").touch()
    assert get(refs) == VALUES
    successor_of(cluster, refs[0])


@simulated(nodes=2, settings={"heartbeat_timeout_protected_ms": 10_000})
def test_a_successor_on_a_node_that_is_cut_off_gives_way_to_the_replicas(cluster):
    node, maker = maker_on_new_node(cluster)
    ref, unread = get(maker.put.remote("value")) + get(maker.put.remote("unread"))
    process = cluster.process(*get(maker.where.remote()))
    cluster.world.inject(Fault("outage", target=cluster.nodes.index(node), duration_ms=14_000))
    process.send_signal(signal.SIGKILL)
    assert successor_of(cluster, ref)[0] is node
    assert get(ref) == "value"
    read = ftray.remote(resources={"far": 1})(lambda refs: ftray.get(refs[0]))
    assert get(read.remote([unread])) == "unread"
    assert successor_of(cluster, ref)[0] is not node


@simulated(nodes=2)
def test_a_successor_moves_off_a_draining_node_before_its_borrower_poll_has_ended(cluster):
    node, maker = maker_on_new_node(cluster)
    (ref,) = get(maker.put.remote("value"))
    other = Maker.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(cluster.nodes[0]), False)).remote()
    silent = cluster.process(*get(other.where.remote()))
    silent.freeze()
    crash(cluster, maker)
    assert successor_of(cluster, ref)[0] is node
    cluster.drain(node)
    assert get(ref) == "value"
    silent.thaw()
    del ref
    wait_until_nothing_is_left(cluster)


@simulated(nodes=2, settings={"heartbeat_timeout_protected_ms": 10_000})
def test_a_frozen_node_that_comes_back_starts_no_second_successor(cluster):
    node, maker = maker_on_new_node(cluster)
    ref, unread = get(maker.put.remote("value")) + get(maker.put.remote("unread"))
    process = cluster.process(*get(maker.where.remote()))
    cluster.world.inject(Fault("freeze_node", target=cluster.nodes.index(node), duration_ms=12_000))
    process.send_signal(signal.SIGKILL)
    assert get(ref) == "value"
    read = ftray.remote(resources={"far": 1})(lambda refs: ftray.get(refs[0]))
    assert get(read.remote([unread])) == "unread"
    assert successor_of(cluster, ref)[0] is not node


@simulated(nodes=1, driver_cpus=2, settings={"lineage_bytes_max": 2_000})
def test_an_unfinished_task_runs_again_although_its_argument_exceeds_the_limit_of_the_lineage(cluster, tmp_path):
    maker = Maker.remote()
    gate = tmp_path / "gate"
    refs = get(maker.run.remote(lambda _: [make.options(num_cpus=0).remote(ftray.put(bytes(LARGE)), 1, gate)]))
    crash(cluster, maker)
    successor_of(cluster, refs[0])
    gate.touch()
    assert get(refs) == [bytes(LARGE)]


@simulated(nodes=1, driver_cpus=2)
def test_a_call_stops_waiting_for_a_reference_that_is_freed_after_its_callers_death(cluster, tmp_path):
    caller = Maker.remote()
    callee = Maker.remote()
    gate = tmp_path / "gate"
    waiting = tmp_path / "waiting"
    process = cluster.process(*get(caller.where.remote()))

    def read(_, box):
        ftray.wait(box, timeout=1)
        waiting.touch()
        ftray.get(box)

    call = caller.run.remote(lambda _, to, box: get(to.run.remote(read, box)), callee, [make.remote(b"p", 1, gate)])
    wait_until(waiting.exists, TIMEOUT_S, "the callee waits")
    process.send_signal(signal.SIGKILL)
    with pytest.raises(ActorDiedError):
        get(call)
    assert get(callee.where.remote())
    gate.touch()


@simulated(nodes=2, settings={"heartbeat_timeout_protected_ms": 10_000})
def test_a_later_process_reaches_the_successor_of_an_owner_on_a_frozen_node(cluster):
    node, maker = maker_on_new_node(cluster)
    box = maker.put.remote(bytes(LARGE))  # Its value names the old endpoint.
    (ref,) = get(box)
    wait_until_held(cluster, node, ref)
    cluster.world.inject(Fault("freeze_node", target=cluster.nodes.index(node), duration_ms=30_000))
    successor_of(cluster, ref)
    cluster.add_node(1, resources={"late": 1})
    read = ftray.remote(resources={"late": 1})(lambda refs: len(ftray.get(refs[0])))
    assert ftray.get(read.remote(box), timeout=5) == LARGE
