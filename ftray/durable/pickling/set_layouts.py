"""Saves where a set has its members, so that the loaded set iterates and pops as the saved one would have.

Role: shell. A set's order depends on its history, which a pickle lacks: the size of its table, the order of colliding
members, the slots of removed ones, and where the last `pop` has stopped. `checkpoint_every` replays calls on the loaded
state, so a replayed `pop` would take another member than its call did.

Rule: a layout is read from CPython's memory, but restored only through the set's methods. So the set keeps its members
even if their hashes, or the interpreter's algorithm, have changed. Only its order is then another.

Rejected: rebuilding the live sets at each checkpoint (their order would change without any fault).
"""

from __future__ import annotations

import ctypes
import gc
import pickle
from collections.abc import Iterable
from itertools import compress
from typing import Any

Layout = tuple[set[Any], list[Any], bytes, bytes, int]
"""A set, its members in order, two flags for each slot (it is in use; its member was removed), and its pop position."""

_WORD_BYTES = ctypes.sizeof(ctypes.c_ssize_t)
_SLOTS_MIN = 8
_FILLER = 0x1B5E_93A7 << 32
"""The number `_FILLER + n` takes slot n of any table. No member is likely to equal one."""


class _SetObject(ctypes.Structure):
    """The start of CPython's `PySetObject`. A slot has a member's address and its hash, which is -1 once removed."""

    _fields_ = (
        ("head", ctypes.c_char * object.__basicsize__),
        ("fill", ctypes.c_ssize_t),
        ("used", ctypes.c_ssize_t),
        ("mask", ctypes.c_ssize_t),
        ("table", ctypes.POINTER(ctypes.c_char)),
        ("hash", ctypes.c_ssize_t),
        ("finger", ctypes.c_ssize_t),
    )


def _is_known_interpreter() -> bool:
    probe = set(range(3, 6))
    probe.pop()
    found = _SetObject.from_address(id(probe))
    return (found.fill, found.used, found.mask, found.hash, found.finger) == (3, 2, _SLOTS_MIN - 1, -1, 4)


def layouts_in(pickler: pickle.Pickler) -> list[Layout]:
    """Returns the layouts of the sets that a pickler has written. It calls no hook for a set, but memoizes each."""
    was_collecting = gc.isenabled()
    gc.disable()  # The copy of the memo has a new tuple for each object of the state.
    try:
        return _layouts_of([value for _, value in pickler.memo.copy().values() if type(value) is set])
    finally:
        if was_collecting:
            gc.enable()


def _layouts_of(sets: Iterable[set[Any]]) -> list[Layout]:
    """Returns the layouts of the sets that a plain load might arrange otherwise."""
    layouts = []
    for each in sets if _is_known_interpreter() else ():
        header = _SetObject.from_address(id(each))
        if header.fill == header.used <= 1 and header.mask < _SLOTS_MIN and not header.finger:
            continue
        # The expression has no call, so no other thread can resize the table while it is evaluated.
        table = header.table[: (header.mask + 1) * 2 * _WORD_BYTES]
        removed = _removed_slots(table) if header.fill > header.used else b""
        layouts.append((each, list(each), _used_slots(table), removed, header.finger))
    return layouts


def _used_slots(table: bytes) -> bytes:
    return bytes(map(bool, memoryview(table).cast("l")[::2]))


def _removed_slots(table: bytes) -> bytes:
    return bytes(map((-1).__eq__, memoryview(table).cast("l")[1::2]))


def restore_layout(loaded: set[Any], members: list[Any], used: bytes, removed: bytes, finger: int) -> None:
    """Rearranges a loaded set, unless its members have changed, as by `__setstate__`."""
    fillers = list(compress(range(_FILLER, _FILLER + len(used)), used))
    of_removed = set(compress(range(_FILLER, _FILLER + len(used)), removed))
    of_members = [filler for filler in fillers if filler not in of_removed]
    if not (len(loaded) == len(members) == len(of_members) and loaded == set(members) and loaded.isdisjoint(fillers)):
        return
    loaded.clear()
    loaded.update(range(finger))
    while loaded:
        loaded.pop()
    loaded.clear()  # The pop position stays.
    if len(used) > _SLOTS_MIN:
        _grow(loaded, len(used), fillers)
    loaded.update(fillers)
    for filler, member in zip(of_members, members):
        loaded.remove(filler)
        loaded.add(member)  # It takes the only vacated slot.
    for filler in sorted(of_removed):
        loaded.remove(filler)


def _grow(empty: set[Any], slots: int, fillers: list[int]) -> None:
    """Gives a set a table of this size, in which only some of the fillers have ever been.

    A crowded set that is updated from a dict first takes a new table, of more than twice their lengths together."""
    staying = dict.fromkeys(fillers[: slots // 8])
    leaving = range(slots // 2 - 1 - len(staying))
    empty.update(staying | dict.fromkeys(leaving))
    for number in leaving:
        empty.remove(number)
    empty.update(staying)
