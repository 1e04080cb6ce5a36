"""The simulator: its clock, disks, network and processes, and its runs."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire.handshake import ROLE_HEAD
from ftray.base.wire.head_messages import RaftPacket
from ftray.base.wire.messages import NodeFenced
from ftray.base.wire.reactor import Link, Reactor
from ftray.gcs.journal import Journal
from ftray.gcs.journal_format import ENTRY, Record
from ftray.gcs.state.commands import KvDelete
from ftray.gcs.state.errors import JournalCorruptError, JournalFailedError, JournalWriteError
from ftray.gcs.state.handlers import HANDLERS
from ftray.sim.kernel.engine import Simulation
from property_tests.searches.disk import CrashError, Disk, SimFiles
from property_tests.searches.heads.faults import KINDS, schedule
from property_tests.searches.heads.machines import Kernel, ReactorMachine
from property_tests.searches.heads.runner import run_seed
from property_tests.searches.heads.world import Options, World
from property_tests.searches.search import CRASH, LIVENESS, SAFETY

PATH = Path("/gcs/journal")
CLUSTER = b"C" * 16


# --- time -------------------------------------------------------------------------------------------------------------


def test_events_run_in_the_order_of_their_times_and_then_of_asking() -> None:
    sim = Simulation(1)
    ran: list[str] = []
    sim.later(5, lambda: ran.append("late"))
    sim.later(1, lambda: ran.append("first"))
    sim.later(1, lambda: ran.append("second"))
    sim.later(2, lambda: ran.append("never")).cancel()
    sim.run(sim.now_ms + 3)
    assert (ran, sim.now_ms) == (["first", "second"], 1003.0)
    assert sim.run(2000, lambda: bool(ran[2:])) and ran[2:] == ["late"]


def test_streams_of_a_seed_are_apart_and_always_the_same() -> None:
    one = Simulation(3)
    other = Simulation(3)
    one.stream("a").random()
    assert one.stream("b").random() == other.stream("b").random() != one.stream("a").random()
    assert Simulation(4).stream("b").random() != other.stream("b").random()


# --- disks ------------------------------------------------------------------------------------------------------------


def opened(disk: Disk) -> tuple[Journal, list[int]]:
    """A journal on the disk, and the indices of its records."""
    journal = Journal.open(PATH, CLUSTER, files=SimFiles(disk, lambda ms: None))
    return journal, [record.index for record in journal.replay()]


def add(journal: Journal, index: int, size: int = 50) -> None:
    journal.append([Record(ENTRY, 1, index, bytes([index]) * size)])
    journal.sync()


@pytest.mark.parametrize("seed", range(30))
def test_a_power_loss_loses_only_unsynced_writes(seed: int) -> None:
    disk = Disk(random.Random(seed))
    journal, _ = opened(disk)
    for index in (1, 2, 3):
        add(journal, index, 2000)
    disk.crash_in_sync = False
    with pytest.raises(CrashError):
        add(journal, 4, 2000)
    disk.lose_power()
    again, found = opened(disk)
    assert found in ([1, 2, 3], [1, 2, 3, 4])
    add(again, len(found) + 1)
    disk.lose_power()
    assert opened(disk)[1] == [*found, len(found) + 1]


def test_all_fates_of_an_unsynced_write_are_met() -> None:
    fates = set()
    for seed in range(60):
        disk = Disk(random.Random(seed))
        journal, _ = opened(disk)
        add(journal, 1, 3000)
        disk.crash_in_sync = False
        with pytest.raises(CrashError):
            add(journal, 2, 3000)
        disk.lose_power()
        again, found = opened(disk)
        fates.add((len(found), bool(again.note)))
    assert fates == {(1, False), (1, True), (2, False)}


def test_a_sync_that_was_made_is_kept_though_the_machine_died_in_it() -> None:
    disk = Disk(random.Random(1))
    journal, _ = opened(disk)
    disk.crash_in_sync = True
    with pytest.raises(CrashError):
        add(journal, 1)
    disk.lose_power()
    assert opened(disk)[1] == [1]


def test_a_dead_process_writes_nothing() -> None:
    disk = Disk(random.Random(1))
    journal, _ = opened(disk)
    add(journal, 1)
    before = bytes(disk.names[str(PATH)].data)
    journal.files.dead = True  # type: ignore[attr-defined]
    journal.close()
    assert bytes(disk.names[str(PATH)].data) == before


def test_a_full_disk_and_a_failing_one() -> None:
    disk = Disk(random.Random(1))
    journal, _ = opened(disk)
    disk.full = True
    with pytest.raises(JournalWriteError):
        add(journal, 1)
    disk.full = False
    add(journal, 1)
    disk.fail_sync = True
    with pytest.raises(JournalFailedError):
        add(journal, 2)


@pytest.mark.parametrize("seed", range(10))
def test_a_flipped_bit_in_an_old_record_is_always_noticed(seed: int) -> None:
    disk = Disk(random.Random(seed))
    journal, _ = opened(disk)
    assert not disk.flip_bit()
    for index in range(1, 6):
        add(journal, index, 400)
    assert disk.flip_bit()
    with pytest.raises(JournalCorruptError):
        opened(disk)


def test_a_new_name_is_kept_only_when_the_directory_was_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    kept = set()
    for synced in (True, False):
        for seed in range(20):
            disk = Disk(random.Random(seed))
            journal, _ = opened(disk)
            add(journal, 1)
            with monkeypatch.context() as patch:
                if not synced:
                    patch.setattr(SimFiles, "sync_directory", lambda files, path: None)
                journal.compact(b"state", 1, 1)
            disk.lose_power()
            kept.add((synced, bytes(disk.names[str(PATH)].data).find(b"state") > 0))
    assert kept == {(True, True), (False, True), (False, False)}


# --- network and processes --------------------------------------------------------------------------------------------


class Peer(ReactorMachine):
    """Notes what it is sent, and what happens to its links."""

    def __init__(self, sim: Kernel, name: str) -> None:
        super().__init__(sim, name, Config())
        self.seen: list[Any] = []
        self.links: list[Link] = []
        self.start()

    def boot(self, reactor: Reactor) -> None:
        reactor.listen(self.endpoint, self.accept)

    def accept(self, link: Link) -> Peer:
        self.links.append(link)
        return self

    def dial(self, other: Peer) -> None:
        self.handle(lambda: self.links.append(self.reactor.connect(other.endpoint, ROLE_HEAD, self)))

    def say(self, data: bytes, link: int = 0) -> None:
        self.handle(lambda: self.links[link].send(RaftPacket(), data))

    def on_message(self, link: Link, message: Any, payload: bytes) -> None:
        self.seen.append(bytes(payload))

    def on_closed(self, link: Link, reason: str) -> None:
        self.seen.append(reason)


Pair = tuple[Kernel, Peer, Peer]
RESET = "read failed: [Errno 104] Connection reset by peer"


@pytest.fixture
def pair() -> Iterator[Pair]:
    with Kernel(5) as sim:
        sim.network.latency_ms = (1.0, 9.0)
        a = Peer(sim, "a")
        b = Peer(sim, "b")
        wait(sim)
        a.dial(b)
        wait(sim)
        assert a.links[0].handshake is None and b.links
        yield sim, a, b
        assert not sim.errors


def wait(sim: Simulation, ms: float = 300.0) -> None:
    sim.run(sim.now_ms + ms)


def test_messages_of_one_connection_keep_their_order_and_those_of_several_do_not(pair: Pair) -> None:
    sim, a, b = pair
    a.dial(b)
    wait(sim)
    sent = [b"%d" % number for number in range(50)]
    for number, data in enumerate(sent):
        a.say(data, number % 2)
        wait(sim, 0.5)
    wait(sim)
    assert sorted(b.seen, key=int) == sent != b.seen
    odd = [data for data in b.seen if int(data) % 2]
    assert odd == sorted(odd, key=int)


@pytest.mark.parametrize("broken", [False, True])
def test_messages_held_by_a_cut_arrive_late_and_in_order_or_the_connection_breaks(pair: Pair, broken: bool) -> None:
    sim, a, b = pair
    sim.network.cut([(a, b)])
    for data in (b"1", b"2"):
        a.say(data)
    b.say(b"back")
    wait(sim)
    assert (a.seen, b.seen) == ([b"back"], [])
    sim.network.heal([(a, b)], broken)
    wait(sim, 10)
    a.say(b"3")
    wait(sim, 400)
    assert b.seen == ([b"1", b"2", b"3"] if not broken else [RESET])
    assert a.seen[1:] == ([RESET] if broken else [])


@pytest.mark.parametrize("cut_ms", [30, 300])
def test_a_cut_keeps_the_order_of_messages_that_are_under_way(pair: Pair, cut_ms: float) -> None:
    sim, a, b = pair
    sim.network.slow[a, b] = [100.0]
    a.say(b"1")
    wait(sim, 90)
    a.say(b"2")
    wait(sim, 1)
    sim.network.cut([(a, b)])
    a.say(b"3")
    wait(sim, cut_ms)
    sim.network.heal([(a, b)])
    wait(sim, 400)
    assert b.seen == [b"1", b"2", b"3"]


def test_a_killed_process_is_noticed_at_once(pair: Pair) -> None:
    sim, a, b = pair
    b.crash()
    wait(sim, 50)
    assert a.seen == ["closed by the peer"]
    a.dial(b)
    wait(sim, 50)
    assert a.seen[1:] == ["cannot connect: Connection refused"]


def test_a_lost_machine_is_noticed_when_it_is_back(pair: Pair) -> None:
    sim, a, b = pair
    b.crash(power=True)
    wait(sim)
    assert a.seen == []
    b.start()
    wait(sim, 1_400)  # A keepalive is sent each second.
    assert a.seen == [RESET]


def test_a_frozen_process_receives_everything_later(pair: Pair) -> None:
    sim, a, b = pair
    b.freeze()
    a.say(b"1")
    a.say(b"2")
    wait(sim)
    assert b.seen == []
    b.thaw()
    wait(sim, 3)
    assert b.seen == [b"1", b"2"]


def test_a_process_that_dies_in_a_batch_has_sent_nothing_of_it(pair: Pair) -> None:
    sim, a, b = pair

    def die() -> None:
        raise CrashError

    a.say(b"never")
    a.handle(die)
    wait(sim)
    assert b.seen == [] and not a.powered


def test_the_disk_delays_its_process_and_its_messages(pair: Pair) -> None:
    sim, a, b = pair
    a.disk.throttles_ms = [40.0]
    a.say(b"after")
    a.handle(lambda: a.open_files().sync_directory(PATH.parent))
    b.say(b"meanwhile")
    wait(sim, 30)
    assert (a.seen, b.seen) == ([], [])
    wait(sim, 30)
    assert (a.seen, b.seen) == ([b"meanwhile"], [b"after"])


def test_clocks_jump_and_drift(pair: Pair) -> None:
    sim, a, _ = pair
    start_ms = sim.now_ms
    a.jump_clock(500.0)
    a.set_clock_rate(2.0)
    a.handle(lambda: a.reactor.call_later(200.0, lambda: a.seen.append((sim.now_ms, a.reactor.now_ms()))))
    wait(sim)
    assert a.seen == [pytest.approx((start_ms + 100.0, start_ms + 700.0), abs=5.0)]


def test_a_clock_does_not_go_back_while_a_timer_waits_for_the_disk(pair: Pair) -> None:
    sim, a, _ = pair
    a.disk.throttles_ms = [40.0]

    def sync() -> None:
        began_ms = a.reactor.now_ms()
        a.open_files().sync_directory(PATH.parent)
        a.seen.append(a.reactor.now_ms() > began_ms)

    a.handle(lambda: a.reactor.call_later(0.0, sync))
    wait(sim, 20)
    a.jump_clock(-500.0)
    wait(sim)
    assert a.seen == [True] and a.clock_offset_ms == -500.0


def test_a_kernel_gives_the_interpreter_back_with_no_thread_left() -> None:
    real = dict(vars(system))
    with Kernel(0) as sim:
        peer = Peer(sim, "peer")
        wait(sim)
        assert peer.booted and system.Socket is not real["Socket"]
    assert vars(system) == real and peer.process.main_thread.greenlet.dead
    with pytest.raises(AssertionError, match="real sockets"):
        wait(sim)


# --- runs -------------------------------------------------------------------------------------------------------------


def test_schedules_have_all_requested_kinds_and_no_others() -> None:
    drawn = {fault.kind for seed in range(60) for fault in schedule(random.Random(seed), tuple(KINDS), 3, 10, 6000.0)}
    assert drawn == {name for kind in KINDS.values() for name, _ in kind}
    assert schedule(random.Random(1), (), 3, 10, 6000.0) == []
    clock = schedule(random.Random(1), ("clock",), 3, 10, 6000.0)
    assert {fault.kind for fault in clock} == {"jump", "rate"}


@pytest.mark.parametrize(("heads", "seeds"), [(1, 2), (3, 3), (5, 1)])
def test_seeds_pass(heads: int, seeds: int) -> None:
    operations = 0
    for seed in range(seeds):
        outcome = run_seed(seed, Options(heads=heads, seconds=3.0))
        assert outcome.ok, outcome
        assert not outcome.undecided
        operations += outcome.operations
    assert operations > 100


def test_a_restarted_node_ignores_messages_for_its_previous_incarnation() -> None:
    world = World(0, Options(faults=(), seconds=0.5))
    with world.sim:
        assert world._play() == "" and not world.problems
        node = world.nodes[1]
        node.crash()
        node.start()
        assert world.sim.run(world.sim.now_ms + 100.0, lambda: node.booted)
        fenced = NodeFenced("it was declared dead")
        node._on_message(fenced, b"")
        assert not world.histories.problems
        world._run(1000.0, lambda: node.registered)
        assert node.registered
        node._on_message(fenced, b"")
        assert world.histories.problems


def test_failures_are_classed(monkeypatch: pytest.MonkeyPatch) -> None:
    calm = Options(seconds=1.0, faults=())
    with monkeypatch.context() as patch:
        patch.setattr(World, "_unsettled", lambda world: "never")
        patch.setattr("property_tests.searches.heads.world.CONVERGE_MS", 200.0)
        assert run_seed(1, calm).kind == LIVENESS
    with monkeypatch.context() as patch:
        patch.setattr("property_tests.searches.heads.clients.TableClient._on_result", lambda *_: 1 / 0)
        assert run_seed(1, calm).kind == CRASH
    with monkeypatch.context() as patch:
        patch.setitem(HANDLERS, KvDelete, lambda store, command: 1)
        assert run_seed(1, calm).kind == SAFETY
