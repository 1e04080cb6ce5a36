"""Runs local calls in order: each begins when the earlier generators have ended, and its arguments are ready.

Role: shell. The caller runs those generators to their end, waits for the arguments, and then runs its own call. If the
generators take too long, a thread takes over, so that the caller can go on and drop an endless one, as it could on a
cluster. While there is such a thread, any argument may be waiting behind it, so that wait has a time limit too. The
limit decides only which thread runs the calls, never their order.

An actor with one thread has one backlog for all its calls. Any other call has its own.

Rejected: a limit for every wait for an argument (a slow coroutine would move ordinary calls to other threads, where
SQLite's connections fail, and where their `env_vars` would apply to the driver too).
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.driver.local.core import LocalCore
from ftray.exceptions import GetTimeoutError
from ftray.owner.tasks.records import TaskRecord

if TYPE_CHECKING:
    from ftray.driver.local.calls import Call

CALLER_WAIT_S = 1.0


class Work(NamedTuple):
    """What to start once the dependencies are ready. An actor's construction has no `task`."""

    start: Callable[[], None]
    deps: Sequence[tuple[Any, bytes]]
    task: TaskRecord | None = None

    @property
    def is_cancelled(self) -> bool:
        return self.task is not None and self.task.cancelled


class Backlog:
    """Calls that run one after another. Call its methods without the runtime's lock."""

    def __init__(self, core: LocalCore) -> None:
        self._core = core
        self._waiting: deque[Work] = deque()
        self._thread: threading.Thread | None = None
        self._has_generators = False

    @property
    def is_in_other_thread(self) -> bool:
        """Whether another thread has taken over."""
        return self._thread not in (None, threading.current_thread())

    def run(self, call: Call) -> None:
        """Runs a call now, or leaves it to the thread."""
        call.backlog = self
        work = Work(call.start, call.task.deps, call.task)
        can_start = not self.is_in_other_thread and self._finish_generators(time.monotonic() + CALLER_WAIT_S)
        self._has_generators |= call.task.num_returns < 0
        if can_start and self.wait_for_arguments(work.deps):
            work.start()
        else:
            self.postpone(work)

    def wait_for_arguments(self, deps: Sequence[tuple[Any, bytes]]) -> bool:
        """Waits for as long as a caller may. Returns whether all are ready, or one has failed."""
        while True:
            try:
                self._core.objects.wait_for_arguments(deps, CALLER_WAIT_S)
                return True
            except GetTimeoutError:
                if self._core.backlog_threads:
                    return False

    def postpone(self, work: Work) -> None:
        """Leaves work to the thread."""
        with self._core.runtime.lock:
            self._waiting.append(work)
            if work.task is not None:
                self._core.actors.running[work.task.task_id] = work.task, None
            if self._thread is None:
                self._thread = threading.Thread(target=self._work, name="ftray-local-backlog", daemon=True)
                self._thread.start()
                self._core.backlog_threads += 1

    def _finish_generators(self, deadline: float = math.inf) -> bool:
        """Returns False if the deadline has passed first."""
        if not self._has_generators:
            return True
        streams = self._core.streams
        own = [each.call.task for each in list(streams.producers.values()) if each.call.backlog is self]
        return all(streams.finish(task, deadline) for task in own)

    def _work(self) -> None:
        while True:
            # Leaving the debugger raises here. The call has failed by then, so `get` reports it.
            with suppress(BaseException):
                self._finish_generators()
            with self._core.runtime.lock:
                if not self._waiting:
                    self._thread = None
                    self._core.backlog_threads -= 1
                    return
                work = self._waiting.popleft()
            with suppress(BaseException):
                self._start_when_ready(work)

    def _start_when_ready(self, work: Work) -> None:
        runtime = self._core.runtime
        try:
            while not (work.is_cancelled or runtime.closed or self.wait_for_arguments(work.deps)):
                pass
        finally:
            if work.task is not None:
                with runtime.lock:
                    self._core.actors.running.pop(work.task.task_id, None)
        if not work.is_cancelled and not runtime.closed:
            work.start()
