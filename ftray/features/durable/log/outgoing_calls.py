"""The calls and tasks that a durable actor has made, until its log no longer needs them (a transactional outbox).

Role: pure. It writes to the tables `outgoing`, `early` and `functions` of the log. Each change returns a `Step`, which
the shell carries out once the commit with that change has finished.

A call to a durable actor has a *key*, under which the callee stores its reply. It is sent again with the same key.

Rules
- A call that is unfinished when its method's state is staged is staged with it. The next incarnation sends it again.
- A call with a key is withheld until a commit names it. If its method still runs, because it waits for the result, the
  call leaves *early*: the commit then has the method's own call too, which the next incarnation runs before any other.
  An equal call in that run gets the same key.
- A key is acknowledged to the callee only after a commit that no longer names it. So no incarnation sends it later.
- Tasks and calls to other actors leave at once, and so run at least once.

Rejected: keys derived from the incoming call and a position (a method whose caller has died would never run again, and
threads or coroutines make calls in a different order each time).
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

from msgspec import Struct

from ftray.features.durable.log.records import DurableLog, EarlyCall, OutgoingCall, Source

CALL_BYTES = 320
"""The bytes that a call takes beside its arguments: in this log, or as a reply in the callee's."""
EARLY_BYTES_MAX = 32 << 20
CANDIDATES_MAX = 64


class Phase(enum.Enum):
    MADE = "the log does not have it"
    EARLY = "the log has it as a call that left before its method was committed"
    COMMITTED = "the log has it as unfinished"
    UNRECORDED = "its method was committed without it: it is a generator, or over the limit"
    GONE = "it is forgotten"


TRANSITIONS: Final = {
    Phase.MADE: (Phase.EARLY, Phase.COMMITTED, Phase.UNRECORDED, Phase.GONE),
    Phase.EARLY: (Phase.COMMITTED, Phase.UNRECORDED, Phase.GONE),
    Phase.COMMITTED: (Phase.GONE,),
    Phase.UNRECORDED: (Phase.GONE,),
}


class Forecast(enum.IntEnum):
    """Whether an incarnation will send the call with some key. The numbers travel in the answer to `WillResend`."""

    NEVER = 0
    POSSIBLE = 1
    """The call has left early, and the repeated method may make it again."""
    CERTAIN = 2
    """The call is unfinished, and is sent unless it is cancelled or an argument fails."""


class Outgoing[T]:
    """One call or task. `item` is the shell's."""

    __slots__ = ("actor_id", "ended", "function_id", "item", "key", "phase", "repeatable", "size_bytes", "task_id")

    def __init__(self, task_id: bytes, key: bytes, actor_id: bytes, args_bytes: int, repeatable: bool, item: T) -> None:
        self.task_id = task_id
        self.key = key
        self.actor_id = actor_id
        self.item = item
        self.size_bytes = CALL_BYTES + args_bytes
        self.repeatable = repeatable
        self.function_id = b""
        self.phase = Phase.MADE
        self.ended = False

    def enter(self, phase: Phase) -> None:
        assert phase in TRANSITIONS[self.phase], f"an outgoing call cannot go from {self.phase.name} to {phase.name}"
        self.phase = phase


class Step[T](Struct, eq=False):
    """The actions that must wait for a commit: send `release`, and acknowledge `finished` and `unmatched`."""

    release: list[Outgoing[T]] = []
    finished: list[Outgoing[T]] = []
    unmatched: dict[bytes, EarlyCall] = {}
    """Calls that an earlier run of a method has sent, and that its last run has not made."""


class Plan[T](Struct, eq=False):
    """The changes that the next commit makes to the outgoing calls. The shell keeps the references of `recorded` before
    it calls `stage`."""

    recorded: list[Outgoing[T]] = []
    unrecorded: list[Outgoing[T]] = []
    finished: list[Outgoing[T]] = []


