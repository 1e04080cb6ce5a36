"""The node's trio nursery: the task that drives the reactor, and the service tasks of the components.

Role: shell. All tasks and all message handlers run in the node's main thread, so they interleave only at `await`.

Rules: a task touches reactor state only inside `with services.locked():`, which has no `await` in it. A task awaits at
least every few milliseconds, and leaves blocking calls to `in_thread`. An exception is an internal error of the
reactor, like a handler's.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import trio

from ftray.base.wire.loop import Poller
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.threads import NONE_LEFT, NoThreadError

log = logging.getLogger("ftray.raylet")


THREAD_RETRY_S = 0.5
THREADS_STOP_S = 2.0
"""How long a stopping node waits for its threads: a hung disk must not block its exit."""


class Services:
    """Starts tasks in the node's nursery. Only the main thread may use it."""

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._nursery: trio.Nursery | None = None
        self._queued: list[tuple[Any, ...]] = []
        """Tasks that were started before the nursery opened."""
        self._conditions: dict[trio.Event, Callable[[], object]] = {}
        self._threads: set[trio.CancelScope] = set()
        self.stopping = False
        """The tasks have been cancelled. Any thread may read it."""

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Drives the reactor and runs the tasks during the block, then cancels them and waits for them."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(Poller(self._reactor, self._check_conditions).run)
            while self._queued:
                nursery.start_soon(self._run_task, *self._queued.pop(0))
            try:
                yield
            finally:
                self._nursery = None
                self.stopping = True
                for scope in self._threads:
                    scope.deadline = trio.current_time() + THREADS_STOP_S
                nursery.cancel_scope.cancel()

    def start(self, task: Callable[..., Awaitable[object]], *args: object) -> trio.CancelScope:
        """Runs `task(*args)` until it returns, the returned scope is cancelled or the node stops. Constructors and
        handlers may call it."""
        scope = trio.CancelScope()
        if self._nursery is None:
            self._queued.append((scope, task, args))
        else:
            self._nursery.start_soon(self._run_task, scope, task, args, name=task)
        return scope

    def every(self, period_ms: float, callback: Callable[[], object]) -> trio.CancelScope:
        """Calls `callback` under the lock after each period, also if it has raised before."""

        async def repeat() -> None:
            while True:
                await trio.sleep(period_ms / 1000.0)
                with self.reporting_errors(), self.locked():
                    callback()

        return self.start(repeat)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Holds the reactor's lock, and then flushes the messages that were sent."""
        with self._reactor.lock:
            try:
                yield
            finally:
                self._reactor.flush_dirty()
        self._check_conditions()

    async def wait_until(self, condition: Callable[[], object], timeout_ms: float = math.inf) -> bool:
        """Waits until handlers, timers or `locked` blocks have made a cheap condition true. False on timeout."""
        with trio.move_on_after(timeout_ms / 1000.0):
            while not condition():
                event = trio.Event()
                self._conditions[event] = condition
                try:
                    await event.wait()
                finally:
                    del self._conditions[event]
        return bool(condition())

    async def in_thread[T](self, function: Callable[..., T], *args: object) -> T:
        """Calls a blocking function in a thread. Cancellation waits for it, so a long one should poll `stopping`.
        Raises NoThreadError, before the call, if the system has no thread left."""
        called = False

        def call() -> T:
            nonlocal called
            called = True
            return function(*args)

        await trio.lowlevel.checkpoint_if_cancelled()
        deadline = trio.current_time() + THREADS_STOP_S if self.stopping else math.inf
        with trio.CancelScope(deadline=deadline, shield=True) as scope:
            self._threads.add(scope)
            try:
                return await trio.to_thread.run_sync(call, abandon_on_cancel=True, thread_name="ftray-blocking")
            except RuntimeError:
                if called:
                    raise
                raise NoThreadError(f"a thread can't be started: {NONE_LEFT}") from None
            finally:
                self._threads.remove(scope)
        log.warning("the node stops without waiting for a blocked thread: its disk may not respond")
        await trio.lowlevel.checkpoint_if_cancelled()
        raise TimeoutError("the node is stopping")

    async def in_thread_when_possible[T](self, function: Callable[..., T], *args: object) -> T:
        """Works like `in_thread`, but retries until a thread can be started."""
        while True:
            try:
                return await self.in_thread(function, *args)
            except NoThreadError as error:
                log.warning("disk work is delayed: %s", error)
            await trio.sleep(THREAD_RETRY_S)

    def in_background[T](self, function: Callable[[], T], done: Callable[[T], None]) -> None:
        """Calls a blocking function in a thread, and then `done` with its result under the lock."""

        async def run() -> None:
            result = await self.in_thread_when_possible(function)
            with self.locked():
                done(result)

        self.start(run)

    async def _run_task(self, scope: trio.CancelScope, task: Callable[..., Awaitable[object]], args: Any) -> None:
        with self.reporting_errors(), scope:
            await task(*args)

    @contextlib.contextmanager
    def reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._reactor.internal_error("a service task", error)

    def _check_conditions(self) -> None:
        for event, condition in self._conditions.items():
            if condition():
                event.set()
