"""Results that are stored although their owner will never hear of them must be freed. The harness checks for leaks."""

from __future__ import annotations

import signal
import time

import pytest
from support.processes import wait_until
from support.simulated.copies import has_primary
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError, OutOfDiskError, WorkerCrashedError
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

LARGE = 200_000


@pytest.mark.parametrize("caller_dies", ["alone", "on the actor's node", "with its node"])
@simulated(nodes=0)
def test_a_result_for_a_dead_caller_is_freed(cluster, caller_dies):
    cluster.add_node(resources={"server": 2})
    other = cluster.add_node(resources={"client": 1})

    @ftray.remote(resources={"server": 1})
    class Server:
        def slow(self):
            time.sleep(2)
            return bytes(LARGE)

        def ping(self):
            return True

    @ftray.remote(max_retries=0, resources={"server" if caller_dies == "on the actor's node" else "client": 1})
    def call(server):
        pending = server.slow.remote()
        time.sleep(0.5)
        if caller_dies != "with its node":
            system.exit_now(1)
        return ftray.get(pending)

    server = Server.remote()
    ref = call.remote(server)
    time.sleep(1)
    if caller_dies == "with its node":
        cluster.kill_node(other)
    with pytest.raises(WorkerCrashedError):
        ftray.get(ref)
    assert ftray.get(server.ping.remote())


@simulated(nodes=1)
def test_a_result_that_is_stored_after_its_call_has_failed_is_freed(cluster):
    @ftray.remote(num_cpus=1)
    class Server:
        def slow(self):
            time.sleep(1)
            return bytes(LARGE)

    server = Server.remote()
    ref = server.slow.remote()
    time.sleep(0.5)
    (fork_server,) = cluster.nodes[0].process.children.values()
    fork_server.freeze()  # The kill is delayed until the actor has stored its result.
    ftray.kill(server)
    with pytest.raises(ActorDiedError):
        ftray.get(ref)
    time.sleep(1)
    fork_server.thaw()


@simulated(nodes=0, heads=1, driver_on_head=False)
def test_a_free_reaches_a_copy_on_a_node_that_the_origin_has_not_heard_of(cluster):
    origin = cluster.add_node(resources={"origin": 1})
    ref = ftray.remote(lambda: bytes(LARGE)).options(resources={"origin": 1}).remote()
    ftray.wait([ref], fetch_local=False)

    network = cluster.world.cluster.network
    from_the_gcs = [(head.machine, origin.machine) for head in cluster.world.cluster.heads]
    network.cut(from_the_gcs)
    cluster.add_node(resources={"reader": 1})
    assert ftray.get(ftray.remote(lambda x: len(x)).options(resources={"reader": 1}).remote(ref)) == LARGE
    del ref
    time.sleep(0.1)
    network.heal(from_the_gcs)


@pytest.mark.parametrize("task_s", [3, 30])
@simulated(nodes=1)
def test_an_exiting_actor_stops_waiting_for_a_result_that_is_dropped(cluster, task_s):
    @ftray.remote
    def slow():
        time.sleep(task_s)

    @ftray.remote
    class Submitter:
        def submit(self):
            return system.getpid(), [slow.remote()]

    actor = Submitter.remote()
    pid, box = ftray.get(actor.submit.remote())
    process = cluster.process(id_of(cluster.nodes[0]), pid)
    del actor
    time.sleep(1)
    assert process.alive, "it must wait for the result that the driver holds"
    del box
    wait_until(lambda: not process.alive, 5, "the actor exits")


@simulated(nodes=0)
def test_a_result_that_is_moved_to_the_node_of_a_dead_owner_is_freed(cluster):
    @ftray.remote(durable=True, resources={"actor": 1})
    class Maker:
        def make(self):
            return bytes(LARGE)

    @ftray.remote(resources={"owner": 1}, max_retries=0)
    def call(maker):
        ftray.get(maker.make.remote())

    source, home = (cluster.add_node(1, {name: 1}) for name in ("actor", "owner"))
    raylet = home.node.raylet
    moved = []
    take_over = raylet.pulls.take_over

    def kill_the_owner_first(objects, done):
        (place,) = objects.values()
        home.machine.processes[raylet.clients.by_id[place.owner].pid].send_signal(signal.SIGKILL)
        raylet.reactor.call_later(50, lambda: take_over(objects, lambda *end: (moved.append(end), done(*end))))

    raylet.pulls.take_over = kill_the_owner_first
    source.node.raylet.store.owner_gone = lambda owner: None  # The news of the death is late there.
    with pytest.raises(WorkerCrashedError):
        ftray.get(call.remote(Maker.remote()))
    wait_until(lambda: moved, 10, "the result is moved")
    wait_until(lambda: not list(raylet.store.primaries()), 10, "the result is freed")


