"""Passes work from another thread to the one that drives the reactor.

Role: shell. A thread that waits in `get` sleeps in the reactor, so it would not notice a result that another thread has
delivered. A timer does not wake it either.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from ftray.base.wire.wakeup import Wakeup
from ftray.owner.shell.runtime.state import Runtime


class Handoff:
    """Created under the runtime's lock. Raises OSError without free descriptors."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._queue: deque[Callable[[], None]] = deque()
        self._closed = False
        self._wakeup = Wakeup()
        runtime.reactor.watch(self._wakeup.fileno(), self._run)

    def post(self, work: Callable[[], None]) -> None:
        """Runs `work()` under the lock, unless the session ends first. Not under the lock."""
        with self._runtime.lock:
            self.post_locked(work)

    def post_locked(self, work: Callable[[], None]) -> None:
        if not self._closed:
            self._queue.append(work)
            self._wakeup.set()

    def _run(self) -> None:
        self._wakeup.clear()
        while self._queue:
            self._queue.popleft()()
        self._runtime.flush()

    def close(self) -> None:
        """Stops taking work. Call it without the lock."""
        with self._runtime.lock:
            if not self._closed:
                self._closed = True
                self._runtime.reactor.unwatch(self._wakeup.fileno())
                self._wakeup.close()
