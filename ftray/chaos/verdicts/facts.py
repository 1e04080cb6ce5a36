"""What the functions and actors of a program were seen to do. Remedies and notes rest on these facts.

Role: pure. `evidence/recorder.py` reports them.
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
]
"""
| kind | the callee | `what` |
| --- | --- | --- |
| file | changes a file | its absolute path |
| external | opens a connection or starts a process | a phrase |
| call, task | calls an actor's method, or submits a task | its name |
| variable | changes a global, a class attribute or a closure | its name |
| state | changes its instance | |
| random | has code that draws random numbers | |
| pickling | decides itself what is saved of its instance | the method |
| durable | is a durable actor | |
| read_only | is a read-only method that has changed the state | an attribute |
| timeout, waited | has had its latest `wait` time out, or end in time | |
| deadline | has had a `get` time out, or is the driver and has slept | |
| checkpoints | is the driver, and started with checkpoints | their directory |
| unforwarded | is the driver, and does not get what workers print | |
| unwatched | was submitted by a process that the harness does not follow | |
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

    def callees(self, kind: Kind) -> list[str]:
        return list(self._by_kind.get(kind, ()))
