"""Runs the calls of an async actor as trio tasks.

Role: shell, in the actor's worker; see `actor_loops.py`. The constructor runs inside the main trio run, so it may
create objects that need one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import trio

from ftray import system
from ftray.wire.messages import ActorCreation, PushActorTask
from ftray.wire.reactor import Link
from ftray.worker.actor_host.event_loops import LEAVE_S, Lane, LoopMode
from ftray.worker.actor_host.modes import ActorMode

if TYPE_CHECKING:
    from ftray.worker.actor_host.startup import Birth
    from ftray.worker.execution.executor import Executor


LOOK_S = 0.01


class TrioLane(Lane):
    """Once `over` is set, the run ends after its current calls."""

    def __init__(self, mode: TrioMode, name: str, limit: int) -> None:
        super().__init__(mode, name, limit)
        self.over = trio.Event()
        self.nursery: trio.Nursery
        self._scopes: dict[bytes, trio.CancelScope] = {}
        self._token: trio.lowlevel.TrioToken | None = None
        self._functions: deque[Callable[[], Any]] = deque()

    # --- from any thread ---------------------------------------------------------------------------------------------

    def soon(self, function: Callable[[], Any]) -> None:
        self._functions.append(function)
        token = self._token  # None: the run has not started, and drains the queue when it does
        if token is not None:
            try:
                token.run_sync_soon(self._call_functions)
            except trio.RunFinishedError:
                pass

    def has(self, task_id: bytes) -> bool:
        return task_id in self._scopes

    def calls(self) -> Iterable[bytes]:
        return tuple(self._scopes)

    def run(self) -> None:
        trio.run(self._serve)

    async def _serve(self) -> None:
        async with trio.open_nursery() as nursery:
            self.opened(nursery)
            await self.over.wait()

    # --- in the loop -------------------------------------------------------------------------------------------------

    def opened(self, nursery: trio.Nursery) -> None:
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
        self._scopes[message.task_id] = scope
        self.nursery.start_soon(self._one, scope, link, message, payload)

    async def _one(self, scope: trio.CancelScope, link: Link, message: PushActorTask, payload: Any) -> None:
        try:
            with scope:
                await self.call(link, message, payload)
        finally:
            if self._scopes.get(message.task_id) is scope:
                del self._scopes[message.task_id]
            self.running -= 1
            if self.waiting:
                self.next()
            if self.executor.exiting:
                self.mode.exits()

    def cancel(self, task_id: bytes) -> None:
        scope = self._scopes.get(task_id)
        if scope is not None:
            scope.cancel()

    def answered(self) -> None:
        self.mode.flush()

    def leave(self) -> None:
        """Cancels all calls, and ends the run."""
        self.nursery.cancel_scope.cancel()


class TrioMode(LoopMode):
    """Runs an actor's constructor and calls under trio."""

    main: TrioLane
    others: list[TrioLane]  # type: ignore[assignment]

    def __init__(self, executor: Executor, spec: ActorCreation, birth: Birth) -> None:
        super().__init__(executor, spec, None)
        self._birth: Birth | None = birth

    def make_lane(self, name: str, limit: int) -> Lane:
        return TrioLane(self, name, limit)

    def serve(self, executor: Executor) -> None:
        trio.run(self._main)
        if executor.exiting:
            deadline = system.monotonic() + LEAVE_S
            for lane in self.others:
                if lane.thread is not None:
                    lane.thread.join(max(0.0, deadline - system.monotonic()))

    def _construct(self, cls: type, args: list[Any], kwargs: dict[str, Any]) -> ActorMode:
        self.instance = cls(*args, **kwargs)
        return self

    async def _main(self) -> None:
        """Serves until a control message or exit."""
        executor = self.executor
        if self._birth is not None:
            birth, self._birth = self._birth, None
            birth.run(self._construct)
        self.in_loop = True
        async with trio.open_nursery() as nursery:
            self.main.over = trio.Event()
            self.main.opened(nursery)
            if self.others:
                await self._several()
            else:
                await self._single()
            self.in_loop = False
            if executor.exiting:
                self.exits()
            # Else the nursery waits for the running calls, and those start the waiting ones.

    async def _single(self) -> None:
        executor = self.executor
        fd = executor.reactor._epoll.fileno()
        while not executor.exiting:
            item = executor._next()
            if item is None:
                await trio.lowlevel.wait_readable(fd)
                self.read()
                continue
            link, message, payload = item
            if link is None:
                executor.put_back(item)
                return
            self.arrived(link, message, payload)

    async def _several(self) -> None:
        self.begin_reading()
        try:
            await self.main.over.wait()
        finally:
            self.end_reading()
        if not self.executor.exiting:
            running = [lane for lane in self.others if lane.thread is not None]
            for lane in running:
                lane.soon(lane.over.set)
            # Their calls may need this loop's coroutines, which keep running.
            try:
                await trio.to_thread.run_sync(_join, running, abandon_on_cancel=True)
            except RuntimeError:  # no thread could be started
                while any(lane.thread is not None and lane.thread.is_alive() for lane in running):
                    await trio.sleep(LOOK_S)

    def exits(self) -> None:
        self.leave_in_time()
        for lane in (self.main, *self.others):
            lane.soon(lane.leave)

    def stop_main(self) -> None:
        self.main.soon(self.main.over.set)


def _join(lanes: list[TrioLane]) -> None:
    for lane in lanes:
        if lane.thread is not None:
            lane.thread.join()
