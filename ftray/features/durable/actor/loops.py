"""The event loop of an async durable actor, which runs only while the main thread lets it.

Role: shell. The loop runs during a coroutine method, and between calls for the actor's background tasks. Otherwise it
is paused, so the state does not change while it is pickled.

Rejected: a trio run for each call (it would end the background tasks, and finalize the generators that a method still
reads); serving calls inside the loop (actors without one would pay for that).
"""

from __future__ import annotations

import selectors
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any, Protocol

from ftray.base import system
from ftray.base.wire.threads import start_thread
from ftray.owner.shell.runtime.context import current_task

if TYPE_CHECKING:
    import trio


class PausedLoop(Protocol):
    @property
    def has_tasks(self) -> bool:
        """Whether background tasks exist."""

    @property
    def may_have_work(self) -> bool:
        """Whether `idle` could run anything."""

    def run(self, awaitable: Awaitable[Any]) -> Any:
        """Runs the loop until the awaitable has its result."""

    def idle(self, timeout_s: float | None) -> bool:
        """Waits until a call has arrived, the time is up, or background work has run. Returns whether it has."""

    def cancel_tasks(self) -> None:
        """Ends the background tasks."""


def paused_loop(library: str, calls_fd: int) -> PausedLoop:
    """Creates the event loop of this library. `calls_fd` is readable when the main thread has something to do."""
    return TrioLoop(calls_fd) if library == "trio" else AsyncioLoop(calls_fd)


def blocking_iterator(iterator: AsyncIterator[Any], loop: PausedLoop) -> Iterator[Any]:
    end = object()
    try:
        while (item := loop.run(anext(iterator, end))) is not end:
            yield item
    except GeneratorExit:
        if (close := getattr(iterator, "aclose", None)) is not None:
            loop.run(close())
        raise


async def _awaited(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


class _IdleSelector(selectors.EpollSelector):
    """A selector that lets an idle loop return to the main thread. asyncio tells only its selector when it next has
    work. While `idle`, this one also waits for calls, and makes the iteration the last one."""

    def __init__(self, calls_fd: int, stop_loop: Callable[[], None]) -> None:
        super().__init__()
        self._stop_loop = stop_loop
        self._both = selectors.EpollSelector()
        for fd in (self.fileno(), calls_fd):
            self._both.register(fd, selectors.EVENT_READ)
        self.idle = self.had_work = False
        self.limit_s: float | None = None

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not self.idle:
            return super().select(timeout)
        self._stop_loop()
        started_s = system.monotonic()
        if timeout != 0:
            self._both.select(min((x for x in (timeout, self.limit_s) if x is not None), default=None))
        events = super().select(0)
        self.had_work = bool(events) or (timeout is not None and system.monotonic() - started_s >= timeout - 0.001)
        return events


class AsyncioLoop:
    may_have_work = True
    """An asyncio loop may always have work, because a timer or another thread needs no task to give it some."""

    def __init__(self, calls_fd: int) -> None:
        import asyncio  # slow to import

        from ftray.features.durable.pickling import task_holds

        self._selector = _IdleSelector(calls_fd, lambda: self._loop.stop())
        self._loop = asyncio.SelectorEventLoop(self._selector)
        self._all_tasks = asyncio.all_tasks
        asyncio.set_event_loop(self._loop)
        task_holds.watch(self._loop)

    @property
    def has_tasks(self) -> bool:
        return bool(self._all_tasks(self._loop))

    def run(self, awaitable: Awaitable[Any]) -> Any:
        return self._loop.run_until_complete(_awaited(awaitable))

    def idle(self, timeout_s: float | None) -> bool:
        selector = self._selector
        selector.idle = True
        selector.limit_s = timeout_s
        try:
            self._loop.run_forever()
        finally:
            selector.idle = False
        return selector.had_work

    def cancel_tasks(self) -> None:
        for task in self._all_tasks(self._loop):
            task.cancel()


class TrioLoop:
    """A trio run cannot be left and entered again. It has a thread, which takes turns with the main thread.

    One task runs all jobs, so an async generator's nurseries and cancel scopes stay in the task that opened them.
    """

    def __init__(self, calls_fd: int) -> None:
        self._calls_fd = calls_fd
        self._loop_turn = system.Lock()
        self._main_turn = system.Lock()
        self._loop_turn.acquire()
        self._main_turn.acquire()
        self._is_running = self.has_tasks = False
        self._job: tuple[Awaitable[Any], Any] | None = None
        self._outcome: tuple[Any, BaseException | None] = None, None
        self._root: trio.lowlevel.Task | None = None
        self._idle: trio.CancelScope | None = None
        self._had_work = False

    @property
    def may_have_work(self) -> bool:
        return self.has_tasks

    def run(self, awaitable: Awaitable[Any]) -> Any:
        if not self._is_running:
            self._is_running = True
            start_thread("ftray-durable-trio", self._run_loop)
        return self._take_turn((awaitable, current_task.get()))

    def idle(self, timeout_s: float | None) -> bool:
        self._had_work = False
        self.run(self._wait(timeout_s))
        return self._had_work

    def cancel_tasks(self) -> None:
        if self.has_tasks:
            self._take_turn(None)

    def _take_turn(self, job: tuple[Awaitable[Any], Any] | None) -> Any:
        self._job = job
        del job
        self._loop_turn.release()
        self._main_turn.acquire()
        (result, error), self._outcome = self._outcome, (None, None)
        if error is not None:
            try:
                raise error
            finally:
                del error  # its traceback has this frame
        return result

    # --- in the loop's thread ----------------------------------------------------------------------------------------

    def _run_loop(self) -> None:
        import trio

        try:
            trio.run(self._serve, instruments=[self])  # type: ignore[list-item]
        except BaseException as error:  # a background task has raised
            self._outcome = None, error
        self._is_running = self.has_tasks = False
        self._main_turn.release()

    async def _serve(self) -> None:
        import trio

        self._root = trio.lowlevel.current_task()
        own_tasks = trio.lowlevel.current_statistics().tasks_living
        while self._loop_turn.acquire() and self._job is not None:
            (awaitable, context), self._job = self._job, None
            current_task.set(context)
            try:
                self._outcome = await awaitable, None
            except trio.Cancelled:
                raise
            except BaseException as error:
                self._outcome = None, error
            del awaitable
            self.has_tasks = trio.lowlevel.current_statistics().tasks_living > own_tasks
            self._main_turn.release()

    async def _wait(self, timeout_s: float | None) -> None:
        import trio

        with trio.move_on_after(float("inf") if timeout_s is None else timeout_s) as self._idle:
            try:
                await trio.lowlevel.wait_readable(self._calls_fd)
            finally:
                self._idle = None

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Notes that a background task has run. trio calls this method, because the loop is its instrument."""
        if task is not self._root:
            self._had_work = True
            if self._idle is not None:
                self._idle.cancel()
