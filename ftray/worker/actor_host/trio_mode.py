"""Runs the calls of an async actor as trio tasks.

Role: shell, in the actor's worker; see `event_loops.py`. The constructor runs inside the main trio run, so it may
create objects that need one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from ftray.base import system
from ftray.base.wire.messages import ActorCreation, PushActorTask
from ftray.base.wire.reactor import Link
from ftray.owner.shell.runtime.coroutines import construct
from ftray.worker.actor_host.event_loops import CANCEL_WAIT_S, Lane, LoopMode
from ftray.worker.actor_host.host import ActorHost
from ftray.worker.execution.state import ActorMode

Construct = Callable[[type, list[Any], dict[str, Any]], Awaitable[ActorMode]]
POLL_S = 0.01


class TrioLane(Lane):
    """Once `stopping` is set, the run ends after its current calls."""

    def __init__(self, mode: LoopMode, name: str, limit: int) -> None:
        super().__init__(mode, name, limit)
        self.stopping = trio.Event()
        self.nursery: trio.Nursery
        self._token: trio.lowlevel.TrioToken | None = None
        self._functions: deque[Callable[[], Any]] = deque()

    # --- from any thread ---------------------------------------------------------------------------------------------

    def call_soon(self, function: Callable[[], Any]) -> None:
        self._functions.append(function)
        token = self._token  # None: the run has not started, and drains the queue when it does
        if token is not None:
            try:
                token.run_sync_soon(self._call_functions)
            except trio.RunFinishedError:
                pass

    def run(self) -> None:
        trio.run(self._serve)

    async def _serve(self) -> None:
        async with trio.open_nursery() as nursery:
            self.open(nursery)
            await self.stopping.wait()

    # --- in the loop -------------------------------------------------------------------------------------------------

    def open(self, nursery: trio.Nursery) -> None:
        """Starts accepting calls into `nursery`."""
        self.nursery = nursery
        self._token = trio.lowlevel.current_trio_token()
        self._call_functions()

    def _call_functions(self) -> None:
        while self._functions:
            self._functions.popleft()()

    def start(self, link: Link, message: PushActorTask, payload: Any) -> None:
        self.running += 1
        scope = trio.CancelScope()
        self.cancellers[message.task_id] = scope
        self.nursery.start_soon(self._run_call, scope, link, message, payload)

    async def _run_call(self, scope: trio.CancelScope, link: Link, message: PushActorTask, payload: Any) -> None:
        try:
            with scope:
                await self.call(link, message, payload)
        finally:
            self.on_ended(message.task_id, scope)
            if self.host.state.exit_reason:
                self.mode.on_exit()

    def on_replied(self) -> None:
        self.host.flush()

    def cancel_all(self) -> None:
        """Cancels all calls, and ends the run."""
        self.nursery.cancel_scope.cancel()


class TrioMode(LoopMode):
    main: TrioLane
    others: list[TrioLane]  # type: ignore[assignment]

    def __init__(self, host: ActorHost, spec: ActorCreation, create: Callable[[Construct], Awaitable[None]]) -> None:
        super().__init__(host, spec, TrioLane)
        self._create: Callable[[Construct], Awaitable[None]] | None = create

    def serve(self) -> None:
        trio.run(self._main)
        if self.host.state.exit_reason:
            deadline = system.monotonic() + CANCEL_WAIT_S
            for lane in self.others:
                if lane.thread is not None:
                    lane.thread.join(max(0.0, deadline - system.monotonic()))

    async def _construct(self, cls: type, args: list[Any], kwargs: dict[str, Any]) -> ActorMode:
        self.instance = await construct(cls, args, kwargs)
        return self

    async def _main(self) -> None:
        """Serves until a control message or exit."""
        host = self.host
        if self._create is not None:
            create, self._create = self._create, None
            await create(self._construct)
        self.in_loop = True
        async with trio.open_nursery() as nursery:
            self.main.stopping = trio.Event()
            self.main.open(nursery)
            if self.others:
                await self._serve_with_reader()
            else:
                await self._serve_directly()
            self.in_loop = False
            if host.state.exit_reason:
                self.on_exit()
            # Else the nursery waits for the running calls, and those start the waiting ones.

    async def _serve_directly(self) -> None:
        host = self.host
        fd = host.fileno()
        while not host.state.exit_reason:
            item = host.next_call()
            if item is None:
                await trio.lowlevel.wait_readable(fd)
                self.host.poll(0)
                continue
            link, message, payload = item
            if link is None:
                host.put_back(item)
                return
            self.on_call(link, message, payload)

    async def _serve_with_reader(self) -> None:
        self.start_reader()
        try:
            await self.main.stopping.wait()
        finally:
            self.stop_reader()
        if not self.host.state.exit_reason:
            running = [lane for lane in self.others if lane.thread is not None]
            for lane in running:
                lane.call_soon(lane.stopping.set)
            # Their calls may need this loop's coroutines, which keep running.
            try:
                await trio.to_thread.run_sync(_join, running, abandon_on_cancel=True)
            except RuntimeError:  # no thread could be started
                while any(lane.thread is not None and lane.thread.is_alive() for lane in running):
                    await trio.sleep(POLL_S)

    def on_exit(self) -> None:
        self.limit_exit_time()
        for lane in (self.main, *self.others):
            lane.call_soon(lane.cancel_all)

    def stop_main(self) -> None:
        self.main.call_soon(self.main.stopping.set)


def _join(lanes: list[TrioLane]) -> None:
    for lane in lanes:
        if lane.thread is not None:
            lane.thread.join()
