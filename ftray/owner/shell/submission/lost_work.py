"""Finds the tasks and actor calls whose work is lost when a program ends.

Role: shell, under the runtime's lock, in a process that owns them: a driver, a client's proxy or a worker.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.messages import TasksLeft
from ftray.owner.tasks.actor_calls import REFUSING
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import SENT
from ftray.owner.tasks.streams import StreamRecord


def tasks_left(
    tasks: Iterable[TaskRecord],
    streams: Mapping[bytes, StreamRecord],
    running: Container[bytes] = (),
    is_detached: bool = False,
) -> list[TasksLeft]:
    """Counts tasks by name. A parent that is `running` stands for its children."""
    counts = Counter(
        (name_of(task), _origin(task), is_detached or _outlives_caller(task))
        for task in _still_wanted(tasks, streams)
        if not _is_internal(task) and not task.is_read_ahead and task.parent_id not in running
    )
    return [TasksLeft(*kind, count) for kind, count in counts.items()]


def name_of(task: TaskRecord) -> str:
    return task.function.name if task.actor is None else f"{task.actor.name}.{task.method}"


def _origin(task: TaskRecord) -> str:
    return task.function.own_name if task.actor is None else task.actor.name


def _still_wanted(tasks: Iterable[TaskRecord], streams: Mapping[bytes, StreamRecord]) -> Iterable[TaskRecord]:
    """Leaves out what the program has cancelled, killed or stopped reading, and the later tasks that wait for that."""
    given_up: set[bytes] = set()
    for task in tasks:
        is_killed = task.actor is not None and task.actor.state in REFUSING
        lacks_input = any(object_id[:TASK_ID_BYTES] in given_up for _, object_id in task.deps)
        stream = streams.get(task.task_id)
        is_partly_read = stream is not None and not stream.offset and stream.state.read > 0
        if task.cancelled or task.saved_retries is not None or is_killed or lacks_input or is_partly_read:
            given_up.add(task.task_id)
        else:
            yield task


def _is_internal(task: TaskRecord) -> bool:
    return bool(task.rerun) or task.is_error_handled or task.method in ("__ftray_ready__", "__ftray_terminate__")


def _outlives_caller(task: TaskRecord) -> bool:
    return task.state is SENT and task.actor is not None and task.actor.is_detached
