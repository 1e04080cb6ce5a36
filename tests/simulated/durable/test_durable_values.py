"""Durable actors' large results, read-only calls and background tasks, and the objects in a detached actor's state."""

from __future__ import annotations

import asyncio
import signal
import time

import pytest
from support.processes import wait_until
from support.simulated.committed_state import cycle_power
from support.simulated.durable_actors import (
    LARGE,
    LOGS,
    SPOT,
    Account,
    add_spot,
    assert_logs_empty,
    get,
    inject,
    ledger,
    place_of,
    slowly,
    warnings_in,
)
from support.simulation import QUICK_DEATHS, id_of, simulated

import ftray
from ftray.base import system
from ftray.features.current_core import get_core
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.heavy


def mode():
    return get_core().execution.state.actor


def node_of(ref):
    location = get_core().runtime.states.location(ref.binary())
    return location and location.node_id.hex()


# --- large results ----------------------------------------------------------------------------------------------------


@simulated(nodes=1)
def test_a_large_result_is_in_the_store_of_its_caller_and_not_in_the_log(cluster):
    actor = ledger(cluster)
    host, _ = place_of(cluster, actor)
    number, large = actor.add_large.options(num_returns=2).remote()
    ftray.wait([large], fetch_local=False, timeout=60)
    assert node_of(large) == ftray.get_runtime_context().get_node_id() != id_of(host)
    assert get(actor.__ftray_call__.remote(lambda _: mode()._commits._replicated.size_bytes)) < LARGE
    cluster.kill_node(host)
    ftray.kill(actor)
    assert get([number, large]) == [1, bytes(LARGE)]


@simulated(nodes=1, seeds=(0, 1))
def test_large_results_arrive_once_through_kills_at_any_moment(cluster):
    actor = ledger(cluster, spots=3)
    results = []
    for step in range(8):
        host, process = place_of(cluster, actor)
        results += [actor.add_large.remote() for _ in range(2)]
        time.sleep(step * 0.0007)
        inject(cluster, "node" if step == 4 else "worker", host, process)
    assert get(results) == [(number, bytes(LARGE)) for number in range(1, 17)]


@ftray.remote(num_cpus=0)
class Caller:
    def fetch(self, actor, wait):
        ref = actor.add_large.remote()
        if wait:
            ftray.wait([ref])
        return [ref]


@pytest.mark.parametrize("wait", [False, True])
@simulated(nodes=1)
def test_a_large_result_that_has_left_its_caller_outlives_the_callers_node(cluster, wait):
    actor = ledger(cluster, spots=1)
    host = cluster.add_node(1)
    caller = Caller.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(host), False)).remote()
    (ref,) = get(caller.fetch.remote(actor, wait))
    time.sleep(1)
    cluster.kill_node(host)
    assert get(ref) == (1, bytes(LARGE))


# --- read-only methods ------------------------------------------------------------------------------------------------


class Table:
    saved = 0

    def __init__(self):
        self.rows = []
        self.hits = 0

    def __getstate__(self):
        Table.saved += 1
        return vars(self)

    def add(self, row):
        self.rows.append(row)

    @ftray.method(read_only=True)
    def read(self):
        return list(self.rows)

    @ftray.method(read_only=True)
    def costs(self):
        return Table.saved, mode()._commits._replicated._writer.client._number

    @ftray.method(read_only=True)
    def share(self):
        return [ftray.put(self.rows)]

    @ftray.method(read_only=True)
    def count_hit(self):
        self.hits += 1


def table(cluster, **options):
    add_spot(cluster), add_spot(cluster)
    return ftray.remote(durable=True, **SPOT, **options)(Table).remote()


@LOGS
@simulated(nodes=1)
def test_reads_save_nothing_and_see_every_earlier_write(cluster, every):
    actor = table(cluster, checkpoint_every=every)
    reads = [(actor.add.remote(n), actor.read.remote())[1] for n in range(5)]
    assert get(reads) == [list(range(n + 1)) for n in range(5)]
    saved, commits = get(actor.costs.remote())
    get([actor.read.remote() for _ in range(200)])
    shared = get(actor.share.remote())
    now_saved, now_commits = get(actor.costs.remote())
    assert now_saved == saved and now_commits - commits < 20
    ftray.kill(actor, no_restart=False)
    assert get([actor.read.remote(), *shared]) == [list(range(5))] * 2


@ftray.remote(num_cpus=0)
def keep_reading(actor, seconds):
    reads = []
    end = time.time() + seconds
    while (began := time.time()) < end:
        reads.append((began, get(actor.read.remote())))
        time.sleep(0.005)
    return reads