class OutgoingCalls[T]:
    """The outgoing calls of one incarnation. `bytes_max` limits the unfinished calls in the log."""

    def __init__(self, log: DurableLog, bytes_max: int) -> None:
        self._log = log
        self._bytes_max = bytes_max
        self.calls: dict[bytes, Outgoing[T]] = {}
        self.unfinished: set[bytes] = set()
        """The calls that the next incarnation would send again."""
        self.uncommitted: dict[bytes, Outgoing[T]] = {}
        self.withheld: list[Outgoing[T]] = []
        self.ended: list[Outgoing[T]] = []
        """Calls that have ended after their method's commit."""
        self.over_limit = False
        self._bytes = 0
        self._functions: Counter[bytes] = Counter()
        self._keys: dict[bytes, dict[bytes, None]] = {}
        """For each callee, the keys whose replies it must not forget."""
        self.earlier: dict[bytes, EarlyCall] = {}
        """The early calls of runs that were cut off or rolled back, by key."""
        self._alike: dict[tuple[bytes | str, ...], dict[bytes, None]] = {}
        for key, early in log.early.items.items():
            self._offer(key, early)
        for call in log.outgoing.items.values():
            self._retain(call.actor_id, call.key)

    # --- calls -------------------------------------------------------------------------------------------------------

    def add(self, call: Outgoing[T]) -> None:
        """Adds a call that a method has made. A call with a key is withheld."""
        self.calls[call.task_id] = self.uncommitted[call.task_id] = call
        if call.key:
            self._retain(call.actor_id, call.key)
            self.withheld.append(call)

    def end(self, task_id: bytes) -> Outgoing[T] | None:
        """Records that a call has its result. Returns it if its key may be acknowledged at once, through
        `on_finished`."""
        call = self.calls.get(task_id)
        if call is None or call.ended:
            return None
        call.ended = True
        if task_id not in self.uncommitted:
            self.ended.append(call)
        elif call.phase is Phase.MADE and call.key not in self._log.early.items:
            del self.uncommitted[task_id]
            self._forget(call)
            return call
        return None

    def keys_for(self, actor_id: bytes) -> Iterable[bytes]:
        return self._keys.get(actor_id, ())

    def forecast(self, keys: Iterable[bytes], is_pending: Callable[[T], bool]) -> list[Forecast]:
        """Says for each key whether its call will be sent. `is_pending` tells whether a call still lacks its result."""
        forecasts = dict.fromkeys(self._log.early.items, Forecast.POSSIBLE)
        forecasts.update((call.key, Forecast.CERTAIN) for call in self.calls.values() if is_pending(call.item))
        return [forecasts.get(key, Forecast.NEVER) for key in keys]

    def on_finished(self, actor_id: bytes, key: bytes) -> None:
        """Releases a key that no incarnation will send again."""
        keys = self._keys.get(actor_id)
        if keys is not None:
            keys.pop(key, None)
            if not keys:
                del self._keys[actor_id]

    def _retain(self, actor_id: bytes, key: bytes) -> None:
        if key:
            self._keys.setdefault(actor_id, {})[key] = None

    def _forget(self, call: Outgoing[T]) -> None:
        call.enter(Phase.GONE)
        del self.calls[call.task_id]

    # --- leaving early -----------------------------------------------------------------------------------------------

    def release_early(self, describe: Callable[[T], EarlyCall]) -> Step[T]:
        """Records the calls that are withheld. The shell adds the calls that are running to the same commit."""
        step = Step(release=[x for x in self.withheld if not x.ended])
        self.withheld = []
        early = self._log.early
        for call in step.release:
            if call.phase is not Phase.MADE:
                continue
            if early.size_bytes + CALL_BYTES * len(early.items) < EARLY_BYTES_MAX:
                call.enter(Phase.EARLY)
                early.set(call.key, describe(call.item))
            else:
                self.over_limit = True
        return step

    def update_early(self, task_id: bytes, early: EarlyCall) -> bool:
        """Replaces the record of an early call. False if the log does not have it as one."""
        call = self.calls.get(task_id)
        if call is None or call.phase is not Phase.EARLY:
            return False
        if (former := self._log.early.items.get(call.key)) is not None:
            early.ends_with_attempt = former.ends_with_attempt
        self._log.early.set(call.key, early)
        return True

    def change_key(self, call: Outgoing[T], key: bytes) -> None:
        """Gives a call that has not been sent a key that was claimed for it."""
        self._log.early.remove(call.key)
        self.on_finished(call.actor_id, call.key)
        call.key = key

    def candidates(
        self, actor_id: bytes, method: str, args: bytes, sources: Sequence[Source] = (), undecided: int = 0
    ) -> Iterator[tuple[bytes, EarlyCall]]:
        """The earlier calls that a new one may repeat: the most alike first, and the oldest first. `undecided` calls
        before it may yet take the oldest."""
        groups = [self._alike.get(x, ()) for x in _groups(actor_id, method, args, sources)]
        keys = dict.fromkeys(chain.from_iterable(islice(group, CANDIDATES_MAX) for group in groups))
        keys.update(dict.fromkeys(islice(groups[-1], undecided, undecided + 1)))
        return iter([(key, self.earlier[key]) for key in keys])

    def claim(self, key: bytes) -> bool:
        """Gives an earlier call's key to the new call that repeats it. False if another has."""
        early = self.earlier.pop(key, None)
        for group in _groups_of(early) if early is not None else ():
            del self._alike[group][key]
        return early is not None

    def _offer(self, key: bytes, early: EarlyCall) -> None:
        self.earlier[key] = early
        self._retain(early.actor_id, key)
        for group in _groups_of(early):
            self._alike.setdefault(group, {})[key] = None

    def roll_back(self) -> list[Outgoing[T]]:
        """Forgets the uncommitted calls, whose state was discarded. Returns those that have not left, to be
        cancelled."""
        unsent = [call for call in self.withheld if call.task_id in self.uncommitted]
        self.withheld = [call for call in self.withheld if call.task_id not in self.uncommitted]
        for call in self.uncommitted.values():
            self._forget(call)
            if (early := self._log.early.items.get(call.key)) is not None:
                self._offer(call.key, early)
            else:
                self.on_finished(call.actor_id, call.key)
        self.uncommitted = {}
        return unsent

    # --- committing --------------------------------------------------------------------------------------------------

    def has_room(self) -> bool:
        """Whether the next commit could have all unfinished calls."""
        added = sum(call.size_bytes for call in self.uncommitted.values() if call.repeatable and not call.ended)
        freed = sum(call.size_bytes for call in self.ended if call.task_id in self.unfinished)
        return not added or self._bytes - freed + added <= self._bytes_max

    def plan(self) -> Plan[T]:
        """Decides what the next commit has. Calls that are made or end from now on belong to a later one."""
        plan = Plan(finished=self.ended)
        self.ended = []
        for call in plan.finished:
            if call.task_id in self.unfinished:
                self.unfinished.remove(call.task_id)
                self._bytes -= call.size_bytes
        for call in self.uncommitted.values():
            if call.ended:
                plan.finished.append(call)
            elif call.repeatable and self._bytes + call.size_bytes <= self._bytes_max:
                self._count(call)
                plan.recorded.append(call)
            else:
                self.over_limit |= call.repeatable
                plan.unrecorded.append(call)
        self.uncommitted = {}
        return plan

    def stage(
        self, plan: Plan[T], describe: Callable[[T], OutgoingCall], function: Callable[[bytes], bytes | None]
    ) -> Step[T]:
        """Writes the plan to the log, which has the state that goes with it. `function` returns a task's code."""
        log = self._log
        step = Step(finished=plan.finished)
        for call in plan.recorded:
            self._record(call, describe(call.item), function)
        for call in plan.unrecorded:
            call.enter(Phase.UNRECORDED)
        for call in plan.finished:
            if call.phase is Phase.COMMITTED:
                self._erase(call)
            self._forget(call)
        if log.early.items:
            for call in chain(plan.recorded, plan.unrecorded, plan.finished):
                log.early.remove(call.key)
        if self.earlier and not log.begun.items:
            step.unmatched = self.earlier
            self.earlier = {}
            self._alike = {}
            for key in step.unmatched:
                log.early.remove(key)
        step.release = [x for x in self.withheld if x.phase is not Phase.MADE and not x.ended]
        self.withheld = [x for x in self.withheld if x.phase is Phase.MADE]
        return step

    def add_restored(self, call: Outgoing[T]) -> None:
        """Adds a call of an earlier incarnation that is about to be submitted again. `replace_restored` follows."""
        self.calls[call.task_id] = call
        self._count(call)

    def replace_restored(self, calls: list[Outgoing[T]], describe: Callable[[T], OutgoingCall]) -> None:
        """Replaces the log's unfinished calls with their new submissions, which the next commit releases."""
        log = self._log
        for task_id in list(log.outgoing.items):
            log.outgoing.remove(task_id)
        for call in calls:
            self._record(call, describe(call.item), log.functions.items.get)
        self.withheld += calls

    def _count(self, call: Outgoing[T]) -> None:
        self.unfinished.add(call.task_id)
        self._bytes += call.size_bytes

    def _record(self, call: Outgoing[T], record: OutgoingCall, function: Callable[[bytes], bytes | None]) -> None:
        call.enter(Phase.COMMITTED)
        self._log.outgoing.set(call.task_id, record)
        if function_id := call.function_id:
            self._functions[function_id] += 1
            if function_id not in self._log.functions.items and (code := function(function_id)) is not None:
                self._log.functions.set(function_id, code)

    def _erase(self, call: Outgoing[T]) -> None:
        self._log.outgoing.remove(call.task_id)
        if function_id := call.function_id:
            self._functions[function_id] -= 1
            if not self._functions[function_id]:
                del self._functions[function_id]
                self._log.functions.remove(function_id)


def _groups_of(early: EarlyCall) -> list[tuple[bytes | str, ...]]:
    return _groups(early.actor_id, early.method, early.args, early.all_sources)


def _groups(actor_id: bytes, method: str, args: bytes, sources: Sequence[Source]) -> list[tuple[bytes | str, ...]]:
    """The groups of calls that share something with this one, from the narrowest to the widest."""
    traits: list[tuple[bytes | str, ...]] = []
    if any(x.value for x in sources):
        traits.append(("values", *(x.value for x in sources)))
    if sources:
        origins = sorted(x.origin or x.object_id for x in sources)
        traits += [("bytes and origins", args, *origins), ("origins", *origins)]
    return [(actor_id, method, *trait) for trait in (*traits, (args,), ())]
