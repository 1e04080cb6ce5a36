"""The loops that drive a reactor when no user thread does.

Role: shell. `Background` is a thread in drivers and workers. It sleeps on the reactor's gate, which is closed while a
user thread reads. `serve` runs in the main thread of a node process. It sleeps in the reactor itself, and signals wake
it.

Rule: setting a new earliest timer wakes the loop, unless the loop itself sets it: the loop computes its timeout just
before it sleeps.

Rejected: a trio run. Importing trio in each process takes a third of a session's startup, and it wakes three times
slower (210 us against 65).
"""

from __future__ import annotations

import os
import select
from collections import deque
from collections.abc import Callable

from ftray import system
from ftray.wire.reactor import Reactor
from ftray.wire.threads import start
from ftray.wire.wakeup import Bell

SLEEP_MAX_S = 3600.0
STOP_TIMEOUT_S = 5.0


class Background:
    """A thread that drives the reactor whenever no other thread does, from `start` to `stop`."""

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._bell = Bell()
        self._polling = False
        self._over = False
        self._errands: deque[Callable[[], object]] = deque()
        self._thread = system.Thread(target=self._run, name="ftray-loop", daemon=True)

    def start(self) -> None:
        """Starts the thread. Raises RuntimeError (NoThreadError) if the system has no thread left."""
        self._reactor.on_earlier_timer = self._on_earlier_timer
        try:
            start(self._thread)
        except RuntimeError:
            self._reactor.on_earlier_timer = None
            self._over = True
            self._bell.close()
            raise

    def ask(self, errand: Callable[[], object]) -> bool:
        """Runs a callback on the thread, without a lock; False if there is no thread. Safe in signal handlers."""
        if self._over or not self._thread.is_alive():
            return False
        self._errands.append(errand)
        self._bell.ring()
        return True

    def stop(self) -> None:
        """Stops the thread and joins it, unless called from that thread. Idempotent."""
        reactor = self._reactor
        with reactor.lock:
            if not self._over:
                self._over = True
                reactor.on_earlier_timer = None
                self._bell.ring()
        if self._thread.is_alive() and self._thread is not system.current_thread():
            self._thread.join(STOP_TIMEOUT_S)

    def _on_earlier_timer(self) -> None:
        if not self._polling:
            self._bell.ring()

    def _run(self) -> None:
        reactor, bell = self._reactor, self._bell
        reader, rung = reactor.reader, bell.fileno()
        wakers = system.poll()
        wakers.register(reactor.fileno(), select.POLLIN)
        wakers.register(rung, select.POLLIN)
        while not self._over:
            events = wakers.poll(min(reactor.next_timer_s(), SLEEP_MAX_S) * 1000.0)
            if any(fd == rung for fd, _ in events):
                bell.heard()
                while self._errands:
                    self._errands.popleft()()
            if reader.acquire(blocking=False):
                self._polling = True
                try:
                    reactor.poll(0)
                finally:
                    self._polling = False
                    reader.release()
            elif reactor.next_timer_s() == 0.0:
                with reactor.lock:
                    reactor.run_timers()
        with reactor.lock:  # `stop` has finished ringing by now
            bell.close()


def serve(reactor: Reactor, over: Callable[[], bool], on_signal: Callable[[], None] = lambda: None) -> None:
    """Drives the reactor in the main thread until `over()`. No other thread may poll the reactor.

    `on_signal` is called in the loop once at the start, and after each signal that has a handler. Propagates the
    reactor's exceptions and KeyboardInterrupt.
    """
    thread = system.get_ident()
    heard, bell = system.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)

    def rung() -> None:
        system.read(heard, 4096)
        on_signal()

    def on_earlier_timer() -> None:
        if system.get_ident() != thread:
            try:
                system.write(bell, b"\0")
            except BlockingIOError:
                pass  # a wakeup is already pending

    with reactor.lock:
        reactor.watch(heard, rung)
        reactor.on_earlier_timer = on_earlier_timer
    before = system.set_wakeup_fd(bell, warn_on_full_buffer=False)
    try:
        with reactor.reader:
            on_signal()
            while not over():
                reactor.poll(min(reactor.next_timer_s(), SLEEP_MAX_S))
    finally:
        system.set_wakeup_fd(before)
        with reactor.lock:
            reactor.on_earlier_timer = None
            reactor.unwatch(heard)
        system.close(heard)
        system.close(bell)