@simulated(nodes=1)
def test_a_replaced_incarnation_answers_no_read_after_a_write_to_its_successor(cluster):
    actor = table(cluster)
    host, _ = place_of(cluster, actor)
    beside = NodeAffinitySchedulingStrategy(id_of(host), False)
    reader = keep_reading.options(scheduling_strategy=beside, max_retries=0).remote(actor, 3)
    time.sleep(0.3)
    network = cluster.world.cluster.network
    here = host.machine
    others = [each.machine for each in cluster.world.cluster.hosts if each is not host]
    cut = [pair for there in others for pair in ((here, there), (there, here))]
    network.cut(cut)
    get(actor.add.remote("new"))
    written = time.time()
    time.sleep(0.5)
    network.heal(cut)
    reads = get(reader)
    assert place_of(cluster, actor)[0] is not host
    assert [] in [rows for _, rows in reads]
    assert {tuple(rows) for began, rows in reads if began > written} == {("new",)}


@simulated(nodes=1, settings={"verify_read_only": 1})
def test_a_read_only_method_that_writes_is_reported_once_with_the_attribute(cluster):
    actor = table(cluster)
    get(actor.__ftray_call__.remote(lambda _: None))
    errors = cluster.collect_crashes()
    get([actor.read.remote(), actor.count_hit.remote(), actor.count_hit.remote()])
    del cluster.world.fail
    (error,) = errors
    assert "Table.count_hit is declared read_only, but has changed self.hits." in error


# --- background tasks -------------------------------------------------------------------------------------------------


class Batcher:
    def __init__(self, sink):
        self.sink = sink
        self.buffer = []
        self.flushed = 0
        self.start()

    def __setstate__(self, state):
        vars(self).update(state)
        self.start()

    def start(self):
        asyncio.create_task(self.flush_forever())  # noqa: RUF006

    async def flush_forever(self):
        while True:
            await asyncio.sleep(0.05)
            rows, self.buffer = self.buffer, []
            self.flushed += len(rows)
            for row in rows:
                self.sink.deposit.remote(row)

    async def add(self, row):
        self.buffer.append(row)

    async def count(self):
        return self.flushed


@LOGS
@simulated(nodes=1)
def test_a_background_task_runs_between_calls_and_its_calls_count_once(cluster, every):
    sink = ftray.remote(durable=True)(Account).remote()
    add_spot(cluster)
    batcher = ftray.remote(durable=True, max_concurrency=1, checkpoint_every=every, **SPOT)(Batcher).remote(sink)
    for row in range(8):
        get(batcher.add.remote(row))
        process = place_of(cluster, batcher)[1]
        time.sleep(0.045 + row * 0.001)
        process.send_signal(signal.SIGKILL)
    wait_until(lambda: len(get(sink.read.remote())[1]) >= 8, 10, "all rows arrive")
    assert_logs_empty(batcher)
    assert get([batcher.count.remote(), sink.read.remote()]) == [8, (128, list(range(8)))]


class Reconnecting:
    def __init__(self):
        self.connection = None

    def __setstate__(self, state):
        connecting = asyncio.sleep(0, "open")
        try:
            self.connection = asyncio.run(connecting)
        finally:
            connecting.close()

    async def read(self):
        return self.connection


@simulated(nodes=1)
def test_setstate_may_run_an_event_loop_of_its_own(cluster):
    actor = ftray.remote(durable=True, max_concurrency=1)(Reconnecting).remote()
    assert get(actor.read.remote()) is None
    ftray.kill(actor, no_restart=False)
    assert get(actor.read.remote()) == "open"


# --- a detached actor's references ------------------------------------------------------------------------------------


@ftray.remote
def refuse():
    raise KeyError("refused")


@ftray.remote(num_cpus=0)
def donate(actor):
    get(actor.run.remote(lambda self, refs: self.kept.extend(refs), [ftray.put("borrowed"), slowly.remote("late")]))


def fill(self):
    small = ftray.put("small")
    self.kept += [small, ftray.put(bytes(LARGE)), slowly.remote(bytes(LARGE))]
    self.nested, self.error = ftray.put({"inner": ftray.put([small])}), refuse.remote()


def contents(self):
    (small,) = get(get(self.nested)["inner"])
    with pytest.raises(KeyError, match="refused"):
        get(self.error)
    return get(self.kept), small == self.kept[2]


def detached(name, **options):
    return ftray.remote(durable=True, lifetime="detached", name=name, **SPOT, **options)(Account).remote()


