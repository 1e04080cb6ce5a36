"""Waits for the reference arguments of tasks and actor calls, and encodes them once they are ready.

Role: shell, under the runtime's lock. An argument that was ready may be lost again, so callers check before each push.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec import Struct

from ftray.base.serialization.codec import ALIGNMENT_BYTES, PACKED
from ftray.base.serialization.errors import error_payload
from ftray.base.serialization.pointers import head_of, is_pointer, place_in, pointer
from ftray.base.wire import values as kinds
from ftray.base.wire.durable_calls import with_key
from ftray.base.wire.frames import PREFIX
from ftray.base.wire.messages import Dependency, PushActorTask, Value, decode, encode
from ftray.base.wire.metrics import RETRIES
from ftray.base.wire.reactor import ALIGNED_BYTES_MIN
from ftray.base.wire.task_messages import PushTask
from ftray.owner.references.objects import FAILED, IN_STORE, INLINE, PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import value_of
from ftray.owner.shell.runtime.metrics import recorder
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.recovery import Recovery
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.pipelines import BARRIER_ARGUMENTS
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import WAITING

ARGUMENTS_PER_TURN = 2_000
"""When tasks with so many arguments in all have become ready, the owner reads its messages before it goes on."""

OnResolved = Callable[[TaskRecord, Entry | None], None]
"""A callback. It is called with a WAITING task whose dependencies are all ready (None), or with the one that has
failed."""


class DependencyWaiter(Struct, eq=False):
    """Counts down a task's dependencies. A failed one ends the wait."""

    resolver: DependencyResolver
    task: TaskRecord
    on_resolved: OnResolved

    def ready(self, object_id: bytes, entry: Entry) -> None:
        task = self.task
        task.deps_left -= 1
        if task.state is not WAITING:
            return
        if entry.state is IN_STORE and self.resolver.policy.has_pressure:
            self.resolver.policy.on_argument_stored(task, object_id)
        if task.deps_left and entry.state is not FAILED:
            return
        if (
            len(task.deps) > BARRIER_ARGUMENTS
            and object_id
            and entry.state is not FAILED
            and self.resolver.postpones(self)
        ):
            return
        entries = self.resolver.entries
        failed = None
        for _, dependency_id in task.deps:
            found = entries.get(dependency_id)
            if found is not None and found.state is FAILED:
                failed = found
                break
        else:
            self.resolver.on_ready(task, True)
        self.on_resolved(task, failed)


