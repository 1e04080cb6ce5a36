"""Runs generator tasks in a worker, streaming each item to the owner under backpressure.

Role: shell around `ownership/streams.Window`. `run` drives a generator in the thread that called the function. `arun`
drives one in an async actor (plain or `async def`, under asyncio or trio).

Rules:
- A task with a fixed number of returns may be a generator too. Each yielded value becomes return `index` at once, and
  is final. There is no backpressure, since the returns are few and all wanted. Values that the owner's socket cannot
  take go through the store.
- An item is serialised and sent like a return value; references in it are handed off first.
- The generator resumes only when the window has room. While waiting it releases its CPU, as in `get`. `StreamRead`
  arrives on the owner's link and is handled by the thread that reads it.
- A generator with no reader left is closed with GeneratorExit.
- An item is written at once if nothing was written in the last millisecond; otherwise with later items, or by the loop
  within 5 ms.

Rejected: a sender thread (a handoff per item); sending when the generator resumes (the reader would get each item only
on asking for the next).
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.ownership.streams import Window, item_id
from ftray.serialization.codec import serialize
from ftray.wire.messages import (
    DYNAMIC,
    IN_STORE,
    INLINE,
    STREAMING,
    PushActorTask,
    PushTask,
    StreamRead,
    TaskReturns,
    TaskYield,
    Value,
)
from ftray.wire.reactor import Link
from ftray.worker.runtime.context import current_task
from ftray.worker.runtime.fork_guard import end_child
from ftray.worker.runtime.waiting import Waiter, block

if TYPE_CHECKING:
    import asyncio

    from ftray.worker.execution.replies import Replies

log = logging.getLogger("ftray.worker")

FLUSH_BYTES = 65536
FLUSH_AFTER_S = 0.001
FLUSH_LATE_MS = 5
BACKLOG_BYTES = 8 << 20
"""Above this output backlog to the owner, the values of a fixed number of returns go to the store."""


class Flow:
    """The state of a running generator."""

    __slots__ = ("handed_off", "link", "message", "wake", "window")

    def __init__(self, link: Link, message: PushTask | PushActorTask, window: Window) -> None:
        self.link = link
        self.message = message
        self.window = window
        self.wake: Callable[[], None] | None = None
        """Wakes the wait for window space. Safe to call repeatedly."""
        self.handed_off = False

    @property
    def may_go_on(self) -> bool:
        """Whether the window has room, or waiting is pointless."""
        return self.window.has_room() or self.window.closed or self.link.closed


class Generators:
    """Drives this worker's generators and sends their items."""

    def __init__(self, replies: Replies) -> None:
        self.replies = replies
        self.executor = replies.executor
        self.core = replies.core
        self.reactor = replies.reactor
        self.flows: dict[tuple[bytes, int], Flow] = {}
        """By task and attempt."""
        self.yielded: dict[tuple[bytes, int], int] = {}
        """Items sent by each generator that raised, for its reply."""
        self.flushed = 0.0
        self.flush_late = False
        """A background flush is scheduled."""

    # --- in a thread -------------------------------------------------------------------------------------------------

    def run(self, link: Link, message: PushTask | PushActorTask, result: Any, started: float, held: bool) -> None:
        """Runs a generator to its end and replies. Raises its error, SerializationError naming an item, or TypeError if
        the result is not a generator."""
        iterator = iterate(result, message)
        del result
        flow = self._begin(link, message)
        window = flow.window
        try:
            while True:
                if not window.has_room():
                    self._wait(flow)
                if window.closed or link.closed:
                    break
                try:
                    item = next(iterator)
                except StopIteration:
                    break
                if self.executor.forked:
                    end_child()
                self._send(flow, item)
                item = None
            close(iterator)
            self._check_count(flow)
        except BaseException as error:
            self._failed(flow, error)
            item = None
            close_quietly(iterator)
            raise
        finally:
            self._end(flow)
        self._reply(flow, started, held)

    def _wait(self, flow: Flow) -> None:
        """Waits until the generator may be resumed."""
        core, executor = self.core, self.executor
        self._flush()
        timeout_s: float | None = core.runtime.config.block_notice_ms / 1000.0
        blocked = False
        started_s = 0.0
        try:
            while not flow.may_go_on:
                waiter = Waiter(1)
                flow.wake = functools.partial(_release, waiter)
                if flow.may_go_on or block(core.runtime.reactor, waiter, timeout_s):
                    continue
                if not blocked:
                    blocked = True
                    timeout_s = None
                    started_s = system.perf_counter()
                    executor.blocked()
                    self._watch_channels(True)
        finally:
            flow.wake = None
            if blocked:
                self._watch_channels(False)
                executor.unblocked()
                executor.events.waited(flow.message.task_id, started_s)

    def _watch_channels(self, on: bool) -> None:
        """Serves the task channels while an actor's main thread waits, as `blocked` does for tasks: the owner may die,
        or the socket may be full."""
        executor, core = self.executor, self.core
        if executor.actor is not None and system.get_ident() == executor.main_thread:
            with core.runtime.lock:
                if on:
                    core.runtime.reactor.watch(self.reactor._epoll.fileno(), self._serve_channels)
                else:
                    core.runtime.reactor.unwatch(self.reactor._epoll.fileno())

    def _serve_channels(self) -> None:
        """From the thread that drives the core's reactor, under its lock."""
        reactor = self.reactor
        with reactor.lock:
            reactor.handle(reactor.poll_events(0, 64))

    # --- in a coroutine ----------------------------------------------------------------------------------------------

    async def arun(
        self, link: Link, message: PushTask | PushActorTask, result: Any, started: float, held: bool
    ) -> None:
        """As `run`, in an event loop that must not be blocked."""
        is_async = hasattr(result, "__aiter__")
        iterator = result.__aiter__() if is_async else iterate(result, message)
        del result
        flow = self._begin(link, message)
        window = flow.window
        pause, wait = _primitives()
        try:
            while True:
                while not flow.may_go_on:
                    self._flush()
                    await wait(flow)
                if window.closed or link.closed:
                    break
                try:
                    item = await iterator.__anext__() if is_async else next(iterator)
                except (StopAsyncIteration, StopIteration):
                    break
                if self.executor.forked:
                    end_child()
                flushed = self._send(flow, item)
                item = None
                if flushed:
                    await pause()  # a generator that never awaits must not starve other calls
            if is_async:
                if hasattr(iterator, "aclose"):
                    await iterator.aclose()
            else:
                close(iterator)
            self._check_count(flow)
        except BaseException as error:
            self._failed(flow, error)
            item = None
            if not is_async:
                close_quietly(iterator)
            elif hasattr(iterator, "aclose"):
                try:
                    await iterator.aclose()
                except BaseException:  # report the first error
                    pass
            raise
        finally:
            flow.wake = None
            self._end(flow)
        self._reply(flow, started, held)

    # --- both --------------------------------------------------------------------------------------------------------

    def _begin(self, link: Link, message: PushTask | PushActorTask) -> Flow:
        config = self.core.runtime.config
        most = config.generator_ahead_max
        if message.num_returns > 0:
            window = Window(message.num_returns + 1, 0, sys.maxsize)
        else:
            window = Window(message.ahead_max or most, most, config.generator_ahead_bytes_max)
        flow = Flow(link, message, window)
        self.flows[message.task_id, message.attempt] = flow
        return flow

    def _end(self, flow: Flow) -> None:
        self.flows.pop((flow.message.task_id, flow.message.attempt), None)

    def _failed(self, flow: Flow, error: BaseException) -> None:
        message, sent = flow.message, flow.window.sent
        if message.num_returns < 0:
            self.yielded[message.task_id, message.attempt] = sent
        elif sent == message.num_returns and isinstance(error, Exception):
            # No return is left to carry the error.
            context = current_task.get()
            name = context.function_name if context is not None else "a generator"
            log.warning("%s failed after its %d values had been delivered: %r", name, sent, error)

    def _check_count(self, flow: Flow) -> None:
        """Raises ValueError when a generator has ended before it had yielded all returns."""
        count, sent = flow.message.num_returns, flow.window.sent
        if sent < count and not flow.window.closed and not flow.link.closed:
            values = "1 value" if sent == 1 else f"{sent} values"
            raise ValueError(f"num_returns is {count}, but the task yielded {values}")

    def _reply(self, flow: Flow, started: float, held: bool) -> None:
        replies, message = self.replies, flow.message
        if replies.exits:
            replies.leave_after()
        work_us = int((system.perf_counter() - started) * 1e6)
        answer = TaskReturns(message.task_id, work_us, (), exits=replies.exits, yielded=flow.window.sent)
        replies.reply(flow.link, message, answer, b"", held or flow.handed_off)

    def _send(self, flow: Flow, item: Any) -> bool:
        """Sends an item; returns whether it was written at once."""
        core, link, message, window = self.core, flow.link, flow.message, flow.window
        index = window.sent
        fixed = message.num_returns > 0
        if index == message.num_returns:
            raise ValueError(f"num_returns is {index}, but the task yielded more values")
        serialized = serialize(item, f"return value {index}" if fixed else f"item {index}")
        size = serialized.size
        refs = tuple(ref.wire() for ref in serialized.refs)
        if size <= core.runtime.config.inline_bytes_max and not (fixed and len(link.out) > BACKLOG_BYTES):
            data = serialized.to_bytes()
            value = Value(INLINE, size, b"", refs)
        else:
            object_id = item_id(message.task_id, message.num_returns, index)
            attempt = message.attempt if index >= message.kept else 0  # do not replace items the owner has
            core.objects.write(object_id, serialized, link.peer.worker_id, False, attempt, link.peer.node_id)
            data = b""
            value = Value(IN_STORE, size, core.runtime.node_id, refs)
        if refs:  # after every step that can fail or be interrupted, or they would leak
            token = (message.task_id, message.attempt, index)
            with core.runtime.lock:
                core.runtime.process_releases()
                if not link.closed and link.peer.worker_id not in core.liveness.dead:
                    core.runtime.table.hand_off(token, [ref.object_id for ref in refs], link.peer.worker_id)
                    flow.handed_off = True
                core.runtime.flush()
        window.yielded(size)
        reactor = self.reactor
        with reactor.lock:
            link.send(TaskYield(message.task_id, message.attempt, index, value), data)
            now = system.perf_counter()
            if now - self.flushed > FLUSH_AFTER_S or len(link.out) > FLUSH_BYTES or not data:
                self.flushed = now
                reactor.flush_dirty()
                if link.writing:
                    reactor.handle(reactor.poll_events(0, 64))  # the socket was full and may be writable again
                return True
        if not self.flush_late:
            self.flush_late = True
            with core.runtime.lock:
                core.runtime.reactor.call_later(FLUSH_LATE_MS, self._flush_now)
        return False

    def closed(self, link: Link) -> None:
        """Wakes the generators of a closed task channel, which have no reader. Under the channels' lock."""
        for flow in tuple(self.flows.values()):
            wake = flow.wake
            if flow.link is link and wake is not None:
                wake()

    def _flush(self) -> None:
        with self.reactor.lock:
            self.reactor.flush_dirty()

    def _flush_now(self) -> None:
        """From the loop, under the core's lock."""
        self.flush_late = False  # cleared first, so that a later item schedules another flush
        self._flush()

    # --- from owners -------------------------------------------------------------------------------------------------

    def told(self, message: StreamRead) -> None:
        """Records an owner's read progress, under the core's lock. Ignored if the generator has ended."""
        flow = self.flows.get((message.task_id, message.attempt))
        if flow is not None:
            flow.window.told(message.read)
            wake = flow.wake  # not cleared: it may be a newer one by then
            if wake is not None:
                wake()


