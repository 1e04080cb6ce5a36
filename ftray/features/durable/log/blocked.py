"""Calls of a durable actor that wait for its state to change, as a queue's `get` does.

Role: pure. A method that cannot proceed returns `Block` *without having changed anything*. Its call is run again after
other calls, the oldest call of each method first. So the state is consistent between any two calls, and a blocked call
is in no commit: after a restart its caller sends it again.
"""

from __future__ import annotations

import heapq
from typing import NamedTuple


class Block(NamedTuple):
    """A method's result: not yet. After `timeout_s` the call returns None."""

    timeout_s: float | None


class Expire(NamedTuple):
    """A method's result: the blocked call with this id returns None now. So does this call."""

    task_id: bytes


class BlockedCalls[C]:
    def __init__(self) -> None:
        self.methods: dict[bytes, str] = {}
        """The method of each blocked call, by task id."""
        self._lines: dict[str, dict[bytes, tuple[C, float | None]]] = {}
        self._deadlines: list[tuple[float, bytes]] = []
        """A heap, which may have calls that have left."""

    def add(self, task_id: bytes, method: str, call: C, deadline_s: float | None) -> None:
        """Adds a call behind the others of its method. A call that is blocked already keeps its place and its
        deadline."""
        if task_id in self.methods:
            return
        self.methods[task_id] = method
        self._lines.setdefault(method, {})[task_id] = call, deadline_s
        if len(self._deadlines) > 2 * len(self.methods) + 64:
            self._deadlines = sorted(entry for entry in self._deadlines if self._is_current(*entry))
        if deadline_s is not None:
            heapq.heappush(self._deadlines, (deadline_s, task_id))

    def get(self, task_id: bytes) -> C | None:
        method = self.methods.get(task_id)
        return None if method is None else self._lines[method][task_id][0]

    def remove(self, task_id: bytes) -> C | None:
        method = self.methods.pop(task_id, None)
        return None if method is None else self._lines[method].pop(task_id)[0]

    def oldest(self) -> list[C]:
        """The oldest call of each method."""
        return [next(iter(line.values()))[0] for line in self._lines.values() if line]

    def all(self) -> list[C]:
        return [call for line in self._lines.values() for call, _ in line.values()]

    def next_deadline(self) -> tuple[float, bytes] | None:
        """The earliest deadline and its call's id."""
        while self._deadlines and not self._is_current(*self._deadlines[0]):
            heapq.heappop(self._deadlines)
        return self._deadlines[0] if self._deadlines else None

    def _is_current(self, deadline_s: float, task_id: bytes) -> bool:
        method = self.methods.get(task_id)
        return method is not None and self._lines[method][task_id][1] == deadline_s
