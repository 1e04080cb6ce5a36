"""Runs the calls of an async actor as asyncio tasks.

Role: shell, in the actor's worker; see `event_loops.py`. The constructor runs in the main loop.

Rules: a reply is written at once if nothing else runs or the last write was over a millisecond ago. Otherwise it is
batched with the replies of that loop iteration. A background flush writes replies that a CPU-bound coroutine delays.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.base.wire.messages import ActorCreation, PushActorTask
from ftray.base.wire.reactor import Link
from ftray.owner.shell.runtime.coroutines import construct
from ftray.worker.actor_host.event_loops import CANCEL_WAIT_S, Lane, LoopMode
from ftray.worker.actor_host.host import ActorHost

FLUSH_AFTER_S = 0.001
FLUSH_INTERVAL_MS = 25
"""Each background flush wakes another thread, and only CPU-bound coroutines need it."""


class AsyncioLane(Lane):
    def __init__(self, mode: LoopMode, name: str, limit: int) -> None:
        super().__init__(mode, name, limit)
        self.loop = asyncio.new_event_loop()
        self.tasks: dict[asyncio.Task[None], tuple[Link, PushActorTask]] = {}
        self._flush_scheduled = False
        self._flushed_s = 0.0
        self._pause: asyncio.Future[None] | None = None
        """The future that `idle` awaits."""

    # --- from any thread ---------------------------------------------------------------------------------------------

    def call_soon(self, function: Callable[[], Any]) -> None:
        try:
            self.loop.call_soon_threadsafe(function)
        except RuntimeError:
            pass  # closed by user code

    def run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

    # --- in the loop -------------------------------------------------------------------------------------------------

    def start(self, link: Link, message: PushActorTask, payload: Any) -> None:
        self.running += 1
        task = self.loop.create_task(self.call(link, message, payload))
        self.tasks[task] = (link, message)
        self.cancellers[message.task_id] = task
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        link, message = self.tasks.pop(task)
        host = self.host
        if host.state.exit_reason:
            self.mode.on_exit()
        elif task.cancelled():  # before it started: `call` never ran
            host.reply_cancelled(link, message)
            self.on_replied()
        elif isinstance(error := task.exception(), Exception):  # Not the method's, which `call` has answered.
            host.runtime.reactor.internal_error("a call of the actor", error)
        self.on_ended(message.task_id, task)
        if self._pause is not None and not self.tasks:
            self.resume()

    def on_replied(self) -> None:
        now = system.perf_counter()
        if now - self._flushed_s > FLUSH_AFTER_S or (not self._flush_scheduled and len(self.tasks) < 2):
            self._flushed_s = now
            self.host.flush()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self.loop.call_soon(self._flush)
            self.host.schedule_flush()

    def _flush(self) -> None:
        self._flush_scheduled = False
        self.host.flush()

    async def idle(self) -> None:
        """Returns when all calls are done, or the actor exits."""
        while self.tasks and not self.host.state.exit_reason:
            self._pause = self.loop.create_future()
            await self._pause

    def resume(self) -> None:
        """Wakes `idle` to check again."""
        if self._pause is not None:
            self._pause.set_result(None)
            self._pause = None

    async def cancel_all(self) -> None:
        """Cancels all calls and waits up to `CANCEL_WAIT_S` for them."""
        tasks = list(self.tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=CANCEL_WAIT_S)


class AsyncioMode(LoopMode):
    main: AsyncioLane
    others: list[AsyncioLane]  # type: ignore[assignment]

    def __init__(
        self, host: ActorHost, spec: ActorCreation, cls: type, args: list[Any], kwargs: dict[str, Any]
    ) -> None:
        super().__init__(host, spec, AsyncioLane)
        host.set_flush_interval(FLUSH_INTERVAL_MS)
        self._loop = self.main.loop
        asyncio.set_event_loop(self._loop)
        self._hide_pauses()
        self.instance = self._loop.run_until_complete(construct(cls, args, kwargs))

    def _hide_pauses(self) -> None:
        """The loop pauses after the constructor and for control messages, but runs all that it is given. Other threads
        ask whether it runs before they hand it work, as Ray Serve's do, and would take a pause for its end."""
        loop = self._loop
        state = self.host.state
        own_thread = system.get_ident()
        is_running = loop.is_running
        runs = lambda: is_running() or not (system.get_ident() == own_thread or state.exit_reason)  # noqa: E731
        with contextlib.suppress(AttributeError):  # A loop of another class may have no attributes of its own.
            loop.is_running = runs  # type: ignore[method-assign]

    def serve(self) -> None:
        """Runs the loop until a control message or exit."""
        host = self.host
        loop = self._loop
        self.in_loop = True
        if self.others:
            self.start_reader()
            try:
                loop.run_forever()
            finally:
                self.in_loop = False
                self.stop_reader()
        else:
            fd = host.fileno()
            loop.add_reader(fd, self._on_readable)
            loop.call_soon(self._take)
            try:
                loop.run_forever()
            finally:
                self.in_loop = False
                loop.remove_reader(fd)
        if host.state.exit_reason:
            self._cancel_all()

    def _on_readable(self) -> None:
        self.host.poll(0)
        self._take()

    def _take(self) -> None:
        host = self.host
        lane = self.main
        while (item := host.next_call()) is not None:
            link, message, payload = item
            if link is None:
                host.put_back(item)
                self._loop.stop()
                return
            if lane.running < lane.limit and not host.state.cancelled:
                lane.start(link, message, payload)
            else:
                self.on_call(link, message, payload)
        if host.state.exit_reason:
            self._loop.stop()

    def stop_main(self) -> None:
        self.main.call_soon(self._stop)

    def _stop(self) -> None:
        if self.in_loop:
            self._loop.stop()

    def on_exit(self) -> None:
        if not self.in_loop:
            for lane in (self.main, *self.others):
                lane.call_soon(lane.resume)
        elif self.others:
            self.host.wake()
        else:
            self._loop.stop()

    def _cancel_all(self) -> None:
        """Cancels the running calls in all loops at once."""
        self.limit_exit_time()
        cancellations = [
            asyncio.run_coroutine_threadsafe(lane.cancel_all(), lane.loop)
            for lane in self.others
            if lane.thread is not None
        ]
        self._loop.run_until_complete(self.main.cancel_all())
        deadline = system.monotonic() + CANCEL_WAIT_S
        for future in cancellations:
            try:
                future.result(max(0.0, deadline - system.monotonic()))
            except TimeoutError:
                pass  # its loop is busy

    def finish(self) -> None:
        async def all_idle() -> None:
            idle = [
                asyncio.wrap_future(asyncio.run_coroutine_threadsafe(lane.idle(), lane.loop))
                for lane in self.others
                if lane.thread is not None
            ]
            await asyncio.gather(self.main.idle(), *idle)

        self._loop.run_until_complete(all_idle())
        if self.host.state.exit_reason:
            self._cancel_all()
        self.host.flush()
