"""Finds a task in a long queue by its id.

Role: pure. Most tasks are never looked up, so queues have no permanent index. The first lookup scans the queue once;
later ones scan only the tasks queued since.

Rules: between two calls of `clear` the queue grows at its right end, and shrinks at its left end or by removing tasks
that are not looked up again. After putting tasks back at the left end, call `clear`. Otherwise a lookup may miss a
task, or find one that has left.

Rejected: a scan per lookup (cancelling a queue of ten thousand would take a minute); an always current index (50 ns and
100 bytes per submitted task).
"""

from __future__ import annotations

from collections import deque

from ftray.ownership.tasks import TaskRecord


class QueueIndex:
    """A lazily built index of one task queue."""

    __slots__ = ("_count", "_known")

    def __init__(self) -> None:
        self._known: dict[bytes | int, tuple[int, TaskRecord]] = {}
        self._count = 0

    def find(self, queue: deque[TaskRecord], task_id: bytes) -> TaskRecord | None:
        """The task with this id, if it is in the queue."""
        if not queue:
            return None
        known = self._known
        if _key(queue[0]) not in known:
            known.clear()
        fresh: list[TaskRecord] = []
        for task in reversed(queue):
            if _key(task) in known:
                break
            fresh.append(task)
        for task in reversed(fresh):
            self._count += 1
            known[_key(task)] = (self._count, task)
        found = known.get(task_id)
        # Tasks that have left are older than the current front.
        if found is None or found[0] < known[_key(queue[0])][0]:
            return None
        return found[1]

    def clear(self) -> None:
        """Drops the index, because the queue changed in another way or lookups have stopped."""
        self._known.clear()


def _key(task: TaskRecord) -> bytes | int:
    """A withdrawn backup may share the queue, and its id, with the task itself."""
    return task.task_id if task.original is None else id(task)
