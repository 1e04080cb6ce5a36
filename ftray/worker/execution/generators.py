"""Runs generator tasks in a worker, streaming each item to the owner under backpressure.

Role: shell around `ownership/streams.Window`. `run` drives a generator in the thread that called the function. `arun`
drives one in an async actor (plain or `async def`, under asyncio or trio).

Rules:
- A task with a fixed number of returns may be a generator too. Each yielded value becomes return `index` at once, and
  is final. The last one is serialised at once too, but sent only when the generator has ended, so that a return is left
  to carry a late error. There is no backpressure, since the returns are few and all wanted. Values that the owner's
  socket cannot take go through the store.
- An item is serialised and sent like a return value; references in it are handed off first.
- The generator resumes only when the window has space. While waiting it releases its CPU, as in `get`. `StreamRead`
  arrives on the owner's link and is handled by the thread that reads it.
- It waits in the same way while its owner has paused it (`output_pauses.py`).
- A generator with no reader left is closed with GeneratorExit.
- An item is written at once if nothing was written in the last millisecond; otherwise with later items, or by the loop
  within 5 ms.

Rejected: a sender thread (a handoff per item); sending when the generator resumes (the reader would get each item only
on asking for the next).
"""

from __future__ import annotations

import functools
import inspect
import itertools
import sys
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any, NamedTuple

from msgspec import Struct

from ftray.base import system
from ftray.base.ids import value_id_of
from ftray.base.serialization.codec import Serialized, deserialize, serialize
from ftray.base.serialization.digests import digest_of
from ftray.base.wire.messages import DYNAMIC, IN_STORE, INLINE, STREAMING, StreamRead, TaskReturns, TaskYield, Value
from ftray.base.wire.reactor import Link, wake
from ftray.base.wire.values import UNCOMPARED
from ftray.exceptions import UsageTypeError
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.runtime.coroutines import checkpoint, waker
from ftray.owner.shell.runtime.fork_guard import end_child
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter, block
from ftray.owner.tasks.streams import Window, item_id
from ftray.worker.execution.attempt_clock import AttemptClock
from ftray.worker.execution.attempt_values import describe, digests_of_puts, restored
from ftray.worker.execution.cpu_release import CpuRelease
from ftray.worker.execution.output_pauses import OutputPauses
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.replies import MAX_CALLS, ReplySender
from ftray.worker.execution.state import Push, WorkerState

FLUSH_BYTES = 65536
FLUSH_AFTER_S = 0.001
FLUSH_DELAY_MS = 5
BACKLOG_BYTES = 8 << 20
"""Above this output backlog to the owner, the values of a fixed number of returns go to the store."""

yield_results: dict[str, Callable[[float], object]] = {}
"""By package: for its generators, makes the value of each `yield` from the seconds that storing the item took. In all
other generators `yield` gives None. These packages yield such timings between their data, so their items are not
compared with those of other attempts."""


class _PackedItem(NamedTuple):
    message: TaskYield
    data: bytes
    """The value, unless it is in the store."""
    refs: Sequence[Any]
    """The references in the value, which stay alive until they are handed off."""


class GeneratorRun(Struct, eq=False):
    link: Link
    message: Push
    window: Window
    paused: Container[bytes]
    is_compared: bool
    wake: Callable[[], None] = lambda: None
    """Wakes the wait for window space. Safe to call repeatedly."""
    handed_off: bool = False
    last: _PackedItem | None = None
    """The last of a fixed number of returns, until the generator ends."""

    @property
    def may_resume(self) -> bool:
        """Whether the window has space, or waiting is pointless."""
        has_room = self.window.has_room() and self.message.task_id not in self.paused
        return has_room or self.last is not None or self.window.closed or self.link.closed