def yields_returns(message: PushTask | PushActorTask, result: Any) -> bool:
    """Whether a task with a fixed number of returns, more than one, yields them one by one."""
    return message.num_returns > 1 and (
        hasattr(result, "__aiter__") or (hasattr(result, "__iter__") and not hasattr(result, "__len__"))
    )


def iterate(result: Any, message: PushTask | PushActorTask) -> Any:
    """The iterator of a generator task's result. Raises TypeError when it has none."""
    if inspect.isasyncgen(result):
        raise TypeError("an async generator must be a method of an async actor: there is no event loop here")
    if not hasattr(result, "__iter__") or isinstance(result, str | bytes | bytearray | dict):
        asked = {STREAMING: '"streaming"', DYNAMIC: '"dynamic"'}.get(message.num_returns, message.num_returns)
        raise TypeError(
            f"num_returns is {asked}, but the task returned one {type(result).__name__}: yield the values, or return "
            "an iterator of them"
        )
    return iter(result)


def close(iterator: Any) -> None:
    """Closes a generator. Propagates errors from its cleanup."""
    if hasattr(iterator, "close"):
        iterator.close()


def close_quietly(iterator: Any) -> None:
    """Closes a generator after an error, without masking that error."""
    try:
        close(iterator)
    except BaseException:
        pass


