"""Lets the threads that wait for a pool's results handle its replies themselves, which saves a thread handoff.

Role: shell. The pool's own thread handles replies only while no other thread waits. A thread that completes a job wakes
all waiters (`notify`); the wakeup descriptor unblocks the one that is reading the sockets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.base.wire.wakeup import Wakeup
from ftray.features.core import Core
from ftray.owner.shell.objects.arrivals import Arrivals


class PoolArrivals(Arrivals):
    """`process` handles the replies that have arrived, and `post` gives work to the pool's thread."""

    def __init__(self, core: Core, process: Callable[[], None], post: Callable[[Callable[[], None]], None]) -> None:
        super().__init__(core.objects)
        self.core = core
        self.has_ended = False
        self._process = process
        self._post = post
        self._looking: set[object] = set()
        """Threads in `wait_until`, which check for arrivals before they wait and when they leave."""
        self._wakeup = Wakeup()
        if not core.is_client:  # A client's waiting threads never read.
            with core.runtime.lock:
                core.runtime.reactor.watch(self._wakeup.fileno(), self._woken)

    def ready(self, object_id: bytes, entry: Any) -> None:
        super().ready(object_id, entry)
        if not self._looking:
            self._post(self._process)

    def wait_until(self, there: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Handles replies until `there()` is true, possibly because of another thread. Returns False on timeout."""
        deadline = None if timeout_s is None else system.monotonic() + timeout_s
        me = object()
        self._looking.add(me)
        try:
            while True:
                self._process()
                if there():
                    return True
                left = None if deadline is None else deadline - system.monotonic()
                if left is not None and left <= 0:
                    return False
                self.wait(left, there)
        except BaseException:
            self._post(self._process)
            raise
        finally:
            self._looking.discard(me)
            if self.arrived:
                self._post(self._process)

    def notify(self) -> None:
        """Wakes waiting threads to recheck their conditions."""
        if self._looking:
            with self.core.runtime.lock:
                if self.waiters and not self.has_ended:
                    self.wake()
                    self._wakeup.set()

    def end(self) -> None:
        """Wakes waiting threads for the last time, and closes the descriptor."""
        runtime = self.core.runtime
        with runtime.lock:
            self.wake()
            self.has_ended = True
            if runtime.closed or self.core.is_client:
                self._wakeup.close()
            else:
                self._wakeup.set()

    def _woken(self) -> None:
        """Runs under the runtime's lock. The reading thread then rechecks its condition."""
        self._wakeup.clear()
        if self.has_ended:
            self.core.runtime.reactor.unwatch(self._wakeup.fileno())
            self._wakeup.close()
