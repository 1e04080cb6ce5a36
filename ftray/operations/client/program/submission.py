"""Sends a client's code, tasks, actors and cancellations to its proxy.

Role: shell. The API builds the same records as in a driver, with ids of its own, so a submission waits for nothing.
What many calls share is sent once, as a `Template`.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from ftray.base.ids import COMPLETION_INDEX, HANDLE_INDEX, return_id, return_ids
from ftray.base.wire.messages import DYNAMIC, ActorCreation
from ftray.base.wire.text import shown
from ftray.gcs.state.commands import RegisterActor
from ftray.operations.client.program import operations
from ftray.operations.client.program.objects import check_size
from ftray.operations.client.program.runtime import ClientRuntime
from ftray.operations.client.transport import messages as m
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.rpc.function_table import Export, FunctionTable
from ftray.owner.shell.submission.actor_creation import ActorCreator, Deps
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.cancellation import TaskCanceller, forced_call_error
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.tasks.actor_calls import DEAD, ActorCalls
from ftray.owner.tasks.dispatch import ClassQueue
from ftray.owner.tasks.records import FunctionInfo, TaskRecord


class ClientFunctions(FunctionTable):
    """The proxy decides how long code stays in the GCS, since only it knows which tasks still need it."""

    _runtime: ClientRuntime

    def _store(self, function: FunctionInfo, data: bytes, droppable: bool) -> None:
        check_size(self._runtime, len(data))
        self._runtime.proxy.wait_for_room()
        self._runtime.proxy.send(m.Export(function.function_id, function.name, droppable), data)
        if droppable:
            function.export = Export(function.function_id, len(data), self.held.dropped)

    def keep(self, function_id: bytes) -> None:
        self._runtime.tell(operations.keep_code, function_id)


class ClientSubmitter(TaskSubmitter):
    """Sends tasks and actor calls alike."""

    _runtime: ClientRuntime

    def __init__(self, *collaborators: Any) -> None:
        super().__init__(*collaborators)
        self._slots: dict[object, int] = {}

    def submit(self, task: TaskRecord, payload: bytes, first_id: bytes = b"") -> None:
        runtime = self._runtime
        check_size(runtime, len(payload))
        runtime.proxy.wait_for_room()
        if task.actor is not None and task.actor.pending_max >= 0:
            self._submit_confirmed(task, payload)
            return
        with runtime.lock:
            runtime.check_open()
            if runtime.released:
                runtime.process_releases()
            self._send(task, payload, 0)

    def _submit_confirmed(self, task: TaskRecord, payload: bytes) -> None:
        """Waits for the proxy, which alone can tell whether a call exceeds `max_pending_calls`."""
        try:
            self._runtime.proxy.exchange(partial(self._send, task, payload))
        except BaseException:
            self._runtime.released.extend(_returned_ids(task))
            raise

    def _send(self, task: TaskRecord, payload: bytes, request: int) -> None:
        runtime = self._runtime
        deps: Any = task.deps
        message = m.Submit(self._slot_of(task), task.task_id, task.pinned_ids, deps, task.idempotency_key, request)
        runtime.proxy.send(message, payload)
        if task.num_returns < 0 and task.num_returns != DYNAMIC:
            self._streams.open(task)
        else:
            for object_id in _returned_ids(task):
                runtime.table.add_owned(object_id).task = task.function
        if not runtime.ticking:
            runtime.tick_soon()

    def _slot_of(self, task: TaskRecord) -> int:
        """The slot of the task's template, which is sent if it is new."""
        function = task.function
        shared = (
            function.function_id,
            id(function.measured),
            function.own_name,
            function.name,
            task.method,
            task.options,
            task.num_returns,
            task.retries_left,
            task.node_retries_left,
            task.solo,
            task.slices,
        )
        key = shared, task.cls, task.actor
        slot = self._slots.get(key)
        if slot is None:
            if len(self._slots) >= m.TEMPLATES_MAX:
                self._slots.clear()
                self.dispatcher.by_id.clear()  # Otherwise it would keep the classes of all placement groups.
            slot = len(self._slots)
            scheduling = None if task.cls is None else _describe_class(task.cls)
            callee = None if task.actor is None else _describe_callee(task.actor)
            self._runtime.proxy.send(m.Template(slot, *shared, shown(function.first_site), scheduling, callee))
            self._slots[key] = slot
        return slot

    def drop_code(self, function_ids: list[bytes]) -> None:
        self._slots.clear()
        self._runtime.proxy.send(m.DropCode(function_ids))

    def prepare_environment(self, environment: str) -> None:
        self._runtime.tell(operations.prepare_environment, environment)


