"""Checks that each task of an owner is where its state says, and nowhere else.

Searches and property tests call it between two steps of the owner. It takes linear time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.dispatch import TaskDispatcher
from ftray.owner.tasks.queue import TaskQueue
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.speculation import Race
from ftray.owner.tasks.states import (
    DEFERRED,
    ENDED,
    PAUSED,
    QUEUED,
    RACING,
    RETURNED,
    SENT,
    THROTTLED,
    WAITING,
    TaskState,
)

_PARKED = (DEFERRED, PAUSED, RETURNED)


def check_tasks(dispatcher: TaskDispatcher, races: Mapping[bytes, Race], actors: Iterable[ActorCalls]) -> None:
    """Raises AssertionError if a task is not where its state says."""
    table = dispatcher.tasks
    placed: set[TaskRecord] = set()
    for task, state, place in _places(dispatcher, races, actors):
        _require(task.state is state, task, f"is in {place}")
        _require(task not in placed, task, "is in two places")
        placed.add(task)
        if task.original is None and not task.cancelled:
            _require(table.by_id.get(task.task_id) is task, task, "is not in the table")
    for task in table.by_id.values():
        if task.state in _PARKED:
            _require(bool(task.reason), task, "has no reason to wait")
        elif task.state is WAITING and task.actor is None:
            _require(task.deps_left > 0, task, "lacks no argument")
        else:
            _require(task in placed, task, "is nowhere")
    for task in (*dispatcher.backpressure.inputs, *dispatcher.backpressure.outputs):
        _require(task.state is not ENDED, task, "still counts for backpressure")
    records = (*table.by_id.values(), *(race.queued for race in races.values() if race.queued is not None))
    waiting = sum(task.state is WAITING for task in records)
    if waiting > table.waiting:  # A withdrawn attempt counts until its arguments are ready.
        raise AssertionError(f"{waiting} tasks wait for arguments, but {table.waiting} are counted")


def _places(
    dispatcher: TaskDispatcher, races: Mapping[bytes, Race], actors: Iterable[ActorCalls]
) -> Iterator[tuple[TaskRecord, TaskState, str]]:
    """Each record that a container holds, the state that this calls for, and the container."""
    for lease in dispatcher.leases.values():
        yield from ((task, SENT, "flight on a lease") for task in lease.inflight.values())
    for cls in dispatcher.by_id.values():
        yield from ((task, QUEUED, "the queue of its class") for task in _tasks_in(cls))
    for waiting in dispatcher.backpressure.lines.values():
        yield from ((task, THROTTLED, "the throttled tasks of its line") for task in _tasks_in(waiting))
    yield from ((race.task, RACING, "a race") for race in races.values())
    for calls in actors:
        yield from ((task, SENT, "flight at its actor") for task in calls.inflight.values())
        queued = [*calls.queue, *(x for lane in calls.lanes.values() for x in lane.queue), *calls.waiting.values()]
        live = [task for task in queued if task.state is not ENDED]
        for task in live:
            when_ready = PAUSED if task.task_id in calls.waiting else QUEUED
            yield task, WAITING if task.deps_left else when_ready, "the queue of its actor"
        if len(queued) - len(live) != calls.taken_out:
            raise AssertionError(f"the calls that were taken out of the queue of {calls.name} are miscounted")


def _tasks_in(queue: TaskQueue) -> list[TaskRecord]:
    tasks = [task for _, task in queue.ranked()]
    if len(tasks) != queue.size or (queue.queue and not queue.has(queue.queue[0])):
        raise AssertionError(f"a queue of {len(tasks)} tasks counts {queue.size}, or begins with a stale entry")
    return tasks


def _require(holds: bool, task: TaskRecord, problem: str) -> None:
    if not holds:
        raise AssertionError(f"the {task.state.name} task {task.task_id.hex()} ({task.function.name}) {problem}")
