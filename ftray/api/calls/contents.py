"""Notices changes inside the values that a `Watch` cannot follow item by item: large containers and arrays, and the
objects of libraries, such as data frames and models.

Role: shell, on the user's thread. It compares the digests of their pickles.

Rules
- Comparisons that find no change have a budget of time. Each line of the program has its own, and a second one for its
  calls that follow a `get` or `wait`. So only a loop that has long left a value alone can miss a change.
- A change that is missed is found by the next comparison.

Rejected: comparing at every call (many tasks that share one large table would each pay for its size).
"""

from __future__ import annotations

import logging
from math import inf
from pickle import PickleBuffer
from typing import Any, NamedTuple

from xxhash import xxh3_128

from ftray.base import system
from ftray.base.serialization.digest_pickler import facts_of
from ftray.base.serialization.pickler import ValuePickler, context
from ftray.base.wire.user_signals import raised_by_handler
from ftray.features.core import process
from ftray.owner.shell.objects.call_sites import call_site
from ftray.owner.shell.objects.refs import ObjectRef

log = logging.getLogger("ftray.worker")

BUDGET_S = 0.1
TIME_SHARE = 0.05
"""A budget refills at this rate."""
CHANGES_MAX = 100
"""A large value is followed through this many changes of length, or changes in a row. Sending it again with each call
would take quadratic time."""
LARGE_BYTES = 64 << 10
_CONSTANT_PACKAGES = frozenset(("ftray", "logging", "re", "typing", "zoneinfo"))


class Digest(NamedTuple):
    hash: bytes
    size_bytes: int


class Pace:
    """When the contents of one variable are compared. It outlasts the variable's values."""

    def __init__(self) -> None:
        self.due_s: dict[tuple[str, bool], float] = {}
        """By line, and by whether the call follows a wait: the time until which the budget is spent."""
        self.waits = 0
        self.changes_in_a_row = 0


class Contents:
    """Such values inside one variable. It takes over what the `earlier` one for that variable knows."""

    def __init__(self, name: str, earlier: Contents | None) -> None:
        self._name = name
        self.pace: Pace = earlier.pace if earlier else Pace()
        self.values: dict[int, tuple[Any, Digest]] = {}
        self.changed: set[int] = set()
        """The ids of the values in which a comparison has found a change."""

    def add(self, value: Any, earlier: Contents | None) -> bool:
        """Returns False if the value cannot be compared."""
        known = earlier and id(value) not in earlier.changed and earlier.values.get(id(value))
        if id(value) not in self.values and (digest := known[1] if known else _digest_of(value)):
            self.values[id(value)] = value, digest
        return id(value) in self.values

    def forget(self, ids: list[int]) -> None:
        """Leaves out values whose change is known."""
        for key in ids:
            self.values.pop(key, None)

    def is_same(self) -> bool:
        """A hot path."""
        pace = self.pace
        if self.changed or pace.changes_in_a_row >= CHANGES_MAX:
            return not self.changed
        waits = process.core.runtime.waits if process.core else 0
        kind = call_site(), waits != pace.waits
        pace.waits = waits
        began_s = system.monotonic()
        due_s = max(pace.due_s.get(kind, -inf), began_s - BUDGET_S / TIME_SHARE)
        if began_s >= due_s:
            self.changed = {key for key, (value, digest) in self.values.items() if _differs(value, digest)}
            pace.due_s[kind] = -inf if self.changed else due_s + (system.monotonic() - began_s) / TIME_SHARE
        is_costly = self.changed and sum(self.values[key][1].size_bytes for key in self.changed) > LARGE_BYTES
        pace.changes_in_a_row = pace.changes_in_a_row + 1 if is_costly else 0
        if pace.changes_in_a_row == CHANGES_MAX:
            warn_of_changes(self._name, f"which has changed before each of {CHANGES_MAX} calls")
        return not self.changed


def warn_of_changes(name: str, history: str) -> None:
    log.warning(
        "remote code uses %s, a large value %s. Later calls do not see further changes inside it, which would send it "
        "again each time: pass what a call needs as an argument",
        name,
        history,
    )


def may_change(kind: Any) -> bool:
    """False for the types of values, and for those of functions that are written in C."""
    package, is_immutable = facts_of(kind)
    if issubclass(kind, tuple):
        return True
    is_named = any("__name__" in vars(base) for base in kind.__mro__)
    return not (is_immutable or is_named or package in _CONSTANT_PACKAGES or kind in (bytes, frozenset, range, object))


def _differs(value: Any, digest: Digest) -> bool:
    """A value that can no longer be pickled, or whose pickles vary by themselves, counts as unchanged."""
    present = _digest_of(value)
    return present not in (None, digest) and present == _digest_of(value)


def _digest_of(value: Any) -> Digest | None:
    sink = _Sink()
    context.is_for_digest = True
    try:
        _Pickler(sink, sink.add_buffer).dump(value)
    except Exception as error:
        if raised_by_handler(error):
            raise
        return None
    finally:
        context.is_for_digest = False
    return Digest(sink.hash.digest(), sink.size_bytes)


class _Sink:
    def __init__(self) -> None:
        self.hash = xxh3_128()
        self.size_bytes = 0

    def write(self, data: bytes | memoryview) -> None:
        self.hash.update(data)
        self.size_bytes += len(data)

    def add_buffer(self, buffer: PickleBuffer) -> None:
        self.write(buffer.raw())


class _Pickler(ValuePickler):
    def reducer_override(self, obj: Any) -> Any:
        return (bytes, (obj.binary(),)) if type(obj) is ObjectRef else super().reducer_override(obj)
