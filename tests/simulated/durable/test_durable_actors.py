"""Durable actors and queues under faults."""

from __future__ import annotations

import contextlib
import random
import signal
import time
from functools import partial

import pytest
from support.processes import entries_left, wait_for_none, wait_until
from support.simulated.durable_actors import (
    LARGE,
    LOGS,
    SPOT,
    Deaf,
    Ledger,
    add_spot,
    die,
    get,
    inject,
    ledger,
    place_of,
)
from support.simulation import QUICK_DEATHS, id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError, SerializationError, TaskCancelledError, WorkerCrashedError
from ftray.features.current_core import get_core
from ftray.util.queue import Empty, Full, Queue
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.heavy


def stored_replies(instance):
    log = get_core().execution.state.actor._log
    return len(log.replies), len(log.callers)


@ftray.remote(num_cpus=0)
class Writer:
    def write(self, actor, name, count):
        refs = []
        for number in range(count):
            refs.append(actor.add.remote((name, number)))
            time.sleep(0.0003)
        return get(refs)

    def submit(self, actor):
        return [actor.add.remote("orphan")], system.getpid(), ftray.get_runtime_context().get_node_id()

    def write_and_die(self, actor):
        get([actor.add.remote(0) for _ in range(5)])
        die()


@LOGS
@pytest.mark.parametrize("kind", ["worker", "node", "drain", "partition"])
@simulated(nodes=0, driver_cpus=2)
def test_each_call_counts_once_and_in_order(cluster, kind, every):
    actor = ledger(cluster, checkpoint_every=every)
    host, process = place_of(cluster, actor)
    writers = {name: Writer.options(scheduling_strategy=at_home()).remote() for name in "ab"}
    get([writer.__ftray_ready__.remote() for writer in writers.values()])
    theirs = [writer.write.remote(actor, name, 20) for name, writer in writers.items()]
    ours = [actor.add.remote(("driver", number)) for number in range(40)]
    get(ours[0])
    ours += [actor.add.remote(("driver", number)) for number in range(40, 80)]
    inject(cluster, kind, host, process)
    answers = dict(zip(writers, get(theirs), strict=True), driver=get(ours))
    entries = get(actor.read.remote())
    assert len(entries) == sum(map(len, answers.values()))
    for name, positions in answers.items():
        assert positions == sorted(positions)
        assert [entries[position - 1] for position in positions] == [(name, n) for n in range(len(positions))]


@pytest.mark.slow
@LOGS
@simulated(nodes=0, seeds=range(10))
def test_kills_at_any_moment_and_during_recovery(cluster, every):
    actor = ledger(cluster, checkpoint_every=every)
    chance = random.Random(time.time())
    refs = []
    for _ in range(6):
        host, process = place_of(cluster, actor)
        refs += [actor.add.remote(number) for number in range(len(refs), len(refs) + 50)]
        time.sleep(chance.uniform(0, 0.003))
        inject(cluster, kind := chance.choice(["worker", "node", "drain"]), host, process)
        time.sleep(chance.uniform(0, 0.02))
        ftray.kill(actor, no_restart=False)
        if kind != "worker":
            add_spot(cluster)
    assert get(refs) == list(range(1, len(refs) + 1))
    assert get(actor.read.remote()) == list(range(len(refs)))


@LOGS
@simulated(nodes=0)
def test_lost_replies_of_all_kinds_are_sent_again(cluster, every):
    actor = ledger(cluster, checkpoint_every=every)
    _, process = place_of(cluster, actor)
    link = actor._ftray_calls.link
    link.handler, handler = Deaf(link.handler), link.handler
    raised = actor.add_and_raise.remote("x")
    large = actor.add_large.remote()
    items = actor.stream.remote(2)
    pair = actor.add_large.options(num_returns=2).remote()
    wait_until(lambda: link.handler.heard == 6)
    link.handler = handler
    process.send_signal(signal.SIGKILL)
    with pytest.raises(KeyError, match="1"):
        get(raised)
    assert (get(large)[0], get(list(items)), get(pair[0])) == (2, [3, 4], 5)
    assert get(actor.read.remote()) == ["x", "large", 0, 1, "large"]


@simulated(nodes=0)
def test_a_large_result_outlives_the_node_without_a_second_run(cluster):
    actor = ledger(cluster)
    host, _ = place_of(cluster, actor)
    result = actor.add_large.remote()
    ftray.wait([result], fetch_local=False)
    cluster.kill_node(host)
    assert get(result) == (1, bytes(LARGE))
    assert get(actor.read.remote()) == ["large"]


@LOGS
@simulated(nodes=0)
def test_only_the_call_that_crashes_fails(cluster, every):
    actor = ledger(cluster, checkpoint_every=every)
    before, poison, after = (actor.add_or_die.remote(entry) for entry in ("before", "poison", "after"))
    with pytest.raises(WorkerCrashedError, match="Ledger.add_or_die"):
        get(poison)
    get([before, after])
    assert get(actor.read.remote()) == ["before", "after"]