@LOGS
@simulated(nodes=0, driver_on_head=False, settings=QUICK_DEATHS)
def test_references_in_a_detached_state_outlast_power_cycles(cluster, every):
    add_spot(cluster), add_spot(cluster)
    actor = detached("registry", checkpoint_every=every)
    get(donate.options(**SPOT).remote(actor))
    ids = get(actor.run.remote(lambda self: (fill(self), [ref.hex() for ref in self.kept])[1]))
    time.sleep(3)
    expected = ["borrowed", "late", "small", bytes(LARGE), bytes(LARGE)], True
    ftray.kill(actor, no_restart=False)
    assert get(actor.__ftray_call__.remote(lambda self: [ref.hex() for ref in self.kept])) == ids
    for read in (False, True):
        cycle_power(cluster, cluster.world.cluster.heads)
        get(actor.read.remote())
        assert not read or get(actor.run.remote(contents)) == expected
    get(actor.__ftray_call__.remote(lambda self: vars(self).update(kept=[], nested=None, error=None)))
    assert get(actor.run.remote(lambda _: len(mode()._log.values.items))) == 0
    ftray.kill(actor)


def send_later(self, other):
    self.balance -= 30
    self.kept.append(other.deposit.remote(slowly.remote(30), [ftray.put(bytes(LARGE))]))


@simulated(nodes=0, driver_on_head=False)
def test_a_transfer_between_detached_actors_outlasts_a_power_cycle(cluster):
    add_spot(cluster), add_spot(cluster)
    alice = detached("alice")
    bob = detached("bob")
    get(bob.read.remote())
    get(alice.run.remote(send_later, bob))
    cycle_power(cluster, cluster.world.cluster.heads)
    assert get(alice.settle.remote()) == [1]
    assert get([alice.read.remote(), bob.read.remote()]) == [(70, []), (130, [30])]
    ftray.kill(alice), ftray.kill(bob)


@simulated(nodes=0, settings={"held_state_bytes_max": 8 * LARGE})
def test_values_over_the_limit_stay_usable_and_are_reported(cluster):
    add_spot(cluster)
    actor = detached("registry")
    get(actor.run.remote(lambda self: self.kept.extend(ftray.put(bytes([n]) * LARGE) for n in range(4))))
    assert get(actor.settle.remote()) == [bytes([n]) * LARGE for n in range(4)]
    assert len(warnings_in(cluster, "refers to take more than")) == 1
    ftray.kill(actor)


# --- references in replies --------------------------------------------------------------------------------------------


@ftray.remote(num_cpus=0)
class Shelf:
    def fill(self, other):
        get(other.keep.remote([ftray.put("kept")]))

    def keep(self, box):
        self.box = box

    def take(self):
        box, self.box = self.box, None
        return box

    def take_each(self):
        yield self.take()

    def take_and_raise_once(self):
        is_first = self.box is not None
        yield self.take()
        if is_first:
            raise ValueError
        yield "retried"

    def pid(self):
        return system.getpid()


@pytest.mark.parametrize("yields", [False, True])
@simulated(nodes=0)
def test_a_returned_reference_is_kept_through_crashes_until_its_receiver_has_registered(cluster, yields):
    far = cluster.add_node(resources={"far": 1})
    near = cluster.add_node(resources={"near": 1})
    owner = Shelf.options(resources={"far": 1}).remote()
    shelf = Shelf.options(durable=True, resources={"near": 1}).remote()
    get(owner.fill.remote(shelf))
    network = cluster.world.cluster.network
    path = [(cluster.world.cluster.home.machine, far.machine)]
    network.cut(path)
    (ref,) = get(next(shelf.take_each.remote()) if yields else shelf.take.remote())
    for _ in range(2):
        time.sleep(0.1)  # Virtual time, in which no receipt must be sent.
        near.machine.processes[get(shelf.pid.remote())].send_signal(signal.SIGKILL)
    time.sleep(0.2)  # The cut outlasts the owner's news of the crashes.
    network.heal(path)
    assert get(ref) == "kept"


@simulated(nodes=0)
def test_a_yielded_reference_is_kept_through_crashes_although_its_generator_is_retried(cluster):
    far = cluster.add_node(resources={"far": 1})
    near = cluster.add_node(resources={"near": 1})
    owner = Shelf.options(resources={"far": 1}).remote()
    shelf = Shelf.options(durable=True, resources={"near": 1}).remote()
    get(owner.fill.remote(shelf))
    earlier = set(near.machine.processes) - {get(shelf.pid.remote())}
    network = cluster.world.cluster.network
    path = [(cluster.world.cluster.home.machine, far.machine)]
    network.cut(path)
    items = shelf.take_and_raise_once.options(retry_exceptions=True, accept_differences=True).remote()
    (ref,) = get(next(items))
    for _ in range(2):
        time.sleep(0.3)  # for a receipt, or a restart
        for pid in set(near.machine.processes) - earlier:
            near.machine.processes[pid].send_signal(signal.SIGKILL)
    time.sleep(0.3)
    network.heal(path)
    assert (get(ref), get(next(items))) == ("kept", "retried")
