"""Records each worker's current task, so that recoveries are timed for programs that write no trace.

Role: shell. Nodes call `install` (`NodeSpec.hooks`) and workers inherit it. Each worker has a slot, indexed by pid, in
a sparse file next to the trace. The task id stays there when the worker is killed. Only retries are written to the
trace.

Rejected: tracing all tasks (the harness would have to read millions of lines).
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress

from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.messages import PushActorTask, PushTask
from ftray.chaos.evidence.observing import observe
from ftray.chaos.harness_errors import guarded
from ftray.chaos.trace import mark_resumed
from ftray.owner.features import TaskObserver

HOOK = "ftray.chaos.task_marks:install"
_IDLE = bytes(TASK_ID_BYTES)


def _open(trace: str) -> int:
    return os.open(f"{trace}.marks", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _name(task_id: bytes) -> str:
    return f"task/{task_id.hex()}"


class _Marks(TaskObserver):
    def __init__(self, trace: str) -> None:
        self._trace = trace
        self._slot: tuple[int, int] | None = None
        """The descriptor and the offset. Each worker opens its own."""

    def on_task_started(self, message: PushTask | PushActorTask) -> None:
        if isinstance(message, PushTask):
            self._mark(message.task_id, message.attempt)

    def on_reply_queued(self, message: PushTask | PushActorTask) -> None:
        if isinstance(message, PushTask):
            self._mark(_IDLE, 0)

    def _mark(self, task_id: bytes, attempt: int) -> None:
        with suppress(FileNotFoundError):  # the tasks of a detached actor can outlive the harness
            fd, offset = self._slot = self._slot or (_open(self._trace), os.getpid() * TASK_ID_BYTES)
            os.pwrite(fd, task_id, offset)
            if attempt:
                mark_resumed(self._trace, _name(task_id))


def install(trace: str) -> None:
    """Makes each worker record the id of the task that it runs."""
    observe(_Marks(trace), guarded)


def tasks_of(trace: str, pids: Iterable[int]) -> dict[int, str]:
    """The trace name of the task that each of these processes is running or died in. Idle ones are omitted."""
    fd = _open(trace)
    try:
        found = {pid: os.pread(fd, TASK_ID_BYTES, pid * TASK_ID_BYTES) for pid in pids}
    finally:
        os.close(fd)
    return {pid: _name(task_id) for pid, task_id in found.items() if any(task_id)}
