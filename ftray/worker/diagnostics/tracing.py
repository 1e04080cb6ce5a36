"""Writes each task's steps, as its owner and worker see them, to the event log (`ftray.init(trace=True)`).

Role: shell. Tracing wraps the components' methods when it starts. So an untraced process pays nothing, and the
components know nothing of it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.ids import return_id, short_object
from ftray.wire.messages import LeaseDemand, ReturnLeases, SealObject, TaskReturns, TraceEvents
from ftray.wire.traces import event_line
from ftray.wire.values import IN_STORE

if TYPE_CHECKING:
    from ftray.worker.core import Core


class Tracer:
    """Emits this process's trace events. `write` takes lines, and may be called under any lock."""

    def __init__(self, core: Core, write: Callable[[bytes], object]) -> None:
        self._core = core
        self._write = write
        self._kind = "driver" if core.runtime.is_driver else "worker"

    def note(self, event: str, **facts: Any) -> None:
        """Records an event."""
        self._write(event_line(event, self._core.runtime.node_id, self._kind, facts))

    def begin(self) -> None:
        """Installs the wrappers."""
        core = self._core
        submitter: Any = core.submitter
        objects: Any = core.objects
        raylet: Any = core.raylet
        submit, push, granted = submitter.submit, submitter.push, submitter.on_lease_granted
        outcomes: Any = core.outcomes
        done, finish, freed, send = outcomes.done, outcomes.finish, objects.freed, raylet.send

        def traced_submit(task: Any, payload: bytes) -> None:
            needs = [short_object(object_id) for _, object_id in task.deps]
            self.note("task_submitted", task=task.function.name, id=short_object(task.task_id), needs=needs)
            submit(task, payload)

        def traced_push() -> None:
            for lease, task in submitter.dispatcher.pushes:
                self.note(
                    "task_pushed", task=task.function.name, id=short_object(task.task_id), attempt=task.attempt,
                    to_node=lease.node_id.hex()[:12], to_pid=lease.pid,
                )  # fmt: skip
            push()

        def traced_grant(message: Any) -> None:
            self.note("lease_received", lease=message.lease_id, on_node=message.node_id.hex()[:12], worker=message.pid)
            granted(message)

        def traced_send(message: Any) -> None:
            if type(message) is LeaseDemand and not message.last:
                name = submitter.dispatcher.by_id[message.class_id].name
                self.note("leases_wanted", kind=name, count=message.want)
            elif type(message) is ReturnLeases:
                self.note("leases_returned", leases=list(message.lease_ids))
            elif type(message) is SealObject:  # the task's waiter may learn of it before the node does
                self.note("object_stored", object=short_object(message.object_id))
            send(message)

        def traced_finish(task: Any, message: TaskReturns, *rest: Any) -> None:
            stored = [
                {"object": short_object(return_id(task.task_id, index)), "on_node": value.node_id.hex()[:12]}
                for index, value in enumerate(message.returns)
                if value.kind == IN_STORE
            ]
            self.note("task_done", task=_name(task), id=short_object(task.task_id), stored=stored)
            finish(task, message, *rest)

        def traced_done(task: Any, payload: Any) -> None:
            self.note("task_done", task=_name(task), id=short_object(task.task_id), stored=[])
            done(task, payload)

        def traced_free(object_id: bytes, entry: Any) -> None:
            self.note("object_released", object=short_object(object_id))
            freed(object_id, entry)

        submitter.submit, submitter.push, submitter.on_lease_granted = traced_submit, traced_push, traced_grant
        outcomes.done, outcomes.finish = traced_done, traced_finish
        objects.freed, raylet.send = traced_free, traced_send
        self._begin_actors(core.actors)
        if core.executor is not None:
            self._begin_worker(core.executor)

    def _begin_actors(self, actors: Any) -> None:
        submit = actors.submit

        def traced_submit(calls: Any, task: Any, payload: bytes) -> None:
            needs = [short_object(object_id) for _, object_id in task.deps]
            name = f"{calls.name}.{task.method}"
            self.note("call_submitted", task=name, id=short_object(task.task_id), needs=needs)
            submit(calls, task, payload)

        actors.submit = traced_submit

    def _begin_worker(self, executor: Any) -> None:
        arguments, replies = executor.arguments, executor.replies
        succeed, fail = replies.succeed, replies.fail

        def name_of(message: Any) -> str:
            name: str = message.name or getattr(message, "method", "") or executor.function_name(message.function_id)
            return name

        def traced_arguments(message: Any, payload: Any, patient: bool = True) -> Any:
            found = arguments(message, payload, patient)
            self.note("arguments_read", task=name_of(message), id=short_object(message.task_id))
            return found

        def ended(message: Any, started: float, failed: bool) -> None:

            duration_s = system.perf_counter() - started
            facts = {"task": name_of(message), "id": short_object(message.task_id), "seconds": round(duration_s, 6)}
            self.note("task_ran", **facts, failed=failed)

        def traced_success(link: Any, message: Any, result: Any, started: float, held: bool) -> None:
            ended(message, started, False)
            succeed(link, message, result, started, held)

        def traced_failure(link: Any, message: Any, error: BaseException, started: float, *rest: Any) -> None:
            ended(message, started, True)
            fail(link, message, error, started, *rest)

        executor.arguments = traced_arguments
        replies.succeed, replies.fail = traced_success, traced_failure


def _name(task: Any) -> str:
    return task.function.name if task.actor is None else f"{task.actor.name}.{task.method}"


def trace_worker(core: Core) -> None:
    """Starts tracing in a worker that joins a traced job. Events go to its node."""
    send = core.raylet.send

    def write(line: bytes) -> None:
        with core.runtime.lock:
            send(TraceEvents(line))
            core.runtime.reactor.flush_dirty()

    Tracer(core, write).begin()
