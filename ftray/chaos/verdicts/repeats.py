"""Compares the attempts of each task, and each replayed call of a durable actor with its original.

Role: pure. `RepeatComparer` turns the digests of `evidence/repeats.py` into facts, and the functions say what those
facts mean for the verdict.

Rules
- Attempts that differ are named, and fail nothing: the first value may never have been used.
- A replay that reaches another state fails its run, because it changes what answered calls have done.
- A replay is blamed only for an attribute that was equal before the call. Saving and loading may change one too, as a
  `__setstate__` does on purpose.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator

import msgspec

from ftray.chaos.verdicts.diagnosis import Finding, listed, remedy_for_differences
from ftray.chaos.verdicts.facts import Fact, Facts

KEPT_MAX = 100_000
"""The number of recent values and calls that a repetition can be compared with."""
NAMES_MAX = 5
COMPARISONS = ("compared", "differs", "replayed", "uncompared", "diverged")
"""The kinds of facts that describe one run, and not the program."""

Digests = dict[str, bytes | None]
"""The digest of each attribute of a state; None if it was not read."""


class Returned(msgspec.Struct, frozen=True, tag=True):
    """A value that an attempt of a task has returned or yielded."""

    function: str
    task_id: bytes
    index: int
    digest: bytes | None


class StateChange(msgspec.Struct, frozen=True, tag=True):
    """An actor's state before and after a call, or the replay of one."""

    actor: str
    task_id: bytes
    method: str
    before: Digests
    after: Digests
    replayed: bool


Repeatable = Returned | StateChange


class RepeatComparer:
    """Takes the digests of all processes, in the order in which they were made."""

    def __init__(self) -> None:
        self._earlier: OrderedDict[tuple[bytes, int], Repeatable] = OrderedDict()
        self._facts: dict[Fact, None] = {}

    def add(self, record: Repeatable) -> None:
        key = record.task_id, record.index if isinstance(record, Returned) else 0
        earlier = self._earlier.get(key)
        if isinstance(record, Returned):
            self._facts.update(dict.fromkeys(_compare_attempts(earlier, record)))
        elif record.replayed:
            self._facts.update(dict.fromkeys(_compare_replay(earlier, record)))
            return
        else:
            self._facts[Fact("logs", record.actor)] = None
        self._earlier[key] = record  # A call that was not committed runs again, and only its last run is logged.
        if len(self._earlier) > KEPT_MAX:
            self._earlier.popitem(last=False)

    def take_facts(self) -> list[Fact]:
        """Returns what the digests have shown since the last call."""
        facts, self._facts = self._facts, {}
        return list(facts)


def _compare_attempts(earlier: Repeatable | None, later: Returned) -> Iterator[Fact]:
    yield Fact("returns", later.function)
    if isinstance(earlier, Returned) and earlier.digest is not None and later.digest is not None:
        yield Fact("compared" if earlier.digest == later.digest else "differs", later.function)


def _compare_replay(call: Repeatable | None, replay: StateChange) -> Iterator[Fact]:
    if not isinstance(call, StateChange):
        return
    yield Fact("replayed", call.actor)
    for name in sorted({*call.after, *replay.after}):
        before = {each.before.get(name, b"") for each in (call, replay)}
        after = {each.after.get(name, b"") for each in (call, replay)}
        if None in before | after or (len(before) > 1 and len(after) > 1):
            yield Fact("uncompared", call.actor, name)
        elif len(after) > 1:
            yield Fact("diverged", f"{call.actor}.{call.method}", name)


def divergence(facts: Iterable[Fact]) -> Finding | None:
    """Describes the first replay of a run that has reached another state than its call."""
    diverged = [fact for fact in facts if fact.kind == "diverged"]
    if not diverged:
        return None
    method = diverged[0].callee
    attributes = listed([fact.what for fact in diverged if fact.callee == method], NAMES_MAX)
    return Finding("state", f"the replay of {method} left another value in {attributes} than the call itself")


def remarks(program: Facts, trials: Facts) -> Iterator[str]:
    """Sentences for a verdict that has not failed. `trials` has the comparisons of the runs under faults."""
    if names := [name for name in trials.callees("differs") if not program.of("sampler", name)]:
        found = f"Attempts of {listed(names, NAMES_MAX)} returned different values, which changed no compared result"
        if unstored := [name for name in names if not program.of("checkpointed", name)]:
            result = "result" if unstored == names else f"result of {listed(unstored, NAMES_MAX)}"
            yield f"{found}. If a lost {result} must come back the same, {remedy_for_differences(unstored, program)}"
        else:
            yield f"{found}. Checkpoints keep the values that were delivered"
    if names := [name for name in trials.callees("replayed") if not trials.of("uncompared", name)]:
        yield f"Replays restored the state of {listed(names, NAMES_MAX)}"


def gaps(program: Facts, trials: Facts) -> Iterator[str]:
    """What no run has compared, each to follow "not checked:"."""
    settled = {*trials.callees("compared"), *trials.callees("differs"), *program.callees("sampler")}
    if names := sorted(set(program.callees("returns")) - settled):
        yield f"whether attempts of {listed(names, NAMES_MAX)} return the same values, because no two were compared"
    if names := sorted(set(program.callees("logs")) - set(trials.callees("replayed"))):
        yield f"the replayed state of {listed(names, NAMES_MAX)} (checkpoint_every), because no fault caused a replay"
    for name in trials.callees("uncompared"):
        yield (
            f"{listed(trials.of('uncompared', name), NAMES_MAX)} in some replays of {name}, because the value is too "
            "large to compare, or changes when it is saved and loaded"
        )
