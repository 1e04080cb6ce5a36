"""The trio task that drives a reactor, and the thread that runs it in drivers and workers.

Role: shell. `Poller` awaits the reactor's gate or next timer, then polls in a burst: trio wakes a task three times
slower than epoll wakes a thread, so the replies that follow an event bypass it. Handlers stay synchronous. A node runs
the task in its main thread (`raylet/base/services.py`); `Background` runs it beside user code.

Rules: a new earliest timer wakes the task, unless it is polling: it computes its timeout just before it sleeps. Outside
the main thread trio installs no signal handler and no wakeup descriptor, so those remain the user's.

Rejected: a task per connection (see `reactor.py`); trio's guest mode (it needs a second thread for each wait).
"""

from __future__ import annotations

import contextlib
import select
from collections import deque
from collections.abc import Callable

import trio

from ftray import system
from ftray.wire.reactor import Reactor
from ftray.wire.threads import start

LINGER_S = 0.001
"""How long a burst waits for another event."""
BURST_S = 0.004
"""After this time a burst ends, so that other tasks run."""
STOP_TIMEOUT_S = 5.0


class Poller:
    """Drives a reactor from a trio task. `poll(timeout_s)` handles events and timers, and returns whether there were
    events. `must_yield()` ends a burst early."""

    def __init__(self, reactor: Reactor, poll: Callable[[float], bool], must_yield: Callable[[], object]) -> None:
        self._reactor = reactor
        self._poll, self._must_yield = poll, must_yield
        self._polling = False
        self._sleep = trio.CancelScope()
        self._thread = 0
        self._token: trio.lowlevel.TrioToken | None = None
        self._callbacks: deque[Callable[[], object]] = deque()

    async def run(self) -> None:
        """Runs until it is cancelled. Propagates the reactor's exceptions."""
        reactor, gate = self._reactor, self._reactor.fileno()
        self._thread, self._token = system.get_ident(), trio.lowlevel.current_trio_token()
        reactor.on_earlier_timer = self._on_earlier_timer
        try:
            self._wake()
            while True:
                self._polling = False
                with trio.CancelScope(deadline=trio.current_time() + reactor.next_timer_s()) as self._sleep:
                    await trio.lowlevel.wait_readable(gate)
                self._polling = True
                if self._sleep.cancelled_caught:
                    self._poll(0.0)  # Runs the timers. The burst handles what they send to this process.
                self._burst()
        finally:
            reactor.on_earlier_timer = self._token = None

    def _burst(self) -> None:
        poll, must_yield, next_timer_s = self._poll, self._must_yield, self._reactor.next_timer_s
        end = system.monotonic() + BURST_S
        until = timeout_s = 0.0
        while True:
            active = poll(timeout_s)
            now = system.monotonic()
            if active:
                until = min(now + LINGER_S, end)
            if now >= until or must_yield():
                return
            timeout_s = min(until - now, LINGER_S, next_timer_s())

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Runs a callback in the task's thread, without a lock. Safe in any thread, signal handler or finaliser."""
        self._callbacks.append(callback)
        self._wake_soon()

    def _on_earlier_timer(self) -> None:
        if self._polling:
            return
        if system.get_ident() == self._thread:
            self._sleep.cancel()
        else:
            self._wake_soon()

    def _wake_soon(self) -> None:
        if (token := self._token) is not None:
            with contextlib.suppress(trio.RunFinishedError):
                token.run_sync_soon(self._wake, idempotent=True)

    def _wake(self) -> None:
        self._sleep.cancel()
        while self._callbacks:
            self._callbacks.popleft()()


class Background:
    """A trio run in a daemon thread that drives the reactor whenever no other thread does, from `start` to `stop`."""

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._poller = Poller(reactor, self._poll, lambda: self._stopped)
        self._gate = system.poll()
        self._gate.register(reactor.fileno(), select.POLLIN)
        self._scope = trio.CancelScope()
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
        self._poller.call_soon(callback)
        return True

    def stop(self) -> None:
        """Stops the thread and joins it, unless called from that thread. Idempotent."""
        self.ask(self._scope.cancel)
        self._stopped = True
        if self._thread.is_alive() and self._thread is not system.current_thread():
            self._thread.join(STOP_TIMEOUT_S)

    def _run(self) -> None:
        try:
            trio.run(self._serve)
        except OSError as error:
            if self._running:
                raise
            self._started.put(error)

    async def _serve(self) -> None:
        self._running = True
        self._started.put(None)
        with self._scope:
            await self._poller.run()

    def _poll(self, timeout_s: float) -> bool:
        """Waits on the gate, not in the reactor: a user thread that blocks must be able to take over at once."""
        reactor = self._reactor
        woken = bool(timeout_s and self._gate.poll(timeout_s * 1000.0))
        if (woken or not timeout_s) and reactor.reader.acquire(blocking=False):
            try:
                return reactor.poll(0) or woken
            finally:
                reactor.reader.release()
        if reactor.next_timer_s() == 0.0:
            with reactor.lock:
                reactor.run_timers()
        return woken
