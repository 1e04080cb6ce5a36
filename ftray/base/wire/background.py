"""The thread that drives a reactor beside user code.

Role: shell. `PlainLoop` is a driver's: it sleeps in `poll` on the reactor's gate. A worker's is `loop.TrioLoop`.

Rules: the thread waits on the gate, and holds `reader` only while it handles events, so a user thread that blocks can
take over at once. A new earliest timer wakes it. It installs no signal handler and no wakeup descriptor.

Rejected: trio in a driver. It would run a single task there, and importing it is a third of the CPU time that a driver
needs to start. Workers inherit it from their node.
"""

from __future__ import annotations

import abc
from collections import deque
from collections.abc import Callable

from ftray.base import system
from ftray.base.portability.platforms import READABLE
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.threads import start
from ftray.base.wire.wakeup import Wakeup

SLEEP_MAX_S = 3600.0
STOP_TIMEOUT_S = 5.0


def poll_once(reactor: Reactor) -> None:
    """Handles what is ready, without waiting. If another thread is reading, that is only the timers."""
    if reactor.reader.acquire(blocking=False):
        try:
            reactor.reading_thread = system.get_ident()
            reactor.poll(0)
        finally:
            reactor.reading_thread = None
            reactor.reader.release()
            if reactor.followers:
                reactor.wake_follower()
    elif reactor.next_timer_s() == 0.0:
        with reactor.lock:
            reactor.run_timers()


class BackgroundLoop(abc.ABC):
    """A daemon thread that drives the reactor whenever no other thread does, from `start` to `stop`."""

    def __init__(self) -> None:
        self._running = self._stopped = False
        self._started: system.SimpleQueue[OSError | None] = system.SimpleQueue()
        self._thread = system.Thread(target=self._run, name="ftray-loop", daemon=True)

    def start(self) -> None:
        """Starts the thread. Raises NoThreadError or OSError if the system has no thread or descriptor left."""
        start(self._thread)
        if (error := self._started.get()) is not None:
            raise error

    def ask(self, callback: Callable[[], object]) -> bool:
        """Runs a callback on the thread, without a lock; False if there is no thread. Safe in signal handlers."""
        if self._stopped or not self._thread.is_alive():
            return False
        self._call_soon(callback)
        return True

    def stop(self) -> None:
        """Stops the thread and joins it, unless called from that thread. Idempotent."""
        self.ask(self._cancel)
        self._stopped = True
        if self._thread.is_alive() and self._thread is not system.current_thread():
            self._thread.join(STOP_TIMEOUT_S)

    def _run(self) -> None:
        try:
            self._serve()
        except OSError as error:
            if self._running:
                raise
            self._started.put(error)

    def _on_started(self) -> None:
        self._running = True
        self._started.put(None)

    @abc.abstractmethod
    def _serve(self) -> None:
        """Calls `_on_started`, then drives the reactor until `_cancel` is called or the reactor is closed."""

    @abc.abstractmethod
    def _cancel(self) -> None:
        """Called on the thread."""

    @abc.abstractmethod
    def _call_soon(self, callback: Callable[[], object]) -> None:
        """Called in any thread, signal handler or finaliser."""


class PlainLoop(BackgroundLoop):
    """A background loop that needs no event loop library."""

    def __init__(self, reactor: Reactor) -> None:
        super().__init__()
        self._reactor = reactor
        self._polling = self._cancelled = False
        self._callbacks: deque[Callable[[], object]] = deque()
        self._wakeup: Wakeup | None = None
        self._wakeup_lock = system.RLock()
        """Keeps the descriptor open during a write. Reentrant, because a signal handler may interrupt its holder."""

    def _serve(self) -> None:
        reactor = self._reactor
        descriptors = system.poll()
        descriptors.register(reactor.fileno(), READABLE)
        wakeup = self._wakeup = Wakeup()
        woken = wakeup.fileno(), READABLE
        descriptors.register(*woken)
        reactor.on_earlier_timer = self._on_earlier_timer
        try:
            self._on_started()
            while not (self._cancelled or reactor.closed):
                if woken in descriptors.poll(min(reactor.next_timer_s(), SLEEP_MAX_S) * 1000.0):
                    wakeup.clear()
                    while self._callbacks:
                        self._callbacks.popleft()()
                if not reactor.closed:
                    self._polling = True
                    poll_once(reactor)
                    self._polling = False
        finally:
            with reactor.lock:  # Timers are set under the lock.
                reactor.on_earlier_timer = None
            with self._wakeup_lock:
                self._wakeup = None
            wakeup.close()

    def _cancel(self) -> None:
        self._cancelled = True

    def _call_soon(self, callback: Callable[[], object]) -> None:
        self._callbacks.append(callback)
        with self._wakeup_lock:
            if self._wakeup is not None:
                self._wakeup.set()

    def _on_earlier_timer(self) -> None:
        if not self._polling and self._wakeup is not None:  # After a poll, the timeout is computed anew.
            self._wakeup.set()