def _returned_ids(task: TaskRecord) -> list[bytes]:
    """The objects whose references the caller of a task gets."""
    if task.num_returns >= 0:
        return return_ids(task.task_id, task.num_returns)
    indexes = (0,) if task.num_returns == DYNAMIC else (HANDLE_INDEX, COMPLETION_INDEX)
    return [return_id(task.task_id, index) for index in indexes]


def _describe_class(cls: ClassQueue) -> m.SchedulingClass:
    return m.SchedulingClass(
        cls.class_id,
        cls.resources,
        cls.retriable,
        cls.environment,
        cls.spread,
        cls.where,
        cls.group,
        cls.want_max,
        cls.workers_max,
        cls.workers is not None,
        None if cls.siblings is None else cls.siblings.shares_leases,
    )


def _describe_callee(calls: ActorCalls) -> m.Callee:
    is_durable = calls.durable is not None
    return m.Callee(calls.actor_id, calls.name, calls.out_of_order, calls.pending_max, calls.inflight_max, is_durable)


class _ClientCreator(ActorCreator):
    _runtime: ClientRuntime

    def create(
        self,
        creation: ActorCreation,
        register: RegisterActor,
        deps: Deps,
        holds: tuple[bytes, ...],
        wait: bool,
        export: object = None,
        captured: tuple[bytes, ...] = (),
    ) -> bytes:
        runtime = self._runtime
        check_size(runtime, len(creation.args))
        runtime.proxy.wait_for_room()
        arguments = creation, register, deps, holds, export is not None, captured
        outcome = runtime.proxy.call(operations.create_actor, runtime.shell, *arguments) if wait else None
        with runtime.lock:
            runtime.check_open()
            runtime.process_releases()
            if not wait:
                runtime.tell(operations.create_actor, *arguments)
            runtime.table.add_owned(return_id(creation.task_id, 0))
            runtime.tick_soon()
        return creation.task_id if isinstance(outcome, ObjectRef | None) else bytes(outcome)

    def abort_creation(self, actor_id: bytes) -> None:
        """Does nothing, because the proxy has already forgotten the actor."""


class ClientActors(ActorSubmitter):
    """Keeps what handles know of their actors. The proxy follows the actors' states."""

    _runtime: ClientRuntime

    def __init__(self, *collaborators: Any) -> None:
        super().__init__(*collaborators)
        self.creation = _ClientCreator(self._runtime, self._gcs, self._objects, self)

    def submit(self, calls: ActorCalls, task: TaskRecord, payload: bytes) -> None:
        task.actor = calls
        self._runtime.shell.submitter.submit(task, payload)

    def kill(self, actor_id: bytes, no_restart: bool) -> None:
        self._runtime.proxy.call(operations.kill_actor, self._runtime.shell, actor_id, no_restart)
        if no_restart and (calls := self.calls.get(actor_id)) is not None:
            calls.state = DEAD


class ClientCanceller(TaskCanceller):
    _runtime: ClientRuntime

    def _cancel_producer(self, object_id: bytes, force: bool, recursive: bool) -> None:
        entry = self._runtime.entries.get(object_id)
        if force and entry is not None and isinstance(entry.task, FunctionInfo) and not entry.task.function_id:
            raise forced_call_error(entry.task.name)
        self._runtime.tell(operations.cancel, object_id, force, recursive)

    def cancel_all(self, force: bool) -> None:
        self._runtime.tell(operations.cancel_all, force)
