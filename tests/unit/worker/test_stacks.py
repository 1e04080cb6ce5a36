"""Stack traces of the threads and coroutines of a process."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import trio
from support.processes import wait_until

from ftray.worker.diagnostics.stacks import snapshot


class Waiting:
    """A coroutine in a thread of its own, three calls deep, until it is released."""

    def __init__(self) -> None:
        self.go: Callable[[], Any]

    async def in_asyncio(self) -> None:
        over = asyncio.Event()
        loop = asyncio.get_running_loop()
        self.go = lambda: loop.call_soon_threadsafe(over.set)
        await self.deeper(over)

    async def in_trio(self) -> None:
        over = trio.Event()
        token = trio.lowlevel.current_trio_token()
        self.go = lambda: trio.from_thread.run_sync(over.set, trio_token=token)
        await self.deeper(over)

    async def deeper(self, over: Any) -> None:
        async for _ in self.steps(over):
            pass

    async def steps(self, over: Any) -> Any:
        await over.wait()
        yield


@contextmanager
def running(target: Callable[[], Any]) -> Iterator[None]:
    thread = threading.Thread(target=target, name="loop of this test")
    thread.start()
    yield
    thread.join()


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_coroutines_are_found_where_they_wait(library: str) -> None:
    waiting = Waiting()

    def run() -> None:
        if library == "asyncio":
            asyncio.run(waiting.in_asyncio())
        else:
            trio.run(waiting.in_trio)

    def found() -> list[str]:
        rows = [row["frames"] for row in snapshot(0) if row["thread"].startswith("loop of this test: ")]
        return next((frames for frames in rows if any("steps" in frame for frame in frames)), [])

    with running(run):
        frames = wait_until(found)
        waiting.go()
    names = [frame.split()[-1] for frame in frames if "test_stacks" in frame]
    assert names[:3] == ["steps", "deeper", f"in_{library}"]


def test_the_main_thread_comes_first_and_the_limit_holds() -> None:
    assert snapshot(1)[0]["thread"] == "MainThread"
    assert len(snapshot(1)) == 1
