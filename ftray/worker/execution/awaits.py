"""Lends the CPU of a task that waits for objects in coroutines or futures, as `cpu_release.py` does for a thread.

Role: shell, in workers. Without it, tasks that await their subtasks could hold all CPUs for ever.

An object counts until it is ready or the task ends, also if its `await` is cancelled: the garbage collector may end a
coroutine in a thread that holds the runtime's lock. Each change acts after `block_notice_ms`, so short waits cost no
message. An actor keeps its CPUs, since it awaits all the time.
"""

from __future__ import annotations

from ftray.base.wire.reactor import Alarm
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.execution.cpu_release import CpuRelease
from ftray.worker.execution.state import WorkerState


class Awaits:
    def __init__(self, runtime: Runtime, state: WorkerState, objects: ObjectAccess, cpu: CpuRelease) -> None:
        self._runtime = runtime
        self._state = state
        self._objects = objects
        self._cpu = cpu
        self._alarm = Alarm(runtime.reactor, self._review)
        self._pending: set[bytes] = set()
        self._is_lent = False
        self.task: TaskContext | None = None
        """The running task, once it has awaited an object."""

    def add(self, object_id: bytes) -> None:
        runtime = self._runtime
        if self._state.actor is not None or (task := self._state.context) is None:
            return
        with runtime.lock:
            self.task = task  # This comes first, so that a task which ends in another thread sees it.
            entry = runtime.entries.get(object_id)
            if task.call is None or entry is None or entry.state is not PENDING or object_id in self._pending:
                return
            self._pending.add(object_id)
            self._alarm.set(runtime.config.block_notice_ms)
            self._objects.add_waiter(object_id, entry, self)
            runtime.flush()

    def ready(self, object_id: bytes, entry: object) -> None:
        self._pending.discard(object_id)
        if self._is_lent and not self._pending:
            self._alarm.set(self._runtime.config.block_notice_ms)

    def end_task(self) -> None:
        with self._runtime.lock:
            self._pending.clear()
            self._review()
            self.task = None

    def _review(self) -> None:
        if self.task is None or self._is_lent == bool(self._pending):
            return
        self._is_lent = not self._is_lent
        if self._is_lent:
            self._cpu.on_blocked(self.task)
        else:
            self._cpu.on_unblocked(self.task.task_id)