class GeneratorRunner:
    """Drives this worker's generators and sends their items."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        receiver: TaskReceiver,
        replies: ReplySender,
        cpu: CpuRelease,
        objects: ObjectAccess,
        liveness: Liveness,
        clock: AttemptClock,
        pauses: OutputPauses,
    ) -> None:
        self._paused = pauses.current
        pauses.on_ended = self._wake_all
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._replies = replies
        self._cpu = cpu
        self._clock = clock
        self._objects = objects
        self._liveness = liveness
        receiver.close_callbacks.append(self._on_channel_closed)
        self.active: dict[tuple[bytes, int], GeneratorRun] = {}
        """By task and attempt."""
        self._flushed_s = 0.0
        self._flush_scheduled = False

    # --- in a thread -------------------------------------------------------------------------------------------------

    def run(self, link: Link, message: Push, result: Any, started: float, held: bool) -> None:
        """Runs a generator to its end and replies. Raises its error, SerializationError naming an item, or TypeError if
        the result is not a generator."""
        iterator = iterate(result, message)
        del result
        run = self._begin(link, message)
        window = run.window
        make_result = _yield_result_for(iterator) if yield_results else None
        run.is_compared &= make_result is None
        yield_result = None
        try:
            while True:
                if not window.has_room() or self._paused:
                    (self._wait_off_clock if getattr(message, "timed", False) else self._wait)(run)
                if window.closed or link.closed:
                    break
                try:
                    item = next(iterator) if yield_result is None else iterator.send(yield_result)
                except StopIteration:
                    break
                if self._state.forked:
                    end_child()
                if make_result is None:
                    self._send(run, item)
                else:
                    began_s = system.perf_counter()
                    self._send(run, item)
                    yield_result = make_result(system.perf_counter() - began_s)
                item = None
            close(iterator)
            self._announce_return(run)
            self._send_last(run)
        except BaseException:
            self._on_error(run)
            item = None
            close_quietly(iterator)
            raise
        finally:
            self._end(run)
        self._reply(run, started, held)

    def _wait_off_clock(self, run: GeneratorRun) -> None:
        """A slow reader must not make the task time out."""
        self._clock.pause(run.link, run.message.task_id)
        try:
            self._wait(run)
        finally:
            self._clock.resume(run.link, run.message.task_id)

    def _wait(self, run: GeneratorRun) -> None:
        self._receiver.flush_channels()
        if self._block(run, self._runtime.config.block_notice_ms / 1000.0):
            return
        started_s = system.perf_counter()
        runtime = self._runtime
        fd = self._receiver.reactor.events_fileno()
        # The loop serves an actor's channels meanwhile, as it does a task's: the owner may die, or the socket be full.
        serve = self._state.actor is not None and system.get_ident() == self._state.main_thread
        try:
            self._cpu.release()
            if serve:
                with runtime.lock:
                    runtime.reactor.watch(fd, self._receiver.handle_events)
            self._block(run, None)
        finally:
            if serve:
                with runtime.lock:
                    runtime.reactor.unwatch(fd)
            self._cpu.reacquire(run.message.task_id, started_s)

    def _block(self, run: GeneratorRun, timeout_s: float | None) -> bool:
        """False if no wakeup comes for `timeout_s`."""
        while not run.may_resume:
            waiter = Waiter(1)
            run.wake = functools.partial(_release, waiter)
            if not run.may_resume and not block(self._runtime.reactor, waiter, timeout_s):
                return False
        return True

    # --- in a coroutine ----------------------------------------------------------------------------------------------

    async def arun(self, link: Link, message: Push, result: Any, started: float, held: bool) -> None:
        """As `run`, in an event loop that must not be blocked."""
        is_async = hasattr(result, "__aiter__")
        iterator = result.__aiter__() if is_async else iterate(result, message)
        del result
        run = self._begin(link, message)
        window = run.window
        try:
            while True:
                while not run.may_resume:
                    self._receiver.flush_channels()
                    run.wake, woken = waker()
                    if not run.may_resume:
                        await woken()
                if window.closed or link.closed:
                    break
                try:
                    item = await iterator.__anext__() if is_async else next(iterator)
                except StopAsyncIteration, StopIteration:
                    break
                if self._state.forked:
                    end_child()
                flushed = self._send(run, item)
                item = None
                if flushed:
                    await checkpoint()  # a generator that never awaits must not starve other calls
            if is_async:
                if hasattr(iterator, "aclose"):
                    await iterator.aclose()
            else:
                close(iterator)
            self._announce_return(run)
            self._send_last(run)
        except BaseException:
            self._on_error(run)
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
            self._end(run)
        self._reply(run, started, held)

    # --- both --------------------------------------------------------------------------------------------------------

    def _announce_return(self, run: GeneratorRun) -> None:
        if run.message.attempt or self._state.announces_returns:
            self._runtime.features.before_call_returns(run.message, run.window.closed or run.link.closed)

    def _begin(self, link: Link, message: Push) -> GeneratorRun:
        config = self._runtime.config
        limit = config.generator_ahead_max
        if message.num_returns > 0:
            window = Window(message.num_returns + 1, 0, sys.maxsize)
        else:
            window = Window(message.ahead_max or limit, limit, config.generator_ahead_bytes_max)
        run = GeneratorRun(link, message, window, self._paused, self._objects.compares_attempts(message))
        self.active[message.task_id, message.attempt] = run
        return run

    def _end(self, run: GeneratorRun) -> None:
        self.active.pop((run.message.task_id, run.message.attempt), None)

    def _on_error(self, run: GeneratorRun) -> None:
        message = run.message
        sent = run.window.sent
        if run.last is not None and (value := run.last.message.value).kind == IN_STORE:
            self._objects.abandon((value_id_of(item_id(message.task_id, message.num_returns, sent), value.attempt),))
        run.last = None

    def _send_last(self, run: GeneratorRun) -> None:
        """Sends the last of a fixed number of returns. Raises ValueError if the generator has yielded too few."""
        last, run.last = run.last, None
        if last is not None:
            self._deliver(run, last)
        count = run.message.num_returns
        sent = run.window.sent
        if sent < count and not run.window.closed and not run.link.closed:
            values = "1 value" if sent == 1 else f"{sent} values"
            raise ValueError(f"num_returns is {count}, but the task yielded {values}")

    def _reply(self, run: GeneratorRun, started: float, held: bool) -> None:
        state = self._state
        message = run.message
        if self._runtime.features.watches_all:
            self._runtime.features.on_generator_ended(message)
        if state.last_task:
            state.retire(MAX_CALLS)
        work_us = int((system.perf_counter() - started) * 1e6)
        reply = TaskReturns(message.task_id, work_us, (), exits=state.last_task, yielded=run.window.sent)
        self._replies.send(run.link, message, reply, b"", held or run.handed_off)

    def _send(self, run: GeneratorRun, item: Any) -> bool:
        """Sends an item, or holds it if it is the last return. Returns whether it was written at once."""
        count = run.message.num_returns
        if run.last is not None:
            raise ValueError(f"num_returns is {count}, but the task yielded more values")
        packed = self._pack(run, item)
        if run.window.sent != count - 1:
            return self._deliver(run, packed)
        run.last = packed
        return False

    def _pack(self, run: GeneratorRun, item: Any) -> _PackedItem:
        """Serialises the next item, and stores it if it is large."""
        runtime = self._runtime
        message = run.message
        index = run.window.sent
        fixed = message.num_returns > 0
        if runtime.features.watches_all:
            runtime.features.on_value_returned(message, index, item)
        serialized = serialize(item, f"return value {index}" if fixed else f"item {index}", run.is_compared)
        if message.attempt:
            serialized = restored(self._objects, message, index, item, serialized)
        size = serialized.size
        refs = tuple(ref.wire() for ref in serialized.refs)
        if size <= runtime.config.inline_bytes_max and not (fixed and len(run.link.out) > BACKLOG_BYTES):
            data = serialized.to_bytes()
            yielded = TaskYield(message.task_id, message.attempt, index, Value(INLINE, size, b"", refs))
            inner = digests_of_puts(self._objects, message, serialized) if refs and run.is_compared else ()
            yielded.value.digest = digest_of(item, serialized, inner) if run.is_compared else UNCOMPARED
        else:
            data = b""
            yielded = self._store(run, index, item, serialized)
            yielded.value.refs = refs
        return _PackedItem(yielded, data, serialized.refs)

    def _deliver(self, run: GeneratorRun, packed: _PackedItem) -> bool:
        runtime = self._runtime
        link = run.link
        message = run.message
        yielded, data, _ = packed
        refs = yielded.value.refs
        if refs:
            with runtime.lock:
                rest = runtime.features.carry(refs, link.peer)
            if rest:
                runtime.wait_if_held_back(partial(runtime.features.holds_back_references, rest))
        reactor = self._receiver.reactor
        run.window.yielded(yielded.value.size)
        if refs:  # after every step that can fail or be interrupted, or they would leak
            token = (message.task_id, message.attempt, yielded.index)
            with runtime.lock:
                runtime.process_releases()
                if not (link.closed or self._state.muted) and link.peer.worker_id not in self._liveness.dead:
                    runtime.table.hand_off(token, [ref.object_id for ref in refs], link.peer.worker_id)
                    run.handed_off = True
                runtime.flush()
                with reactor.lock:  # Before the exit can see the hand-off (`ReplySender.mute`).
                    if not self._state.muted:
                        link.send(yielded, data)
        with reactor.lock:
            if not refs and not self._state.muted:
                link.send(yielded, data)
            now = system.perf_counter()
            flushes = now - self._flushed_s > FLUSH_AFTER_S or len(link.out) > FLUSH_BYTES or not data
            if flushes:
                self._flushed_s = now
                reactor.flush_dirty()
                if link.writing:
                    self._receiver.handle_events()  # the socket was full and may be writable again
        if not flushes and not self._flush_scheduled:
            self._flush_scheduled = True
            with runtime.lock:
                runtime.reactor.call_later(FLUSH_DELAY_MS, self._on_flush_timer)
        if runtime.features.watches_all:
            runtime.features.on_item_sent(message)
        return flushes

    def _store(self, run: GeneratorRun, index: int, item: Any, serialized: Serialized) -> TaskYield:
        """Writes an item to the store, and returns the message about it."""
        message = run.message
        owner = run.link.peer
        object_id = item_id(message.task_id, message.num_returns, index)
        value = self._objects.write_result(object_id, serialized, owner, message.attempt)
        yielded = TaskYield(message.task_id, message.attempt, index, value, *self._objects.store_report())
        if run.is_compared:
            has_digest = self._objects.needs_digests(message, owner)
            yielded.sample = describe(self._objects, message, value, item, serialized, has_digest)
        return yielded

    def _on_channel_closed(self, link: Link) -> None:
        """Wakes the generators of a closed task channel, which have no reader. Under the channels' lock."""
        for run in tuple(self.active.values()):
            if run.link is link:
                run.wake()

    def _wake_all(self) -> None:
        for run in tuple(self.active.values()):
            run.wake()

    def _on_flush_timer(self) -> None:
        """From the loop, under the runtime's lock."""
        self._flush_scheduled = False  # cleared first, so that a later item schedules another flush
        self._receiver.flush_channels()

    # --- from owners -------------------------------------------------------------------------------------------------

    def on_stream_read(self, message: StreamRead) -> None:
        """Records an owner's read progress, under the runtime's lock. Ignored if the generator has ended."""
        run = self.active.get((message.task_id, message.attempt))
        if run is not None:
            run.window.on_report(message.read)
            run.wake()