class DependencyResolver:
    def __init__(self, runtime: Runtime, objects: ObjectAccess, tasks: TaskManager, recovery: Recovery) -> None:
        self._runtime = runtime
        self._objects = objects
        self._tasks = tasks
        self._reconstruction = runtime.state.reconstruction
        self._recovery = recovery
        self._uses = runtime.state.reconstruction.uses
        self.entries = runtime.entries
        self.policy = runtime.state.policy
        self._arguments_in_turn = 0
        self._postponed: deque[DependencyWaiter] = deque()

    def wait(self, task: TaskRecord, on_resolved: OnResolved) -> bool:
        """Registers `on_resolved` for the pending dependencies, which `task.deps_left` counts. If one has failed
        already, fails the task and returns False."""
        if self._reconstruction.stranded:
            self._recovery.on_arguments_needed(task)
        waiter = DependencyWaiter(self, task, on_resolved)
        object_ids = [object_id for _, object_id in task.deps]
        task.deps_left, failed = self._objects.add_waiter_to_all(object_ids, waiter)
        if self._uses.unheld and not task.deps_left and failed is None:
            self._wait_for_records(waiter, object_ids)
        if task.deps_left:
            self._tasks.table.move(task, WAITING)
            if task.deps_left > BARRIER_ARGUMENTS:
                self._tell_first(waiter)
            if task.deps_left < len(task.deps) and self.policy.has_pressure:
                self.policy.on_waiting(task)
        elif failed is not None:
            self._tasks.fail_for_argument(task, failed)
        else:
            self.on_ready(task, False)
        return failed is None

    def postpones(self, barrier: DependencyWaiter) -> bool:
        """Whether a task with many arguments, all ready, waits for a later turn. That counts as one pending dependency.

        The last result of a shuffle's first stage makes all tasks of the second ready. Workers would be idle until the
        owner had prepared them all.
        """
        if not self._arguments_in_turn:
            self._runtime.reactor.call_later(0, self._begin_turn)
        if self._arguments_in_turn < ARGUMENTS_PER_TURN:
            self._arguments_in_turn += len(barrier.task.deps)
            return False
        barrier.task.deps_left = 1
        self._postponed.append(barrier)
        return True

    def _begin_turn(self) -> None:
        self._arguments_in_turn = 0
        while self._postponed and self._arguments_in_turn < ARGUMENTS_PER_TURN and not self._runtime.closed:
            barrier = self._postponed.popleft()
            self._arguments_in_turn += len(barrier.task.deps)
            barrier.ready(b"", Entry(None, ""))
        if self._arguments_in_turn:
            self._runtime.reactor.call_later(0, self._begin_turn)
            self._runtime.flush()

    def _wait_for_records(self, waiter: DependencyWaiter, object_ids: list[bytes]) -> None:
        """Counts the records that delay the use of ready arguments as one pending dependency."""
        if self._runtime.features.holds_back_use(object_ids, partial(waiter.ready, b"", Entry(None, ""))):
            waiter.task.deps_left = 1

    def _tell_first(self, barrier: DependencyWaiter) -> None:
        """The order must know that a barrier keeps an object before its other readers are ready."""
        for _, object_id in barrier.task.deps:
            waiters = self.entries[object_id].waiters
            if waiters and waiters[-1] is barrier and (first := waiters[0]) is not barrier:
                if type(first) is not DependencyWaiter or first.task.deps_left <= BARRIER_ARGUMENTS:
                    waiters.insert(0, waiters.pop())

    def on_ready(self, task: TaskRecord, has_waited: bool) -> None:
        entries = self.entries
        for _, object_id in task.deps:
            if entries[object_id].contains:
                self._read_from_containers(task)
                break
        if self.policy.has_pressure:
            self.policy.on_ready(task, has_waited)

    def _read_from_containers(self, task: TaskRecord) -> None:
        """Makes a task depend on containers instead of the pointers into them. It then waits for a lost one, runs near
        them, and does not keep them through its lineage. A durable actor's calls stay as its log has them."""
        runtime = self._runtime
        deps = list(task.deps)
        pieces = set[bytes]()
        containers = dict[bytes, None]()
        if task.original is not None or task.rerun or runtime.features.logs_calls():
            return
        for at, (position, object_id) in enumerate(task.deps):
            entry = self.entries[object_id]
            if entry.contains and entry.owner is None and entry.state is INLINE and is_pointer(entry.value):
                assert not isinstance(position, tuple)
                container_id = entry.contains[0]
                index, size = place_in(entry.value)
                deps[at] = ((position, index, size), container_id)
                containers[container_id] = None
                pieces.add(object_id)
        if not pieces:
            return
        if b"load_ref" in task.args:  # it may have them as references too
            pieces.clear()
        released = [x for x in task.pinned_ids if x in pieces]
        task.deps = tuple(deps)
        task.pinned_ids = (*containers, *(x for x in task.pinned_ids if x not in pieces))
        runtime.table.add_submitted(containers)
        runtime.table.remove_submitted(released)
        runtime.features.on_task_changed(task.task_id)

    def recover_arguments(self, task: TaskRecord) -> None:
        """Starts the recovery of a waiting task's arguments that were on a lost node."""
        self._recovery.on_arguments_needed(task)

    def has_lost_argument(self, task: TaskRecord) -> bool:
        """Whether an argument was lost after it had been ready."""
        if self._reconstruction.stranded:
            self._recovery.on_arguments_needed(task)
        entries = self.entries
        return any(entries[object_id].state is PENDING for _, object_id in task.deps)

    def must_wait(self, task: TaskRecord) -> bool:
        """Whether a task that is about to be pushed has to `wait` again: for a lost argument, or for a feature."""
        features = self._runtime.features
        return self.has_lost_argument(task) or (any(features.interests) and features.delays_task(task))

    def frame(self, task: TaskRecord) -> list[bytes]:
        """The push frame of a task whose dependencies are ready, in parts. Small values are inlined. The first part has
        at least the header. A first attempt that was encoded at submission has `task.frame` instead."""
        task.pushed = True
        if task.attempt:
            if not task.rerun:
                recorder.count(RETRIES)
            self._runtime.features.on_task_changed(task.task_id)
        if task.frame:
            return [self._frame_of_retry(task)]
        if self._uses.tasks:
            self._uses.on_sent(task)
        deps: list[Dependency] = []
        parts = [task.args]
        for position, object_id in task.deps:
            entry = self.entries[object_id]
            value, data = value_of(entry)
            if isinstance(position, tuple):
                owner = self._runtime.worker_id
                endpoint = self._runtime.endpoint
                container = None
                if value.kind == kinds.IN_STORE:
                    container = value
                    data = pointer(head_of(object_id, owner, endpoint), *position[1:])
                    value = Value(kinds.INLINE, len(data))
                deps.append(Dependency(position[0], object_id, owner, endpoint, value, container))
            elif value.kind == kinds.INLINE and b"ftray" not in data:
                # It contains no references, so the worker need not know its owner.
                deps.append(Dependency(position, object_id, b"", "", value))
            else:
                owner = entry.owner or self._runtime.worker_id
                endpoint = entry.owner_endpoint or self._runtime.endpoint
                deps.append(Dependency(position, object_id, owner, endpoint, value))
            if data:
                parts.append(data)
        if (size := sum(map(len, parts))) >= ALIGNED_BYTES_MIN and task.actor is None:
            parts = _padded(deps, parts)
            size = sum(map(len, parts))
        if size > self._runtime.config.frame_bytes_max:
            deps, payload = self._oversized_arguments(task, size)
            parts = [payload]
            size = len(payload)
        options = task.options
        push: Any
        if task.actor is not None:
            push = PushActorTask(
                task.task_id,
                task.actor.actor_id,
                with_key(task.method, task.idempotency_key),
                task.num_returns,
                task.attempt,
                len(task.args),
                tuple(deps),
                options.concurrency_group,
                options.ahead_max,
                options.name,
                0,
                task.rerun,
                task.key,
                task.durable_caller,
                task.retries_left != 0,
                options.retry_exceptions if task.idempotency_key else False,
                options.accept_differences,
                task.ancestry,
            )
        else:
            push = (PushTask if task.slices or task.ancestry or task.attempt or task.rerun else options.push_type)(
                task.task_id,
                task.function.function_id,
                task.num_returns,
                task.attempt,
                len(task.args),
                tuple(deps),
                *options.push_fields,
            )
            if task.slices:
                push.slices = task.slices
            if task.ancestry:
                push.ancestry = task.ancestry
            if task.attempt:
                push.lacks_items = options.has_finished_items
        if task.rerun:
            push.envelopes = self._recovery.envelopes_for(task) or None
        header = encode(push)
        return [PREFIX.pack(len(header), size) + header, *parts]

    def _frame_of_retry(self, task: TaskRecord) -> bytes:
        """Adapts the frame that was encoded at submission to a later attempt."""
        header_bytes, _ = PREFIX.unpack_from(task.frame)
        header_end = PREFIX.size + header_bytes
        push: Any = decode(task.frame[PREFIX.size : header_end])
        push.attempt = task.attempt
        push.envelopes = self._recovery.envelopes_for(task) or None
        if task.actor is not None:
            push.actor_id = task.actor.actor_id
            push.rerun = task.rerun
        else:
            push.lacks_items = task.options.has_finished_items
        header = encode(push)
        payload = task.frame[header_end:]
        return PREFIX.pack(len(header), len(payload)) + header + payload

    def _oversized_arguments(self, task: TaskRecord, size: int) -> tuple[list[Dependency], bytes]:
        """Replaces arguments that exceed the message limit with an error for the worker to raise."""
        error = error_payload(
            ValueError(
                f"the small arguments of {task.function.name} have {size:,} bytes in total, which exceeds the message "
                f"limit (frame_bytes_max is {self._runtime.config.frame_bytes_max:,}): pass a list of their "
                "references, and get them in the task"
            )
        )
        return [Dependency(0, b"", b"", "", Value(kinds.ERROR, len(error)))], task.args + error


def _padded(deps: list[Dependency], parts: list[bytes]) -> list[bytes]:
    """Lengthens the values with buffers so that each next one is aligned. The worker then reads them without a copy."""
    padded = parts[:1]
    size = len(parts[0])
    for dep, data in zip((dep for dep in deps if dep.value.kind != kinds.IN_STORE), parts[1:], strict=True):
        padding = -(size + len(data)) % ALIGNMENT_BYTES if data[0] == PACKED and not dep.owner else 0
        if padding:
            dep.value = Value(kinds.INLINE, len(data) + padding)
        padded += data, bytes(padding)
        size += len(data) + padding
    return padded
