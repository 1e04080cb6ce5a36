"""Tells the owner of a task with `timeout_s` how long its attempt has run (`tasks/deadlines.py`).

Role: shell, in a worker's main thread. Each report is written at once: the task may hang next, holding the GIL.
"""

from __future__ import annotations

from ftray.base import system
from ftray.base.wire.reactor import Link
from ftray.base.wire.task_messages import TaskClock


class AttemptClock:
    """The clock of the running task."""

    def __init__(self) -> None:
        self._ran_ms = 0.0
        self._since_s = 0.0

    def hold(self, link: Link, task_id: bytes) -> None:
        """The task has arrived, and its function or arguments have to be loaded first."""
        _report(link, TaskClock(task_id, 0.0, running=False))

    def start(self, link: Link, task_id: bytes) -> None:
        self._ran_ms = 0.0
        self.resume(link, task_id)

    def pause(self, link: Link, task_id: bytes) -> None:
        self._ran_ms += (system.perf_counter() - self._since_s) * 1000.0
        _report(link, TaskClock(task_id, self._ran_ms, running=False))

    def resume(self, link: Link, task_id: bytes) -> None:
        _report(link, TaskClock(task_id, self._ran_ms, running=True))
        self._since_s = system.perf_counter()


def _report(link: Link, message: TaskClock) -> None:
    with link.reactor.lock:
        link.send(message)
        link.reactor.flush_dirty()