def yields_returns(message: Push, result: Any) -> bool:
    """Whether a task with a fixed number of returns, more than one, yields them one by one."""
    return message.num_returns > 1 and (
        hasattr(result, "__aiter__") or (hasattr(result, "__iter__") and not hasattr(result, "__len__"))
    )


def only_value(generator: Any) -> Any:
    """The value of a generator task with `num_returns=1`. Raises its error, or one for another number of values."""
    try:
        return _only(list(map(_copy_of, itertools.islice(generator, 2))), generator)
    finally:
        close_quietly(generator)


async def only_async_value(generator: Any) -> Any:
    """`only_value` of an async generator."""
    values = []
    try:
        async for value in generator:
            values.append(_copy_of(value))
            if len(values) > 1:
                break
    finally:
        await generator.aclose()
    return _only(values, generator)


def _copy_of(item: Any) -> Any:
    """Returns an item as it is now, since the rest of its generator may change it."""
    serialized = serialize(item, "return value")
    refs = {ref.binary(): ref for ref in serialized.refs}
    return deserialize(serialized.to_bytes(), lambda object_id, *_: refs[object_id])


def _only(values: list[Any], generator: Any) -> Any:
    if len(values) != 1:
        raise UsageTypeError(
            f"num_returns is 1, but the task returned the generator {generator.__name__}, which yields "
            f'{"more values" if values else "none"}: use num_returns="streaming" to get its items one by one, '
            "or return a list"
        )
    return values[0]


def iterate(result: Any, message: Push) -> Any:
    """The iterator of a generator task's result. Raises TypeError when it has none."""
    if inspect.isasyncgen(result):
        raise TypeError("an async generator must be a method of an async actor: there is no event loop here")
    if not hasattr(result, "__iter__") or isinstance(result, str | bytes | bytearray | dict):
        option = {STREAMING: '"streaming"', DYNAMIC: '"dynamic"'}.get(message.num_returns, message.num_returns)
        raise TypeError(
            f"num_returns is {option}, but the task returned one {type(result).__name__}: yield the values, or return "
            "an iterator of them"
        )
    return iter(result)


def _yield_result_for(iterator: Any) -> Callable[[float], object] | None:
    """The entry of `yield_results` for the package that defines a generator."""
    frame = getattr(iterator, "gi_frame", None)
    module = "" if frame is None else f"{frame.f_globals.get('__name__')}."
    return next((make for package, make in yield_results.items() if module.startswith(f"{package}.")), None)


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
    wake(waiter.lock)
