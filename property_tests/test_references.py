"""Reference counting between processes: events in `reference_world`, which its model checks.

Two searches choose the events. Seeded walks are many and short, and prefer the steps that make races. hypothesis's
examples are few, but shrink. Each planted bug must be found by the walks of an ordinary run. Some races take a dozen
steps in the right order, so both searches may start in the middle (`openings`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from support.models.reference_world import Message, Violation, World, chain, circle, empty, twice
from support.plugins.hypothesis_profiles import sequences

from ftray.owner.references.outbox import Outbox
from ftray.owner.references.table import (
    COVERED,
    LOST,
    REGISTERING,
    AckReturns,
    Entry,
    ReferenceTable,
    Token,
    is_held,
)

PROCESSES = 4

process_numbers = st.integers(0, PROCESSES - 1)
numbers = st.integers(0, 7)
picks = st.lists(numbers, max_size=2)
some_picks = st.lists(numbers, min_size=1, max_size=2)


def choose(pool: Sequence[bytes], chosen: Iterable[int]) -> list[bytes]:
    """Different objects out of a pool, the newest first."""
    return list(dict.fromkeys(pool[-1 - number % len(pool)] for number in chosen)) if pool else []


masks = st.integers(0, 3)
fresh = st.sampled_from((False, False, True))
call = st.tuples(st.just("call"), process_numbers, process_numbers, numbers, masks, picks, fresh)
actions = st.one_of(
    st.tuples(st.just("put"), process_numbers, picks),
    st.tuples(st.just("drop"), process_numbers, numbers),
    st.tuples(st.sampled_from(("drop", "drop", "drop_all")), process_numbers),
    st.tuples(st.just("submit"), process_numbers, process_numbers, some_picks, st.booleans()),
    st.tuples(st.just("finish"), numbers, masks, picks, fresh),
    call,
    call,
    st.tuples(st.just("fetch"), process_numbers, numbers, st.booleans()),
    st.tuples(st.just("deliver"), st.integers(0, 15), st.integers(1, 4)),
    st.tuples(st.sampled_from(("rush", "probe"))),
)


class References(RuleBasedStateMachine):
    """Processes without crashes."""

    table: type[ReferenceTable] = ReferenceTable
    audit = True
    outbox: type[Outbox[Message]] = Outbox
    kind: type[World] = World
    openings: tuple[Callable[[World], None], ...] = (empty, chain, circle)

    def __init__(self, processes: int = PROCESSES) -> None:
        super().__init__()
        self.processes = processes
        self.world = self.kind(self.table, self.processes, self.audit, self.outbox)
        self.eager = False
        self.slow = (0, 0)

    @initialize(opening=numbers, eager=st.booleans(), source=process_numbers, to=process_numbers)
    def begin(self, opening: int, eager: bool, source: int, to: int) -> None:
        """One link is slow. Where the rest is eager, all else arrives at once: most races are two or three messages."""
        self.eager = eager
        source %= self.processes
        self.slow = (source, (source + 1 + to % (self.processes - 1)) % self.processes)
        self.openings[opening % len(self.openings)](self.world)

    def at(self, number: int) -> int:
        """A live process."""
        alive = [index for index, process in enumerate(self.world.processes) if process.alive]
        return alive[number % len(alive)]

    def holder(self, number: int) -> int:
        """A live process whose user code holds something, if there is any."""
        at = self.at(number)
        live = [index for index, process in enumerate(self.world.processes) if process.alive and process.pool()]
        return live[number % len(live)] if live else at

    def put(self, number: int, chosen: list[int]) -> None:
        at = self.at(number)
        self.world.put(at, choose(self.world.processes[at].pool(), chosen))

    def drop(self, number: int, index: int = 0) -> None:
        at = self.holder(number)
        refs = self.world.processes[at].refs
        if refs:
            self.world.drop(at, index % len(refs))

    def drop_all(self, number: int) -> None:
        at = self.holder(number)
        while self.world.processes[at].refs:
            self.world.drop(at, -1)

    def executor(self, at: int, number: int) -> int | None:
        others = [to for to, process in enumerate(self.world.processes) if process.alive and to != at]
        to = others[number % len(others)]
        return None if to in self.world.processes[at].buried else to

    def submit(self, number: int, other: int, chosen: list[int], forget: bool) -> None:
        at = self.at(number)
        to = self.executor(at, other)
        if to is not None:
            self.world.submit(at, to, choose(self.world.processes[at].pool(), chosen))
            if forget:
                self.world.drop(at, -1)

    def finish(self, number: int, keep: int, chosen: list[int], fresh: bool) -> None:
        tasks = [(at, token) for at, p in enumerate(self.world.processes) if p.alive for token in p.running]
        if tasks:
            self.end(*tasks[number % len(tasks)], keep, chosen, fresh)

    def end(self, at: int, token: int, keep: int, chosen: list[int], fresh: bool) -> None:
        process = self.world.processes[at]
        frame = process.running[token]
        returned = choose(process.refs + frame.refs, chosen)
        if fresh:
            returned = [self.world.put(at, returned)]
            frame.refs.append(process.refs.pop())
            keep &= ~(1 << len(frame.refs) - 1)
        self.world.finish(at, token, keep, returned)

    def call(self, number: int, other: int, index: int, keep: int, chosen: list[int], fresh: bool) -> None:
        """A whole task at once: leads quickly to states with many borrowers."""
        at = self.at(number)
        to = self.executor(at, other)
        if to is not None:
            token = self.world.submit(at, to, choose(self.world.processes[at].pool(), [index]))
            if not chosen:
                self.world.drop(at, -1)
            self.world.rush(self.slow)
            if token in self.world.processes[to].running:
                self.end(to, token, keep, chosen, fresh)
                self.world.rush(self.slow)

    def fetch(self, number: int, index: int, cache: bool) -> None:
        at = self.holder(number)
        for outer in choose(self.world.processes[at].pool(), [index]):
            self.world.fetch(at, outer, cache)

    def deliver(self, number: int, count: int) -> None:
        if self.eager and count > 1:
            return  # Only the slow link has anything, and it is to be slow.
        alive = self.world.processes
        ready = [link for link, messages in self.world.links.items() if messages and alive[link[1]].alive]
        if ready:
            link = ready[number % len(ready)]
            for _ in range(min(count, len(self.world.links[link]))):
                self.world.deliver(*link)
                self.world.check()

    def rush(self) -> None:
        self.world.rush(self.slow)

    def probe(self) -> None:
        self.world.probe()

    @rule(action=actions)
    def act(self, action: tuple[Any, ...]) -> None:
        # One rule for all: hypothesis would leave out some rules in each run, and most races need them all.
        getattr(self, action[0])(*action[1:])

    @invariant()
    def sound(self) -> None:
        self.world.check()
        if self.eager:
            self.world.rush(self.slow)

    def teardown(self) -> None:
        if not self.world.broken:
            self.world.probe()
            self.world.drain()


class ReferencesWithCrashes(References):
    """Processes that crash, until two are left."""

    @rule(number=process_numbers, delivered=numbers)
    def crash(self, number: int, delivered: int) -> None:
        if self.world.tokens > 5 and sum(process.alive for process in self.world.processes) > 2:
            self.world.crash(self.at(number), delivered)


class ReferencesWithBreaks(References):
    """Processes that lose connections to each other, and live on."""

    openings = (empty, chain, circle, twice)

    @rule(number=process_numbers, other=process_numbers, arrived=numbers)
    def sever(self, number: int, other: int, arrived: int) -> None:
        at = self.at(number)
        to = self.executor(at, other)
        if to is not None:
            self.world.sever(at, to, arrived)


class ReferencesWithBreaksAndCrashes(ReferencesWithBreaks, ReferencesWithCrashes):
    """Both."""


class ReferencesWithHeirs(ReferencesWithBreaksAndCrashes):
    """Processes that end in good order, and leave to others what these hold."""

    @rule(number=process_numbers, arrived=numbers)
    def succeed(self, number: int, arrived: int) -> None:
        if self.world.tokens > 2:
            self.world.succeed(self.at(number), arrived)


profile = sequences(scale=2)
TestReferences = References.TestCase
TestReferences.settings = profile
TestReferencesWithCrashes = ReferencesWithCrashes.TestCase
TestReferencesWithCrashes.settings = profile
TestReferencesWithBreaks = ReferencesWithBreaks.TestCase
TestReferencesWithBreaks.settings = profile
TestReferencesWithBreaksAndCrashes = ReferencesWithBreaksAndCrashes.TestCase
TestReferencesWithBreaksAndCrashes.settings = profile
TestReferencesWithHeirs = ReferencesWithHeirs.TestCase
TestReferencesWithHeirs.settings = profile
for between in (TestReferencesWithCrashes, TestReferencesWithBreaks, TestReferencesWithBreaksAndCrashes):
    pytest.mark.slow(between)  # the last machine has all their rules
del between


# Seeded walks

WALKS = 20 * settings.default.max_examples
WEIGHTS = {
    "put": 1.0, "drop": 2.0, "drop_all": 0.7, "submit": 2.0, "finish": 2.0, "call": 2.0, "fetch": 1.5, "deliver": 2.0,
    "rush": 0.7, "probe": 0.7, "crash": 0.3, "sever": 0.7, "succeed": 0.7,
}  # fmt: skip
FAULTS = ("crash", "sever", "succeed")
OPENINGS = (empty, chain, chain, circle, twice)
STEPS = (4, 8, 16, 32)
LATE_KINDS = ("", "", "add", "add", "add", "added", "ack", "remove")
"""The kinds of message that a run delays on all links. Most races are between a registration and something else."""


def draw_arguments(action: str, rng: Random) -> tuple[Any, ...]:
    """Arguments that prefer the newest references, which are most likely not to be registered yet."""
    at, other, number = (rng.randrange(12) for _ in range(3))
    newest, next_newest = rng.choices(range(4), (8, 3, 2, 1), k=2)
    some = [newest, next_newest][: rng.choice((1, 1, 2))]
    any_or_none = some if rng.random() < 0.6 else []
    keep = rng.randrange(4)
    flag = rng.random() < 0.4
    return {
        "put": (at, any_or_none),
        "drop": (at, number),
        "drop_all": (at,),
        "submit": (at, other, some, flag),
        "finish": (number, keep, any_or_none, flag),
        "call": (at, other, newest, keep, any_or_none, flag),
        "fetch": (at, newest, flag),
        "deliver": (number, 1 + keep),
        "crash": (at, number),
        "sever": (at, other, number),
        "succeed": (at, number),
    }.get(action, ())


def walk(seed: int, machine: type[ReferencesWithHeirs] = ReferencesWithHeirs) -> None:
    """One run, with weights of its own for the actions. Each kind of fault is absent from half of the runs."""
    rng = Random(seed)
    run = machine(processes=rng.choice((3, 3, 4)))
    weights = [weight * rng.choice((0, 2) if action in FAULTS else (0.2, 1, 3)) for action, weight in WEIGHTS.items()]
    run.world.late_kind = rng.choice(LATE_KINDS)
    run.begin(run.openings.index(rng.choice(OPENINGS)), rng.random() < 0.5, rng.randrange(12), rng.randrange(12))
    for action in rng.choices(list(WEIGHTS), weights, k=rng.choice(STEPS)):
        getattr(run, action)(*draw_arguments(action, rng))
        run.sound()
    run.teardown()


def search(first_seed: int, machine: type[ReferencesWithHeirs] = ReferencesWithHeirs) -> None:
    for seed in range(first_seed, first_seed + WALKS):
        try:
            walk(seed, machine)
        except Exception as error:
            error.add_note(f"walk({seed}) repeats this")
            raise


def test_seeded_walks_keep_all_promises() -> None:
    search(0 if settings.default.derandomize else Random().getrandbits(32))


# Planted bugs


class RepliesBeforeAck(ReferenceTable):
    """The reply leaves, and with it the cover, while the registration is still on its way."""

    def end_task(self, token: Token) -> bool:
        super().end_task(token)
        return True


class FreesWithHandoffsPending(ReferenceTable):
    def _remove_if_unheld(self, object_id: bytes, entry: Entry) -> bool:
        handoffs, entry.handoffs = entry.handoffs, 0
        try:
            return super()._remove_if_unheld(object_id, entry)
        finally:
            entry.handoffs = handoffs

    def handed_off(self, token: Token) -> None:
        receiver, object_ids = self.handoffs.get(token, (b"", ()))
        if receiver:
            self.handoffs[token] = (receiver, tuple(ref for ref in object_ids if ref in self.entries))
        super().handed_off(token)


class AcksBeforeRegistered(ReferenceTable):
    def receive_contained(
        self, outer_id: bytes, inner: Sequence[tuple[bytes, bytes, str]], token: Token | None
    ) -> None:
        super().receive_contained(outer_id, inner, token)
        if token is not None:
            self.effects.append(AckReturns(token))


class DropsOuterWhileRegistering(ReferenceTable):
    """A reference out of a value relies on an outer object that is released too early."""

    def note_from_outer(self, outer_id: bytes, inner_id: bytes, owner: bytes, owner_endpoint: str) -> Entry:
        entry = self.add_borrowed(inner_id, owner, owner_endpoint)
        if entry.owner is not None and entry.registration == COVERED and not entry.guards:
            self._register(inner_id, entry)
        return entry


class ForgetsWhileRegistering(ReferenceTable):
    """A registration in flight is not withdrawn when the last hold is released."""

    def _remove_if_unheld(self, object_id: bytes, entry: Entry) -> bool:
        if entry.registration == REGISTERING and not is_held(entry) and not entry.guards:
            entry.registration = LOST
            self._uncover(entry)
        return super()._remove_if_unheld(object_id, entry)


class TrustsOtherTask(ReferenceTable):
    """Of two tasks that cover a reference one ends: it is left to the other, whose submitter may have it from us."""

    def end_task(self, token: Token) -> bool:
        notes = self._tasks.get(token) or {}
        for ref, entry in list(notes.items()):
            if entry.guards is not None and len(entry.guards) > 1:
                entry.guards.discard(token)
                del notes[ref]
        return super().end_task(token)


class LeavesItToNobody(ReferenceTable):
    """When one of two tasks that cover a reference ends, the other one does not look at it any more."""

    def end_task(self, token: Token) -> bool:
        notes = self._tasks.get(token) or {}
        for ref, entry in list(notes.items()):
            others = (entry.guards or set()) - {token}
            if others and is_held(entry):
                for other in others:
                    del (self._tasks[other] or {})[ref]
                entry.guards = None
                del notes[ref]
        return super().end_task(token)


class ForgetsToAckForDroppedResult(ReferenceTable):
    def receive_contained(
        self, outer_id: bytes, inner: Sequence[tuple[bytes, bytes, str]], token: Token | None
    ) -> None:
        if outer_id in self.entries:
            super().receive_contained(outer_id, inner, token)


class RegistersOnlyLocalRefs(ReferenceTable):
    """At the end of a task only ObjectRefs count, not what submitted tasks or put values hold."""

    def end_task(self, token: Token) -> bool:
        for ref, entry in list((self._tasks.get(token) or {}).items()):
            if not entry.local and is_held(entry) and entry.guards == {token}:
                entry.guards = None
                del (self._tasks[token] or {})[ref]
        return super().end_task(token)


class KeepsDeadBorrowers(ReferenceTable):
    def process_died(self, worker_id: bytes) -> None:
        for token in tuple(self._handoffs_to.get(worker_id, ())):
            self.handed_off(token)


class KeepsHandoffsToTheDead(ReferenceTable):
    def process_died(self, worker_id: bytes) -> None:
        for object_id in self.borrowed_by.pop(worker_id, ()):
            self._drop_borrower(object_id, worker_id)


class WaitsForDeadOwner(ReferenceTable):
    def owner_died(self, owner: bytes) -> list[bytes]:
        return []


class AsksForNothingAnew(ReferenceTable):
    """A registration that was in flight when the connection broke is never answered."""

    def registering(self, owner: bytes) -> list[bytes]:
        return []


class TellsEverythingAgain(Outbox[Message]):
    """An acknowledged message is resent: the removal of a borrower that has registered again since."""

    def answered(self) -> None:
        """It proves nothing."""


class TellsNothingAgain(Outbox[Message]):
    def to_resend(self) -> list[Message]:
        return []


class HearsAfterItHasLeft(World):
    """A registration that arrives after the owner exported its state is lost."""

    def has_left(self, at: int) -> None:
        for (source, target), messages in list(self.links.items()):
            while target == at and messages:
                self.deliver(source, target)


BUGS = (
    RepliesBeforeAck,
    FreesWithHandoffsPending,
    AcksBeforeRegistered,
    DropsOuterWhileRegistering,
    ForgetsWhileRegistering,
    TrustsOtherTask,
    LeavesItToNobody,
    ForgetsToAckForDroppedResult,
    RegistersOnlyLocalRefs,
    KeepsDeadBorrowers,
    KeepsHandoffsToTheDead,
    WaitsForDeadOwner,
    AsksForNothingAnew,
    TellsEverythingAgain,
    TellsNothingAgain,
    HearsAfterItHasLeft,
)


def with_bug(bug: type[Any]) -> type[ReferencesWithHeirs]:
    # The model has to detect it, so the tables do not check themselves.
    part = "table" if issubclass(bug, ReferenceTable) else "kind" if issubclass(bug, World) else "outbox"
    return type("Planted", (ReferencesWithHeirs,), {part: bug, "audit": False})


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_caught(bug: type[Any]) -> None:
    with pytest.raises(Violation):
        search(0, with_bug(bug))
