"""Writes each task's steps, as its owner and worker see them, to the event log (`ftray.init(trace=True)`).

Role: shell. `Tracer` is the `TaskObserver` of a traced process.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ftray.base import system
from ftray.base.ids import return_id, short_object
from ftray.base.wire.messages import IN_STORE, LeaseGranted, TraceEvents, Value
from ftray.base.wire.traces import event_line
from ftray.owner.features import TaskObserver
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord
from ftray.worker.execution.state import Push


class Tracer(TaskObserver):
    """Emits this process's trace events. `write` takes lines, and may be called under any lock. A worker passes
    `task_name`, which names the tasks that it runs."""

    def __init__(
        self, runtime: Runtime, write: Callable[[bytes], object], task_name: Callable[[Push], str] = str
    ) -> None:
        self._runtime = runtime
        self._write = write
        self._task_name = task_name
        self._kind = "driver" if runtime.is_driver else "worker"

    def _emit(self, event: str, **fields: Any) -> None:
        self._write(event_line(event, self._runtime.node_id, self._kind, fields))

    def on_task_submitted(self, task: TaskRecord) -> None:
        self._emit("task_submitted", task=task.function.name, id=short_object(task.task_id), needs=_needs(task))

    def on_call_submitted(self, task: TaskRecord, payload: bytes) -> None:
        name = f"{task.actor.name}.{task.method}"
        self._emit("call_submitted", task=name, id=short_object(task.task_id), needs=_needs(task))

    def on_leases_requested(self, class_name: str, count: int) -> None:
        self._emit("leases_wanted", kind=class_name, count=count)

    def on_lease_granted(self, message: LeaseGranted) -> None:
        self._emit("lease_received", lease=message.lease_id, on_node=message.node_id.hex()[:12], worker=message.pid)

    def on_leases_returned(self, lease_ids: Sequence[int]) -> None:
        self._emit("leases_returned", leases=list(lease_ids))

    def on_task_pushed(self, task: TaskRecord, lease: Lease) -> None:
        self._emit(
            "task_pushed",
            task=task.function.name,
            id=short_object(task.task_id),
            attempt=task.attempt,
            to_node=lease.node_id.hex()[:12],
            to_pid=lease.pid,
        )

    def on_arguments_loaded(self, message: Push) -> None:
        self._emit("arguments_read", task=self._task_name(message), id=short_object(message.task_id))

    def on_task_ran(self, message: Push, started_s: float, failed: bool) -> None:
        name = self._task_name(message)
        seconds = round(system.perf_counter() - started_s, 6)
        self._emit("task_ran", task=name, id=short_object(message.task_id), seconds=seconds, failed=failed)

    def on_object_stored(self, object_id: bytes) -> None:
        self._emit("object_stored", object=short_object(object_id))

    def on_task_finished(self, task: TaskRecord, returns: Sequence[Value]) -> None:
        stored = [
            {"object": short_object(return_id(task.task_id, index)), "on_node": value.node_id.hex()[:12]}
            for index, value in enumerate(returns)
            if value.kind == IN_STORE
        ]
        name = task.function.name if task.actor is None else f"{task.actor.name}.{task.method}"
        self._emit("task_done", task=name, id=short_object(task.task_id), stored=stored)

    def on_object_freed(self, object_id: bytes) -> None:
        self._emit("object_released", object=short_object(object_id))


def _needs(task: TaskRecord) -> list[str]:
    return [short_object(object_id) for _, object_id in task.deps]


def trace_worker(runtime: Runtime, raylet: RayletClient, task_name: Callable[[Push], str]) -> None:
    """Starts tracing in a worker that joins a traced job. Events go to its node."""

    def write(line: bytes) -> None:
        with runtime.lock:
            raylet.send(TraceEvents(line))
            runtime.reactor.flush_dirty()

    runtime.features.attach(Tracer(runtime, write, task_name))
