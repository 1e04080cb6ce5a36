"""Runs the calls of an async actor as asyncio tasks.

Role: shell, in the actor's worker; see `actor_loops.py`. The constructor runs in the main loop.

Rules: a reply is written at once if nothing else runs or the last write was over a millisecond ago. Otherwise it is
batched with the replies of that loop iteration. A background tick flushes replies that a CPU-bound coroutine delays.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.wire.messages import ActorCreation, PushActorTask
from ftray.wire.reactor import Link
from ftray.worker.actor_host.event_loops import LEAVE_S, Lane, LoopMode

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

FLUSH_AFTER_S = 0.001
TICK_MS = 25
"""Each tick wakes another thread, and only CPU-bound coroutines need it."""


class AsyncioLane(Lane):
    def __init__(self, mode: AsyncioMode, name: str, limit: int) -> None:
        super().__init__(mode, name, limit)
        self.loop = asyncio.new_event_loop()
        self.tasks: dict[asyncio.Task[None], tuple[Link, PushActorTask]] = {}
        self._flush_scheduled = False
        self._flushed_s = 0.0
        self._pause: asyncio.Future[None] | None = None
        """The future that `idle` awaits."""

    # --- from any thread ---------------------------------------------------------------------------------------------

    def soon(self, function: Callable[[], Any]) -> None:
        try:
            self.loop.call_soon_threadsafe(function)
        except RuntimeError:
            pass  # closed by user code

    def has(self, task_id: bytes) -> bool:
        return any(message.task_id == task_id for _, message in list(self.tasks.values()))

    def calls(self) -> Iterable[bytes]:
        return [message.task_id for _, message in list(self.tasks.values())]

    def run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

    # --- in the loop -------------------------------------------------------------------------------------------------

    def start(self, link: Link, message: PushActorTask, payload: Any) -> None:
        self.running += 1
        task = self.loop.create_task(self.call(link, message, payload))
        self.tasks[task] = (link, message)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        link, message = self.tasks.pop(task)
        executor = self.executor
        if executor.exiting:
            self.mode.exits()
        elif task.cancelled():  # before it started: `call` never ran
            with executor.core.runtime.lock:
                executor.replies.cancelled(link, message)
            self.answered()
        self.running -= 1
        if self.waiting:
            self.next()
        if self._pause is not None and not self.tasks:
            self.resume()

    def cancel(self, task_id: bytes) -> None:
        for task, (_, message) in self.tasks.items():
            if message.task_id == task_id:
                task.cancel()
                return

    def answered(self) -> None:
        now = system.perf_counter()
        if now - self._flushed_s > FLUSH_AFTER_S or (not self._flush_scheduled and len(self.tasks) < 2):
            self._flushed_s = now
            self.mode.flush()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self.loop.call_soon(self._flush)
            self.executor.ran += 1
            if not self.executor.ticking:
                self.executor.arm_tick()

    def _flush(self) -> None:
        self._flush_scheduled = False
        self.mode.flush()

    async def idle(self) -> None:
        """Returns when all calls are done, or the actor exits."""
        while self.tasks and not self.executor.exiting:
            self._pause = self.loop.create_future()
            await self._pause

    def resume(self) -> None:
        """Wakes `idle` to check again."""
        if self._pause is not None:
            self._pause.set_result(None)
            self._pause = None

    async def leave(self) -> None:
        """Cancels all calls and waits up to `LEAVE_S` for them."""
        tasks = list(self.tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=LEAVE_S)


class AsyncioMode(LoopMode):
    main: AsyncioLane
    others: list[AsyncioLane]  # type: ignore[assignment]

    def __init__(
        self, executor: Executor, spec: ActorCreation, cls: type, args: list[Any], kwargs: dict[str, Any]
    ) -> None:
        super().__init__(executor, spec, None)
        executor.tick_ms = TICK_MS
        self._loop = self.main.loop
        asyncio.set_event_loop(self._loop)

        async def construct() -> Any:
            return cls(*args, **kwargs)

        self.instance = self._loop.run_until_complete(construct())

    def make_lane(self, name: str, limit: int) -> Lane:
        return AsyncioLane(self, name, limit)

    def serve(self, executor: Executor) -> None:
        """Runs the loop until a control message or exit."""
        loop = self._loop
        self.in_loop = True
        if self.others:
            self.begin_reading()
            try:
                loop.run_forever()
            finally:
                self.in_loop = False
                self.end_reading()
        else:
            fd = executor.reactor._epoll.fileno()
            loop.add_reader(fd, self._readable)
            loop.call_soon(self._take)
            try:
                loop.run_forever()
            finally:
                self.in_loop = False
                loop.remove_reader(fd)
        if executor.exiting:
            self._leave()

    def _readable(self) -> None:
        self.read()
        self._take()

    def _take(self) -> None:
        executor, lane = self.executor, self.main
        while (item := executor._next()) is not None:
            link, message, payload = item
            if link is None:
                executor.put_back(item)
                self._loop.stop()
                return
            if lane.running < lane.limit and not executor.cancelled:
                lane.start(link, message, payload)
            else:
                self.arrived(link, message, payload)
        if executor.exiting:
            self._loop.stop()

    def stop_main(self) -> None:
        self.main.soon(self._stop)

    def _stop(self) -> None:
        if self.in_loop:
            self._loop.stop()

    def exits(self) -> None:
        if not self.in_loop:
            for lane in (self.main, *self.others):
                lane.soon(lane.resume)
        elif self.others:
            self.executor.wake()
        else:
            self._loop.stop()

    def _leave(self) -> None:
        """Cancels the running calls in all loops at once."""
        self.leave_in_time()
        leaving = [
            asyncio.run_coroutine_threadsafe(lane.leave(), lane.loop) for lane in self.others if lane.thread is not None
        ]
        self._loop.run_until_complete(self.main.leave())
        deadline = system.monotonic() + LEAVE_S
        for future in leaving:
            try:
                future.result(max(0.0, deadline - system.monotonic()))
            except TimeoutError:
                pass  # its loop is busy

    def finish(self, executor: Executor) -> None:
        async def all_idle() -> None:
            idle = [
                asyncio.wrap_future(asyncio.run_coroutine_threadsafe(lane.idle(), lane.loop))
                for lane in self.others
                if lane.thread is not None
            ]
            await asyncio.gather(self.main.idle(), *idle)

        self._loop.run_until_complete(all_idle())
        if executor.exiting:
            self._leave()
        self.flush()
