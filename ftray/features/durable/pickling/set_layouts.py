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
import sys
from collections.abc import Iterator
from functools import lru_cache
from itertools import compress
from typing import Any

Layout = tuple[set[Any], list[Any], bytes, bytes, int]
"""A set, its members in order, two flags for each slot (it is in use; its member was removed), and its pop position."""

DENSE_OBJECTS_MIN = 1_000
DENSE_BYTES_PER_OBJECT = 64
"""A memo is dense if it has this many objects, and one for each so many bytes of the pickle."""

_WORD_BYTES = ctypes.sizeof(ctypes.c_ssize_t)
_SLOT_BYTES = 2 * _WORD_BYTES
_HEAP_BYTE = _WORD_BYTES - 3
_STATIC_BYTE = 2
"""The bytes of an address that are seldom zero: for an object on the heap, and for one in the executable."""
_IS_NOT_ZERO = bytes(byte != 0 for byte in range(256))
_IS_ALL_ONES = bytes(byte == 255 for byte in range(256))
_SLOTS_MIN = 8
_HASH_BYTE = _WORD_BYTES if sys.byteorder == "little" else _SLOT_BYTES - 1
"""The lowest byte of a slot's hash."""
_HOME = bytes(byte % _SLOTS_MIN for byte in range(256))
"""By that byte: the slot of a small table that a member takes if it is free."""
_BATCH_MIN = 16
"""Fewer sets are quicker to save than to sort out."""
_FILLER = 0x1B5E_93A7 << 32
"""The number `_FILLER + n` takes slot n of any table. No member is likely to equal one."""


class _SetObject(ctypes.Structure):
    """The start of CPython's `PySetObject`. A slot has a member's address and its hash, which is -1 once removed.
    A table of `_SLOTS_MIN` slots follows it."""

    _fields_ = (
        ("head", ctypes.c_char * object.__basicsize__),
        ("fill", ctypes.c_ssize_t),
        ("used", ctypes.c_ssize_t),
        ("mask", ctypes.c_ssize_t),
        ("table", ctypes.POINTER(ctypes.c_char)),
        ("hash", ctypes.c_ssize_t),
        ("finger", ctypes.c_ssize_t),
    )


_SET_BYTES = ctypes.sizeof(_SetObject) + _SLOTS_MIN * _SLOT_BYTES
_memory_at = (ctypes.c_char * _SET_BYTES).from_address


@lru_cache(maxsize=1)
def _is_known_interpreter() -> bool:
    probe = set(range(3, 6))
    probe.pop()
    found = _SetObject.from_address(id(probe))
    if (found.fill, found.used, found.mask, found.hash, found.finger) != (3, 2, _SLOTS_MIN - 1, -1, 4):
        return False
    return ctypes.addressof(found.table.contents) == id(probe) + ctypes.sizeof(_SetObject)


class SetFinder:
    """Finds the sets that a pickler has written. The pickler calls no reducer for a set, but memoizes each.

    A copy of the memo costs three times as much as pickling its objects. So once a state with sets has a dense memo,
    `persistent_id` lists the objects instead. That is far cheaper for each, but is also called for every number."""

    def __init__(self) -> None:
        self.listed: list[Any] = []
        """The objects of the present pickle, if they are listed. The pickler's user empties it."""

    def layouts_in(self, pickler: pickle.Pickler, size_bytes: int) -> list[Layout]:
        was_collecting = gc.isenabled()
        gc.disable()  # The copy of the memo has a new tuple for each object of the state.
        try:
            return _layouts_of(self._sets_in(pickler, size_bytes))
        finally:
            if was_collecting:
                gc.enable()

    def _sets_in(self, pickler: Any, size_bytes: int) -> list[set[Any]]:
        if self.listed:
            return list({id(value): value for value in self.listed if type(value) is set}.values())
        memo = pickler.memo.copy()
        if len(memo) > max(DENSE_OBJECTS_MIN, size_bytes // DENSE_BYTES_PER_OBJECT):
            pickler.persistent_id = self.listed.append  # It returns None, so the pickle stays the same.
        return [value for _, value in memo.values() if type(value) is set]


def _layouts_of(sets: list[set[Any]]) -> list[Layout]:
    """Returns the layouts of the sets that a plain load might arrange otherwise."""
    if not _is_known_interpreter():
        return []
    layouts = []
    for each in sets if len(sets) < _BATCH_MIN else _without_plain(sets):
        header = _SetObject.from_address(id(each))
        fill = header.fill
        removed_count = fill - len(each)
        if fill <= 1 and not removed_count and header.mask < _SLOTS_MIN and not header.finger:
            continue
        # The expression has no call, so no other thread can resize the table while it is evaluated.
        table = header.table[: (header.mask + 1) * _SLOT_BYTES]
        removed = _removed_slots(table, removed_count) if removed_count else b""
        layouts.append((each, list(each), _used_slots(table, fill), removed, header.finger))
    return layouts


def _without_plain(sets: list[set[Any]]) -> Iterator[set[Any]]:
    """Drops the small sets whose history has left no trace. It runs no bytecode for most of them."""
    memory = b"".join(map(_memory_at, map(id, sets)))
    words = memoryview(memory).cast("l")
    fields = _SetObject.fill, _SetObject.used, _SetObject.mask, _SetObject.finger
    headers = [words[field.offset // _WORD_BYTES :: _SET_BYTES // _WORD_BYTES] for field in fields]
    slots = range(ctypes.sizeof(_SetObject), _SET_BYTES, _SLOT_BYTES)
    homes = [memory[slot + _HASH_BYTE :: _SET_BYTES].translate(_HOME) for slot in slots]
    return compress(sets, map(_has_history, *headers, *homes))


@lru_cache(maxsize=4096)
def _has_history(fill: int, used: int, mask: int, finger: int, *homes: int) -> bool:
    """False for a small table without removals or collisions, which any order of insertion gives again.

    An empty slot looks like a member whose home is slot 0. One such member is at home, and a second is not."""
    if fill != used or mask >= _SLOTS_MIN or finger:
        return True
    return any(home not in (0, slot) for slot, home in enumerate(homes)) or used - sum(map(bool, homes)) > 1


def _used_slots(table: bytes, count: int) -> bytes:
    """Flags the `count` slots that have an address. One or two of its bytes usually tell, as the count proves."""
    flags = table[_HEAP_BYTE::_SLOT_BYTES].translate(_IS_NOT_ZERO)
    if flags.count(1) == count:
        return flags
    static = table[_STATIC_BYTE::_SLOT_BYTES].translate(_IS_NOT_ZERO)
    flags = (int.from_bytes(flags) | int.from_bytes(static)).to_bytes(len(flags))
    return flags if flags.count(1) == count else bytes(map(bool, memoryview(table).cast("l")[::2]))


def _removed_slots(table: bytes, count: int) -> bytes:
    """Flags the `count` slots whose hash is -1. It compares byte after byte, until only so many are left."""
    flags = -1
    for offset in reversed(range(_WORD_BYTES, _SLOT_BYTES)):
        flags &= int.from_bytes(table[offset::_SLOT_BYTES].translate(_IS_ALL_ONES))
        if flags.bit_count() == count:
            break
    return flags.to_bytes(len(table) // _SLOT_BYTES)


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
