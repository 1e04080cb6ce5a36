"""The event loop of a local-mode async actor, in its own thread.

Role: shell. A call runs until it finishes or suspends; then the driver continues concurrently with it. Calls are
therefore serial unless they wait for each other, as a queue's calls do.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Protocol

ITERATIONS_MAX = 50
"""A coroutine that is unfinished after this many loop iterations counts as suspended."""
Work = Callable[[], Coroutine[Any, Any, Any]]


class Loop(Protocol):
    """The interface of an actor's event loop."""

    def begin(self, work: Work) -> Callable[[], None]:
        """Runs a coroutine, which must not raise, until it finishes or suspends. Returns a cancel function."""

    async def sleep(self, seconds: float) -> None:
        """Suspends a coroutine of this loop."""

    def stop(self) -> None:
        """Stops the loop and its tasks. Thread-safe."""


def run_to_completion(loop: Loop, work: Work) -> Any:
    """Runs a coroutine to completion and returns its result. Propagates its exception."""
    outcome: Future[Any] = Future()

    async def run() -> None:
        try:
            outcome.set_result(await work())
        except BaseException as error:
            outcome.set_exception(error)

    loop.begin(run)
    return outcome.result()


class AsyncioLoop:
    def __init__(self, name: str) -> None:
        import asyncio

        self._asyncio = asyncio
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio = self._asyncio
        loop = self._loop
        asyncio.set_event_loop(loop)
        loop.run_forever()
        left = asyncio.all_tasks(loop)
        for task in left:
            task.cancel()
        loop.run_until_complete(asyncio.gather(*left, return_exceptions=True))
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()

    def begin(self, work: Work) -> Callable[[], None]:
        waits = threading.Event()
        tasks: list[Any] = []

        def start() -> None:
            task = self._loop.create_task(work())
            task.add_done_callback(lambda _: waits.set())
            tasks.extend((task, self._loop.create_task(_detect_suspension(waits, lambda: self._asyncio.sleep(0)))))

        if threading.current_thread() is self._thread:
            start()  # an actor is calling itself: the caller continues first
        else:
            self._loop.call_soon_threadsafe(start)
            waits.wait()

        def cancel() -> None:
            self._loop.call_soon_threadsafe(tasks[0].cancel)

        return cancel

    async def sleep(self, seconds: float) -> None:
        await self._asyncio.sleep(seconds)

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)


class TrioLoop:
    def __init__(self, name: str) -> None:
        import trio

        self._trio = trio
        self._nursery: Any = None
        self._token: Any = None
        ready = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run, ready), name=name, daemon=True)
        self._thread.start()
        ready.wait()

    async def _run(self, ready: threading.Event) -> None:
        self._token = self._trio.lowlevel.current_trio_token()
        async with self._trio.open_nursery() as self._nursery:
            ready.set()
            await self._trio.sleep_forever()

    def begin(self, work: Work) -> Callable[[], None]:
        waits = threading.Event()
        scope = self._trio.CancelScope()

        async def run() -> None:
            with scope:
                await work()
            waits.set()

        def start() -> None:
            self._nursery.start_soon(run)
            self._nursery.start_soon(_detect_suspension, waits, self._trio.lowlevel.checkpoint)

        if threading.current_thread() is self._thread:
            start()
        else:
            self._token.run_sync_soon(start)
            waits.wait()
        return lambda: self._token.run_sync_soon(scope.cancel)

    async def sleep(self, seconds: float) -> None:
        await self._trio.sleep(seconds)

    def stop(self) -> None:
        self._token.run_sync_soon(self._nursery.cancel_scope.cancel)


async def _detect_suspension(waits: threading.Event, turn: Callable[[], Awaitable[None]]) -> None:
    """Yields to other tasks, and sets `waits` if the call is still unfinished after `ITERATIONS_MAX` iterations."""
    for _ in range(ITERATIONS_MAX):
        if waits.is_set():
            return
        await turn()
    waits.set()
