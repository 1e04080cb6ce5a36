"""Notices changes inside the values that a `Watch` cannot follow item by item: large containers and arrays, and the
objects of libraries, such as data frames and models.

Role: shell, on the user's thread. It compares the digests of their pickles.

Rules
- Comparisons that find no change have a budget of time. Each line of the program has its own, and a second one for its
  calls that follow a `get` or `wait`. So only a loop that has long left a value alone can miss a change.
- While that budget is spent, a call compares only samples of the buffers, from a further budget.
- A change that is missed is found by the next comparison.

Rejected: comparing at every call (many tasks that share one large table would each pay for its size).
"""

from __future__ import annotations

import logging
import sys
from math import inf
from pickle import PickleBuffer
from typing import Any, NamedTuple

from xxhash import xxh3_128

from ftray.base import system
from ftray.base.serialization.digest_pickler import facts_of
from ftray.base.serialization.pickler import ValuePickler, context
from ftray.base.wire.user_signals import raised_by_handler
from ftray.features.current_core import process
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
SAMPLE_BYTES = 1024
_CONSTANT_PACKAGES = frozenset(("ftray", "logging", "re", "typing", "zoneinfo"))


class Digest(NamedTuple):
    hash_of_buffers: bytes
    hash_of_samples: bytes
    """This hash covers the pickle itself, and samples of the buffers."""
    size_bytes: int


class Pace:
    """When the contents of one variable are compared. It outlasts the variable's values."""

    def __init__(self) -> None:
        self.due_s: dict[tuple[str, bool, bool], float] = {}
        """Until when each budget is spent: by line, whether the call follows a wait, and whether it takes samples."""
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
        line = call_site()
        began_s = system.monotonic()
        for samples in (False, True):
            kind = line, waits != pace.waits, samples
            if began_s >= (due_s := pace.due_s.get(kind, -inf)):
                self.changed = {key for key, (value, digest) in self.values.items() if _differs(value, digest, samples)}
                due_s = max(due_s, began_s - BUDGET_S / TIME_SHARE) + (system.monotonic() - began_s) / TIME_SHARE
                pace.due_s[kind] = -inf if self.changed else due_s
                break
        pace.waits = waits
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


def _differs(value: Any, digest: Digest, only_samples: bool) -> bool:
    """A value that can no longer be pickled, or whose pickles vary by themselves, counts as unchanged."""
    present = _digest_of(value, only_samples)
    if present is None or (present.hash_of_samples == digest.hash_of_samples if only_samples else present == digest):
        return False
    return present == _digest_of(value, only_samples)


def _digest_of(value: Any, only_samples: bool = False) -> Digest | None:
    sink = _Sink(only_samples)
    context.is_for_digest = True
    try:
        pickler = _Pickler(sink, sink.add_buffer)
        pickler.sink = sink
        pickler.dump(value)
    except Exception as error:
        if raised_by_handler(error):
            raise
        return None
    finally:
        context.is_for_digest = False
    return Digest(sink.buffers.digest(), sink.stream.digest(), sink.size_bytes)


class _Sink:
    def __init__(self, only_samples: bool) -> None:
        self._only_samples = only_samples
        self.stream = xxh3_128()
        self.buffers = xxh3_128()
        self.size_bytes = 0

    def write(self, data: bytes | memoryview) -> None:
        self.stream.update(data)
        self.size_bytes += len(data)

    def add_buffer(self, buffer: PickleBuffer) -> None:
        data = buffer.raw()
        self.stream.update(data[:: len(data) // SAMPLE_BYTES | 1].tobytes())  # An odd step meets each byte of an item.
        self.size_bytes += len(data)
        if not self._only_samples:
            self.buffers.update(data)

    def add_scattered(self, array: Any) -> None:
        """Takes an array that is not contiguous, which `pickle` would copy."""
        self.stream.update(array.flat[:: array.size // SAMPLE_BYTES | 1].tobytes())
        self.size_bytes += array.nbytes
        if not self._only_samples:
            self.buffers.update(array.tobytes())


class _Pickler(ValuePickler):
    sink: _Sink

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is getattr(sys.modules.get("numpy"), "ndarray", None) and not (
            obj.flags.forc or obj.dtype.hasobject
        ):
            self.sink.add_scattered(obj)
            return tuple, ((obj.shape, obj.dtype),)
        return (bytes, (obj.binary(),)) if type(obj) is ObjectRef else super().reducer_override(obj)