@simulated(nodes=0)
def test_only_the_call_that_spoils_the_state_fails(cluster, tmp_path):
    actor = ledger(cluster)
    actor.hold.remote(tmp_path / "open")
    refs = [actor.add_or_spoil.remote("generator" if number == 20 else number) for number in range(100)]
    time.sleep(1)
    (tmp_path / "open").touch()
    with pytest.raises(SerializationError, match=r"self.entries\[20\].*no effect"):
        get(refs.pop(20))
    get(refs)
    assert get(actor.read.remote()) == [number for number in range(100) if number != 20]


@simulated(nodes=0)
def test_a_reply_does_not_wait_for_the_next_call_and_queued_calls_can_be_cancelled(cluster, tmp_path):
    actor = ledger(cluster)
    first = actor.add.remote(1)
    _ = actor.hold.remote(tmp_path / "open")
    cancelled = actor.add.remote(2)
    assert get(first) == 1
    ftray.cancel(cancelled)
    with pytest.raises(TaskCancelledError):
        get(cancelled)
    (tmp_path / "open").touch()
    last = actor.add.remote(3)
    left = actor.leave.remote()
    assert get(last) == 2
    with pytest.raises(ActorDiedError, match="exit_actor"):
        get(left)


@simulated(nodes=0)
def test_borrowed_references_last_as_long_as_the_state_has_them(cluster):
    actor = ledger(cluster)
    other = ftray.remote(durable=True)(Ledger).remote()
    get(actor.keep.remote([ftray.put("value"), other]))
    del other
    cluster.kill_node(place_of(cluster, actor)[0])
    ref, other = get(actor.kept_value.remote())
    assert (get(ref), get(other.add.remote(1))) == ("value", 1)
    get(actor.keep.remote([ftray.put("until the end")]))
    del ref, other
    wait_until(lambda: len(entries_left()) == 2)
    ftray.kill(actor)
    del actor
    wait_for_none(entries_left)


@pytest.mark.parametrize("kind", ["worker", "node", "drain"])
@simulated(nodes=1)
def test_the_actors_own_objects_stay_valid(cluster, kind):
    actor = ledger(cluster)
    get(actor.keep_own.remote())
    for _ in range(2):
        inject(cluster, kind, *place_of(cluster, actor))
        add_spot(cluster)
        time.sleep(5)
    assert get(get(actor.kept_value.remote())) == ["small", bytes(LARGE), "result"]


@pytest.mark.parametrize("kind", ["worker", "node", "drain"])
@simulated(nodes=0)
def test_an_actor_that_it_has_created_stays_alive(cluster, kind):
    actor = ledger(cluster)
    get(actor.__ftray_call__.remote(make_durable_child))
    assert get(ftray.get_actor("child").add.remote(1)) == 1
    inject(cluster, kind, *place_of(cluster, actor))
    time.sleep(5)
    assert get(get(actor.kept_value.remote()).add.remote(2)) == 2
    get(actor.keep.remote(None))
    wait_until(lambda: not ftray.util.list_named_actors(), 60, "the child ends with its last handle")


def make_durable_child(instance):
    instance.kept = ftray.remote(durable=True, name="child")(Ledger).remote()


@simulated(nodes=0)
def test_replies_are_dropped_when_received_or_their_caller_is_dead(cluster):
    actor = ledger(cluster)
    get([actor.add.remote(0) for _ in range(50)])
    for _ in range(3):
        with pytest.raises(ActorDiedError):
            get(Writer.remote().write_and_die.remote(actor))
    time.sleep(10)
    assert get(actor.__ftray_call__.remote(stored_replies)) == (0, 1)


@pytest.mark.parametrize("kind", ["worker", "node"])
@simulated(nodes=1)
def test_a_result_outlives_its_caller_without_a_second_run(cluster, tmp_path, kind):
    actor = ledger(cluster)
    host = cluster.add_node(1, resources={"caller": 1})
    get(actor.add.remote("first"))
    actor.hold.remote(tmp_path / "open")
    writer = Writer.options(resources={"caller": 1}).remote()
    (ref,), pid, node_id = get(writer.submit.remote(actor))
    time.sleep(1)
    inject(cluster, kind, host, cluster.process(node_id, pid))
    (tmp_path / "open").touch()
    time.sleep(10)
    assert get(ref) == 2
    assert get(actor.read.remote()) == ["first", "orphan"]


@simulated(nodes=0)
def test_a_broken_channel_to_a_live_actor_repeats_nothing(cluster):
    actor = ledger(cluster)
    core = get_core()
    refs = []
    for _ in range(3):
        get(actor.__ftray_ready__.remote())
        refs += [actor.add.remote(number) for number in range(len(refs), len(refs) + 30)]
        with core.runtime.lock:
            core.runtime.flush()
            core.runtime.reactor.drop(actor._ftray_calls.link, "broken by a test")
    assert get(refs) == list(range(1, 91))


