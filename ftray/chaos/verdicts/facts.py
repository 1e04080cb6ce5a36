"""What the functions and actors of a program were seen to do. Remedies and notes rest on these facts.

Role: pure. `evidence/recorder.py` and `repeats.py` report them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec

Kind = Literal[
    "file",
    "external",
    "call",
    "task",
    "variable",
    "state",
    "random",
    "pickling",
    "durable",
    "read_only",
    "timeout",
    "waited",
    "deadline",
    "checkpoints",
    "unforwarded",
    "unwatched",
    "keyed",
    "unchanged",
    "detached",
    "session",
    "resumable",
    "checkpointed",
    "copied",
    "sampler",
    "returns",
    "compared",
    "differs",
    "logs",
    "replayed",
    "uncompared",
    "diverged",
]
"""
| kind | the callee | `what` |
| --- | --- | --- |
| file | changes a file | its absolute path |
| external | opens a connection or starts a process | a phrase |
| call, task | calls an actor's method without an idempotency key, or submits a task | its name |
| keyed | calls an actor's method with an idempotency key | its name |
| variable | changes a global, a class attribute or a closure | its name |
| state | changes its instance | the method, if it is known |
| unchanged | has had a call that left its instance as it was | the method |
| random | has code that draws random numbers | |
| pickling | decides itself what is saved of its instance | the method |
| durable, detached | is such an actor | |
| read_only | is a read-only method that has changed the state | an attribute |
| timeout, waited | has had its latest `wait` time out, or end in time | |
| deadline | has had a `get` time out, or is the driver and has slept | |
| checkpoints | is the driver, and started with checkpoints | their directory |
| unforwarded | is the driver, and does not get what workers print | |
| unwatched | was submitted by a process that the harness does not follow | |
| session | is the driver, and has called `init` | the job's id, a space and the namespace |
| resumable | is the driver, and has a checkpoint directory | |
| checkpointed, copied, sampler | has `checkpoint=True`, several `copies`, or `accept_differences=True` | |
| returns | is a task that has returned or yielded a value | |
| compared, differs | has returned the same value in two attempts of a call, or different values | |
| logs, replayed | is an actor with `checkpoint_every`, or has replayed a call | |
| uncompared | has replayed a call whose effect on an attribute could not be compared | the attribute |
| diverged | is a method whose replay has left another state than its call | an attribute |
"""


class Fact(msgspec.Struct, frozen=True):
    """Something that the program was seen to do. `callee` is a function or an actor class, and empty for the driver."""

    kind: Kind
    callee: str = ""
    what: str = ""
    offset: int = 0
    """The earlier size of a file that is appended to."""


def settled(facts: Iterable[Fact]) -> tuple[Fact, ...]:
    """The distinct facts of a run, given in order. A timeout is dropped if a later `wait` ended in time."""
    found: dict[Fact, None] = {}
    for fact in facts:
        if fact.kind == "waited":
            found.pop(Fact("timeout", fact.callee), None)
        else:
            found[fact] = None
    return tuple(found)


class Facts:
    """The facts of all runs so far."""

    def __init__(self, facts: Iterable[Fact] = ()) -> None:
        self._by_kind: dict[Kind, dict[str, dict[str, None]]] = {}
        self.add(facts)

    def add(self, facts: Iterable[Fact]) -> None:
        for fact in facts:
            self._by_kind.setdefault(fact.kind, {}).setdefault(fact.callee, {})[fact.what] = None

    def of(self, kind: Kind, callee: str = "") -> list[str]:
        """The `what` of each matching fact, in the order of first sight. Not empty if there is such a fact."""
        return list(self._by_kind.get(kind, {}).get(callee, ()))

    def unchanging_methods(self, actor: str) -> set[str]:
        """The methods that appear only to read. They are known only for an actor whose changes can be seen."""
        changing = set(self.of("state", actor)) - {""}
        has_effects = self.of("file", actor) or self.of("external", actor) or self.of("call", actor)
        return set(self.of("unchanged", actor)) - changing if changing and not has_effects else set()

    def callees(self, kind: Kind) -> list[str]:
        return list(self._by_kind.get(kind, ()))
