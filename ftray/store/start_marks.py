"""Which calls an actor has started, in shared memory that its raylet reads after its death.

Role: pure; it reads and writes the part of a scoreboard (`scoreboard.py`) that only tasks use otherwise.

A call's id is a prefix, which stands for the code that submits it, and a counter. The prefix selects a *mark*, which
the actor raises above the counter before it loads the call's arguments. So a call whose counter is not below its mark
has not started. Prefixes that share a mark, and calls that start out of order, only make more calls look started.

Rejected: writing each reply before the next call starts (a system call for each call).
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import Final

MARKS: Final = 2048
_MARKS_BYTES: Final = 8 * MARKS
split_id: Final = Struct("<H10xI").unpack
"""Gives a call's selector and counter. Its mark has the index `selector % MARKS`."""


def begin_marks(memory: memoryview, worker_id: bytes) -> memoryview:
    """Clears the marks, signs them, and returns them."""
    memory[:_MARKS_BYTES] = bytes(_MARKS_BYTES)
    signature = _signature(worker_id)
    memory[_MARKS_BYTES : _MARKS_BYTES + len(signature)] = signature
    return memory[:_MARKS_BYTES].cast("Q")


def read_marks(memory: memoryview, worker_id: bytes) -> dict[int, int] | None:
    """The raised marks of a process that has ended. None if it has kept none."""
    signature = _signature(worker_id)
    if memory[_MARKS_BYTES : _MARKS_BYTES + len(signature)] != signature:
        return None
    return {index: mark for index, mark in enumerate(memory[:_MARKS_BYTES].cast("Q")) if mark}


def may_have_started(marks: Mapping[int, int], task_id: bytes) -> bool:
    selector, counter = split_id(task_id)
    return bool(counter < marks.get(selector % MARKS, 0))


def _signature(worker_id: bytes) -> bytes:
    return b"start marks of " + worker_id