class Unloadable:
    def __getstate__(self):
        return 1

    def __setstate__(self, state):
        raise OSError("no such file")


class Clock:
    def tick(self):
        self.now = time.time()
        return self.now

    def tick_silently(self):
        self.now = time.time()

    def read(self):
        return self.now


class Unpicklable:
    def __init__(self):
        self.numbers = (x for x in ())


@simulated(nodes=1)
def test_a_state_that_cannot_be_saved_or_restored_fails_the_calls(cluster):
    with pytest.raises(ActorDiedError, match="self.numbers"):
        get(ftray.remote(durable=True)(Unpicklable).remote().__ftray_ready__.remote())
    unloadable = ftray.remote(durable=True)(Unloadable).remote()
    clock, silent = (ftray.remote(durable=True, checkpoint_every=10)(Clock).remote() for _ in range(2))
    get([unloadable.__ftray_ready__.remote(), clock.tick.remote(), silent.tick_silently.remote(), silent.read.remote()])
    texts = "cannot be loaded: OSError: no such file", "replay of Clock.tick", "replay of Clock.read"
    for actor, text in zip((unloadable, clock, silent), texts, strict=True):
        ftray.kill(actor, no_restart=False)
        with pytest.raises(ActorDiedError, match=text):
            get(actor.__ftray_ready__.remote())


@ftray.remote(num_cpus=0)
def produce(queue, count):
    for number in range(count):
        queue.put(number)


@pytest.mark.parametrize("kind", ["worker", "node", "drain"])
@simulated(nodes=0, driver_cpus=2)
def test_a_queue_neither_loses_nor_repeats_an_item(cluster, kind):
    add_spot(cluster), add_spot(cluster)
    queue = Queue(3, SPOT, durable=True)
    with pytest.raises(Empty):
        queue.get(timeout=0.5)
    producer = produce.options(max_retries=0, scheduling_strategy=at_home()).remote(queue, 30)
    taken = [queue.get() for _ in range(10)]
    inject(cluster, kind, *place_of(cluster, queue.actor))
    taken += [queue.get() for _ in range(20)]
    get(producer)
    assert taken == list(range(30))
    queue.put_nowait_batch(["a", "c"])
    queue.put("d")
    with pytest.raises(Full):
        queue.put("e", timeout=0.5)
    assert queue.get_nowait_batch(3) == ["a", "c", "d"]
    blocked = queue.actor.get.remote(None)
    queue.shutdown()
    assert get(blocked) is False


class Box:
    def __init__(self):
        self.refs = []

    def add(self, number, refs):
        self.refs = [*self.refs[-3:], (number, refs[0]), (number, ftray.put(number))]
        return self.refs


@ftray.remote(num_cpus=0)
def fill(box):
    for number in range(25):
        for expected, ref in get(box.add.remote(number, [ftray.put(number)])):
            assert get(ref) == expected
        time.sleep(0.01)


@ftray.remote(num_cpus=0)
def consume(queue, count):
    items = []
    while len(items) < count:
        with contextlib.suppress(Empty):
            items.append(queue.get(timeout=0.02))
        time.sleep(0.01)
    return items


@pytest.mark.slow
@simulated(nodes=0, driver_cpus=4, seeds=range(10), settings=QUICK_DEATHS)
def test_queues_and_references_under_faults_of_all_kinds(cluster):
    for _ in range(3):
        add_spot(cluster)
    chance = random.Random(time.time())
    safe = {"scheduling_strategy": at_home(), "max_retries": 0}
    queue = Queue(2, {**SPOT, "checkpoint_every": 5}, durable=True)
    box = ftray.remote(durable=True, **SPOT)(Box).remote()
    others = [fill.options(**safe).remote(box), *(produce.options(**safe).remote(queue, 30) for _ in range(2))]
    consumers = [consume.options(**safe).remote(queue, 30) for _ in range(2)]
    for _ in range(4):
        host, process = place_of(cluster, chance.choice([queue.actor, box]))
        time.sleep(chance.uniform(0, 0.05))
        inject(cluster, kind := chance.choice(["worker", "worker", "node", "drain", "partition"]), host, process)
        if kind == "partition":  # Until then, the next fault could take the node with this one's records.
            wait_until(partial(is_declared_dead, host), 60, "the node is declared dead")
        if kind != "worker":
            add_spot(cluster)
            time.sleep(0.3)
    get(others)
    assert sorted(item for items in get(consumers) for item in items) == sorted([*range(30)] * 2)


def is_declared_dead(host):
    return not any(node["Alive"] for node in ftray.nodes() if node["NodeID"] == id_of(host))


def at_home():
    return NodeAffinitySchedulingStrategy(ftray.get_runtime_context().get_node_id(), soft=False)
