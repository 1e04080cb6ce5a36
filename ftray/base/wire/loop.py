"""The trio task that drives a reactor, and the thread that runs it in workers.

Role: shell. `Poller` awaits the reactor's gate or next timer, then handles events in a burst. A pass through trio's
scheduler costs several times as much as a message, so a burst lasts until trio has other work: a runnable task, a
deadline, or an event on its own epoll object. It therefore delays no task. Handlers stay synchronous. A node runs the
task in its main thread (`raylet/base/services.py`); `TrioLoop` runs it beside a worker's user code.

Rules: the task waits on the gate, and holds `reader` only while it handles events, so a user thread that blocks can
take over at once. A new earliest timer wakes it. Outside the main thread trio installs no signal handler and no wakeup
descriptor, so those remain the user's.

Rejected: a task per connection (see `reactor.py`); bursts of a fixed millisecond (each heartbeat then passes through
trio, which doubles an idle node's CPU time); trio's guest mode (it needs a second thread for each wait).
"""

from __future__ import annotations

import contextlib
import select
from collections import deque
from collections.abc import Callable
from typing import Any

import trio

from ftray.base import system
from ftray.base.wire.background import BackgroundLoop, poll_once
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.wakeup import Wakeup

BURST_MAX_S = 1.0


class _RunnableTasks(trio.abc.Instrument):
    """Trio's statistics omit the tasks of the current batch."""

    def __init__(self) -> None:
        self.tasks: set[trio.lowlevel.Task] = set()

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self.tasks.add(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.tasks.discard(task)


def scheduler_fd() -> int | None:
    """The epoll descriptor of this trio run, by which a burst notices trio's own I/O in the same `poll` as the gate.

    Trio has no public way to watch for that. Without the descriptor the poller returns to trio after each poll, which
    costs an `epoll_ctl` and a pass through the scheduler for each wakeup. It does so if a release of trio gives None.
    """
    task: Any = trio.lowlevel.current_task()
    try:
        return int(task._runner.io_manager._epoll.fileno())
    except AttributeError:
        return None


class Poller:
    """Drives a reactor from a trio task whenever no other thread does. Calls `after_poll` without the lock."""

    def __init__(self, reactor: Reactor, after_poll: Callable[[], None] | None = None) -> None:
        self._reactor = reactor
        self._after_poll = after_poll
        self._polling = self._bursting = False
        self._wakeup: Wakeup
        """Tells a burst of an earlier timer, without a pass through trio."""
        self._sleep = trio.CancelScope()
        self._thread = 0
        self._token: trio.lowlevel.TrioToken | None = None
        self._callbacks: deque[Callable[[], object]] = deque()

    async def run(self, on_started: Callable[[], None] | None = None) -> None:
        """Runs until it is cancelled or the reactor is closed. Propagates the reactor's exceptions."""
        reactor = self._reactor
        gate = self._reactor.fileno()
        trio_fd = scheduler_fd()
        runnable = _RunnableTasks()
        descriptors = system.poll()
        descriptors.register(gate, select.POLLIN)
        self._wakeup = Wakeup()
        descriptors.register(self._wakeup.fileno(), select.POLLIN)
        if trio_fd is not None:
            descriptors.register(trio_fd, select.POLLIN)
        trio.lowlevel.add_instrument(runnable)
        self._thread, self._token = system.get_ident(), trio.lowlevel.current_trio_token()
        reactor.on_earlier_timer = self._on_earlier_timer
        try:
            if on_started is not None:
                on_started()
            self._wake()
            while not reactor.closed:
                with trio.CancelScope(deadline=trio.current_time() + reactor.next_timer_s()) as self._sleep:
                    await trio.lowlevel.wait_readable(gate)
                self._poll()
                self._bursting = trio_fd is not None
                while self._bursting and self._burst(descriptors, runnable.tasks):
                    await trio.lowlevel.checkpoint()
                self._bursting = False
        finally:
            with reactor.lock:  # Timers are set under the lock.
                reactor.on_earlier_timer = self._token = None
                self._wakeup.close()
            trio.lowlevel.remove_instrument(runnable)

    def _burst(self, descriptors: system.poll, runnable: set[trio.lowlevel.Task]) -> bool:
        """Returns True when trio has other work, and False after `BURST_MAX_S` without any."""
        reactor = self._reactor
        if runnable or reactor.closed:
            self._poll()
            return not reactor.closed
        gate_only = [(reactor.fileno(), select.POLLIN)]
        woken = (self._wakeup.fileno(), select.POLLIN)
        deadline_s = trio.lowlevel.current_statistics().seconds_to_next_deadline
        end = system.monotonic() + min(BURST_MAX_S, deadline_s)
        while (left_s := end - system.monotonic()) > 0:
            events = descriptors.poll(min(left_s, reactor.next_timer_s()) * 1000.0)
            if woken in events:
                self._wakeup.clear()
                events.remove(woken)
            self._poll()
            if runnable or (events and events != gate_only):
                return True
        return deadline_s <= BURST_MAX_S

    def _poll(self) -> None:
        if self._reactor.closed:
            return
        self._polling = True
        poll_once(self._reactor)
        self._polling = False
        if self._after_poll is not None:
            self._after_poll()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Runs a callback in the task's thread, without a lock. Safe in any thread, signal handler or finaliser."""
        self._callbacks.append(callback)
        self._wake_soon()

    def _on_earlier_timer(self) -> None:
        if self._polling:  # The next timeout is computed afterwards.
            return
        if system.get_ident() == self._thread:
            self._sleep.cancel()
        elif self._bursting:
            self._wakeup.set()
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


class _SystemClock(trio.abc.Clock):
    """Trio's own clock stops while a task uses freezegun. The simulator has replaced that one already."""

    def start_clock(self) -> None:
        """This clock always runs."""

    def current_time(self) -> float:
        return system.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - system.monotonic()


class TrioLoop(BackgroundLoop):
    """A background loop that is a trio run."""

    def __init__(self, reactor: Reactor) -> None:
        super().__init__()
        self._poller = Poller(reactor)
        self._scope = trio.CancelScope()

    def _serve(self) -> None:
        trio.run(self._main, clock=_SystemClock() if system.owns_interpreter else None)

    async def _main(self) -> None:
        with self._scope:
            await self._poller.run(self._on_started)

    def _cancel(self) -> None:
        self._scope.cancel()

    def _call_soon(self, callback: Callable[[], object]) -> None:
        self._poller.call_soon(callback)