@pytest.mark.parametrize(
    ("is_owner_there", "then"),
    [
        (False, "the owner is late"),
        (False, "the owner is late, and that node dies"),
        (True, "the retry's node dies"),
        (True, "the owner is late, and that node dies"),
    ],
)
@simulated(nodes=0, driver_cpus=1)
def test_the_result_of_a_crashed_attempt_is_never_read(cluster, is_owner_there, then):
    @ftray.remote(resources={} if is_owner_there else {"maker": 1})
    def make():  # Its reply waits for the second copy of the put.
        return ftray.get_runtime_context().get_node_id(), ftray.put(bytes(LARGE)), bytes(LARGE)

    @ftray.remote(num_cpus=0)
    class Borrower:
        def locate(self, box):
            (self.ref,), _ = ftray.wait(box, fetch_local=False)

        def read(self):
            node_id, inner, _ = ftray.get(self.ref)
            return node_id, len(ftray.get(inner))

    second = cluster.add_node(1, {"maker": 1})
    first = cluster.world.cluster.home if is_owner_there else cluster.add_node(1, {"maker": 1})
    raylet = first.node.raylet
    killed = []

    def kill_after_seal(object_id):
        if object_id == ref.binary():
            killed.extend(x.pid for x in raylet.clients.by_id.values() if object_id in x.sealed)
            first.machine.processes[killed[0]].send_signal(signal.SIGKILL)

    raylet.unreported.free_if_ownerless = kill_after_seal
    if "the owner is late" in then:
        raylet.unreported.report = lambda client, object_ids: None
    ref = make.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(first), soft=True)).remote()
    there = NodeAffinitySchedulingStrategy(id_of(first), soft=False)
    read = ftray.remote(lambda value: (value[0], len(ftray.get(value[1])))).options(scheduling_strategy=there)
    ftray.wait([ref], fetch_local=False)
    del raylet.unreported.free_if_ownerless
    assert killed and has_primary(second, ref.binary())
    borrower = Borrower.options(scheduling_strategy=there).remote()
    ftray.get(borrower.locate.remote([ref]))
    if "node dies" in then:
        cluster.kill_node(second)
    reading = [borrower.read.remote(), read.remote(ref)]
    assert ftray.get(reading) == [(ftray.get(ref)[0], LARGE)] * 2


@pytest.mark.parametrize("is_owner_there", [False, True])
@simulated(nodes=0, driver_cpus=1)
def test_a_reported_result_is_kept_after_its_worker_has_died(cluster, is_owner_there):
    host = cluster.world.cluster.home if is_owner_there else cluster.add_node(1)
    make = ftray.remote(num_returns=2, scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(host), soft=False))
    pid, ref = make(lambda: (system.getpid(), bytes(LARGE))).remote()
    raylet = host.node.raylet
    pid = ftray.get(pid)
    host.machine.processes[pid].send_signal(signal.SIGKILL)
    wait_until(lambda: all(x.pid != pid for x in raylet.clients.by_id.values()), 5, "the worker is gone")
    time.sleep(1)  # The node announces the result, and its owner might free it.
    assert has_primary(host, ref.binary())


@simulated(nodes=0, driver_cpus=1)
def test_a_search_finds_a_dead_workers_result_on_the_node_where_its_owner_has_located_it(cluster):
    host = cluster.add_node(1, {"maker": 1})
    make = ftray.remote(num_returns=2, max_retries=0, resources={"maker": 1})
    pid, ref = make(lambda: (system.getpid(), bytes(LARGE))).remote()
    raylet = host.node.raylet
    refused = []

    def refuse_once(request):
        refused.append(request.object_id)
        del raylet.pulls._on_requested
        raylet.transfers.send(request.number, None)

    raylet.pulls._on_requested = refuse_once
    pid = ftray.get(pid)
    host.machine.processes[pid].send_signal(signal.SIGKILL)
    wait_until(lambda: all(x.pid != pid for x in raylet.clients.by_id.values()), 5, "the worker is gone")
    assert ftray.get(ref) == bytes(LARGE) and refused == [ref.binary()]


@pytest.mark.parametrize("retries", [0, 1])
@simulated(nodes=0, store_bytes=1 << 20)
def test_the_results_of_an_attempt_that_could_not_store_them_all_are_freed_and_never_read(cluster, retries):
    @ftray.remote(num_returns=2, max_retries=retries)
    def make():
        return [(ftray.get_runtime_context().get_node_id(), bytes(size)) for size in (LARGE, 2 << 20)]

    full = cluster.add_node(1)
    other = cluster.add_node(1)
    full.machine.disk.full = True
    first, _ = make.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(full), soft=True)).remote()
    there = NodeAffinitySchedulingStrategy(id_of(full), soft=False)
    read = ftray.remote(lambda value: value[0]).options(scheduling_strategy=there)
    if retries:
        ftray.wait([first], fetch_local=False)
        full.machine.disk.full = False
        assert ftray.get(read.remote(first)) == id_of(other)
    else:
        with pytest.raises(OutOfDiskError):
            ftray.get(first)
