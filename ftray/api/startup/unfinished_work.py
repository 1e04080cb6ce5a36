"""Tells a program that ends which of its tasks and actor calls have not finished.

Role: shell, in the process that owns them: a driver, or a client's proxy, whose log records reach the client.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable

from ftray.ids import TASK_ID_BYTES
from ftray.tasks.actor_calls import REFUSING
from ftray.tasks.records import TaskRecord
from ftray.tasks.states import SENT
from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

NAMES_MAX = 3


def describe(tasks: Collection[TaskRecord]) -> str:
    counts = Counter(x.function.name if x.actor is None else f"{x.actor.name}.{x.method}" for x in tasks)
    names = [name for name, _ in counts.most_common(NAMES_MAX)] + ["..."] * (len(counts) > NAMES_MAX)
    return f"{len(tasks):,} unfinished task{'s' if len(tasks) > 1 else ''} ({', '.join(names)})"


def warn_of_unfinished(core: Core, internal_names: Collection[str], cluster_ends: bool) -> None:
    """Logs one line, unless all has finished. Not under the lock."""
    with core.runtime.lock:
        tasks = [
            task
            for task in _still_wanted(core.submitter.table.by_id.values())
            if not _is_internal(task, internal_names) and (cluster_ends or not _outlives_caller(task))
        ]
    if tasks:
        log.warning(
            "the program ends with %s, whose work is lost: first wait for them with ftray.get or ftray.wait, or "
            "cancel them with ftray.cancel_all()",
            describe(tasks),
        )


def _still_wanted(tasks: Iterable[TaskRecord]) -> Iterable[TaskRecord]:
    """Leaves out what the program has cancelled, killed or stopped reading, and the later tasks that wait for that."""
    given_up: set[bytes] = set()
    for task in tasks:
        is_killed = task.actor is not None and task.actor.state in REFUSING
        lacks_input = any(object_id[:TASK_ID_BYTES] in given_up for _, object_id in task.deps)
        if task.cancelled or task.saved_retries is not None or is_killed or lacks_input:
            given_up.add(task.task_id)
        else:
            yield task


def _is_internal(task: TaskRecord, names: Collection[str]) -> bool:
    if task.rerun or task.is_error_handled or task.method in ("__ftray_ready__", "__ftray_terminate__"):
        return True
    return (task.function.own_name if task.actor is None else task.actor.name) in names


def _outlives_caller(task: TaskRecord) -> bool:
    return task.state is SENT and task.actor is not None and task.actor.is_detached