def _release(waiter: Waiter) -> None:
    """Ends a thread's wait. Two threads may call this at once."""
    waiter.remaining = 0
    try:
        waiter.lock.release()
    except RuntimeError:
        pass


def _primitives() -> tuple[Callable[[], Any], Callable[[Flow], Any]]:
    """The functions to yield control and to wait for window space in the running event loop."""
    import asyncio  # imported late: it is slow to import, and few workers need it

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        import trio

        return trio.lowlevel.checkpoint, _wait_in_trio
    return lambda: asyncio.sleep(0), _wait_in_asyncio


def _wake_future(event: asyncio.Future[None]) -> None:
    if not event.done():
        event.set_result(None)


async def _wait_in_asyncio(flow: Flow) -> None:
    import asyncio

    loop = asyncio.get_running_loop()
    event = loop.create_future()

    def wake() -> None:
        try:
            loop.call_soon_threadsafe(_wake_future, event)
        except RuntimeError:
            pass  # the loop is closed

    flow.wake = wake
    if not flow.may_go_on:
        await event


async def _wait_in_trio(flow: Flow) -> None:
    import trio

    event = trio.Event()
    token = trio.lowlevel.current_trio_token()

    def wake() -> None:
        try:
            token.run_sync_soon(event.set)
        except trio.RunFinishedError:
            pass

    flow.wake = wake
    if not flow.may_go_on:
        await event.wait()
