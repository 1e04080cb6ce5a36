"""The unfinished tasks and actor calls of one owner, and the only code that changes their states.

Role: pure. A task is in the table from its submission to its end, so finding one takes one lookup. Concurrent attempts
share their task's id, and are not in it. A change that `TRANSITIONS` does not list is a bug in ftray.

Rejected: deriving a task's state from the container that holds it (each lookup searched ten, and a task that waited in
a callback was in none, so it could not be listed or cancelled).
"""

from __future__ import annotations

from msgspec.structs import replace

from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import ENDED, NEW, SENT, TRANSIENT, TRANSITIONS, WAITING, TaskState
from ftray.owner.tasks.streams import StreamRecord, item_index


class IllegalMoveError(AssertionError):
    def __init__(self, task: TaskRecord, state: TaskState) -> None:
        super().__init__(
            f"task {task.task_id.hex()} ({task.function.name}) cannot go from {task.state.name} to {state.name}. "
            "This is a bug in ftray; please report it"
        )


def _kind(before: TaskState, after: TaskState) -> str:
    if WAITING in (before, after) or (before, after) == (NEW, ENDED):
        return _RARE
    return _ENTERS if before is NEW else _LEAVES if after is ENDED else _STAYS


_STAYS = "stays"
_ENTERS = "enters"
_LEAVES = "leaves"
_RARE = "rare"
_KINDS = {before: {after: _kind(before, after) for after in row} for before, row in TRANSITIONS.items()}
"""What each legal move means for the table. Each task makes several, so they are worked out once."""


class TaskTable:
    __slots__ = ("by_id", "partial", "streams", "waiting")

    def __init__(self) -> None:
        self.by_id: dict[bytes, TaskRecord] = {}
        """The unfinished tasks, in the order of their submission."""
        self.waiting = 0
        """How many tasks and attempts are WAITING."""
        self.streams: dict[bytes, StreamRecord] = {}
        """The streaming tasks, until they have ended and their generators are gone."""
        self.partial: dict[bytes, tuple[int, int]] = {}
        """Running tasks that have delivered some of their returns -> the latest attempt, and its latest return."""

    def move(self, task: TaskRecord, state: TaskState) -> None:
        kind = _KINDS[task.state].get(state)
        if kind is _STAYS:
            pass
        elif kind is _ENTERS:
            if task.original is None:
                self.by_id[task.task_id] = task
        elif kind is _LEAVES:
            if self.by_id.get(task.task_id) is task:  # else it is an attempt
                del self.by_id[task.task_id]
        elif kind is _RARE:
            self._count(task, state)
        else:
            raise IllegalMoveError(task, state)
        task.state = state

    def _count(self, task: TaskRecord, state: TaskState) -> None:
        self.waiting += (state is WAITING) - (task.state is WAITING)
        if task.original is None and task.state is NEW and state is not ENDED:
            self.by_id[task.task_id] = task
        elif state is ENDED and self.by_id.get(task.task_id) is task:
            del self.by_id[task.task_id]

    def park(self, task: TaskRecord, state: TaskState, reason: str) -> None:
        """Makes a task DEFERRED, THROTTLED, PAUSED or RETURNED. `reason` says what the task waits for."""
        if task.state is not state:
            self.move(task, state)
        task.reason = reason

    def abandon(self, task: TaskRecord) -> None:
        """Ends a task whose record lives on, as an attempt whose results do not count."""
        del self.by_id[task.task_id]
        task.original = replace(task, state=ENDED)

    def find(self, task_id: bytes) -> TaskRecord | None:
        """An unfinished task. Not one whose next state a caller up the stack is deciding, nor a cancelled one that no
        worker has."""
        task = self.by_id.get(task_id)
        if task is None or task.state in TRANSIENT or (task.cancelled and task.state is not SENT):
            return None
        return task

    def unfinished(self, task_id: bytes) -> TaskRecord | None:
        """Like `find`, but also any task whose stream has not ended."""
        stream = self.streams.get(task_id)
        return self.find(task_id) or (stream.task if stream is not None else None)

    def has_delivered(self, task_id: bytes) -> bool:
        """Whether an unfinished task with a fixed number of returns has yielded some of them."""
        return task_id in self.partial

    def yields(self, task: TaskRecord) -> bool:
        """Whether the task delivers its results one by one."""
        return task.num_returns < 0 or task.task_id in self.partial

    def will_yield(self, task: TaskRecord, object_id: bytes) -> bool:
        """Whether the current attempt of a generator has yet to reach an item that an earlier attempt yielded."""
        index = item_index(object_id, task.num_returns)
        if task.num_returns >= 0:
            attempt, newest = self.partial.get(task.task_id, (-1, -1))
            return attempt >= 0 and (attempt < task.attempt or newest < index)
        stream = self.streams.get(task.task_id)
        if stream is None or stream.task is None:
            return False
        return index > (stream.newest if stream.state.attempt == task.attempt else -1)
