"""Async actors: what computes holds up neither other concurrency groups nor results that are done."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from typing import Any

import pytest
from support.processes import is_running, wait_for_none, wait_for_text

import ftray
from ftray import exceptions

pytestmark = pytest.mark.usefixtures("session")

LOOPS = pytest.mark.parametrize("loop", ["asyncio", "trio"])


async def pause(seconds: float = 0.001) -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        import trio

        await trio.sleep(seconds)
    else:
        await asyncio.sleep(seconds)


def compute_until(path: Path) -> str:
    """Keeps the interpreter busy."""
    n = 0
    while n % 100 or not path.exists():
        n += 1
    return threading.current_thread().name


class Groups:
    """The same methods in the default group and in another."""

    def __init__(self) -> None:
        self.waiting = self.pings = 0

    async def compute(self, path: Path, pings: int = 0) -> str:
        while self.pings < pings:
            await pause(0)
        return compute_until(path)

    async def ping(self) -> str:
        self.pings += 1
        return threading.current_thread().name

    async def pid(self) -> int:
        return os.getpid()

    async def wait(self) -> str:
        self.waiting += 1
        try:
            await pause(100)
        finally:
            self.waiting -= 1
        return "not cancelled"

    async def count(self, waiting: int) -> int:
        while self.waiting != waiting:
            await pause()
        return waiting

    async def leave(self) -> None:
        ftray.exit_actor()

    def plain(self, path: Path) -> str:
        return compute_until(path)

    async def items(self, path: Path) -> Any:
        yield "first"
        yield compute_until(path)

    async def write(self, path: Path) -> None:
        await pause(0.01)
        path.write_text(str(os.getpid()))


def groups(loop: str, **options: Any) -> Any:
    return ftray.remote(concurrency_groups={"a": 2, "b": 2}, event_loop=loop, **options)(Groups).remote()


def thread_of(group: str) -> str:
    return f"Groups.{group}" if group else "MainThread"


@LOOPS
def test_a_group_that_computes_holds_up_no_other(loop: str, tmp_path: Path) -> None:
    actor = groups(loop)
    for busy, free in (("", "a"), ("a", ""), ("a", "b")):
        path = tmp_path / f"{busy}-{free}"
        working = [
            actor.compute.options(concurrency_group=busy or None).remote(path),
            actor.plain.options(concurrency_group=busy or None).remote(path),
        ]
        ping = actor.ping.options(concurrency_group=free or None)
        assert ftray.get([ping.remote() for _ in range(3)], timeout=20) == [thread_of(free)] * 3
        path.touch()
        assert ftray.get(working, timeout=20) == [thread_of(busy)] * 2


@LOOPS
def test_calls_of_all_groups_are_cancelled_and_counted(loop: str) -> None:
    actor = groups(loop)
    refs = [actor.wait.options(concurrency_group=group).remote() for group in (None, "a", "b") for _ in range(2)]
    behind = actor.wait.options(concurrency_group="a").remote()  # the group is full
    assert ftray.get(actor.count.remote(6), timeout=20) == 6
    for ref in (behind, *refs):
        ftray.cancel(ref)
        with pytest.raises(exceptions.TaskCancelledError):
            ftray.get(ref, timeout=20)
    assert ftray.get(actor.count.remote(0), timeout=20) == 0


@LOOPS
@pytest.mark.parametrize("group", [None, "a"])
def test_an_actor_exits_from_any_group_whatever_the_others_do(loop: str, group: str | None) -> None:
    actor = groups(loop, max_restarts=1)
    pid = ftray.get(actor.pid.remote(), timeout=20)
    waiting = [actor.wait.options(concurrency_group=each).remote() for each in (None, "a", "b")]
    assert ftray.get(actor.count.remote(3), timeout=20) == 3
    leaving = actor.leave.options(concurrency_group=group).remote()
    for ref in (leaving, *waiting):
        with pytest.raises(exceptions.ActorDiedError, match="exit_actor"):
            ftray.get(ref, timeout=20)
    wait_for_none(lambda: is_running(pid), what="the actor's process")


def test_an_actor_exits_though_its_main_thread_computes(tmp_path: Path) -> None:
    """Both kinds of loop run at once, because each actor waits for its main thread before it exits."""
    actors = [groups("asyncio"), groups("trio")]
    pids = ftray.get([actor.pid.remote() for actor in actors], timeout=20)
    computing = [actor.compute.remote(tmp_path / "never") for actor in actors]
    leaving = [actor.leave.options(concurrency_group="a").remote() for actor in actors]
    for refs in zip(leaving, computing, strict=True):
        with pytest.raises(exceptions.ActorDiedError, match="exit_actor"):
            ftray.get(list(refs), timeout=20)
    wait_for_none(lambda: list(filter(is_running, pids)), what="the actors' processes")


@LOOPS
def test_calls_of_all_groups_are_done_before_the_last_handle_ends_the_actor(loop: str, tmp_path: Path) -> None:
    actor = groups(loop)
    paths = [tmp_path / str(n) for n in range(9)]
    for n, path in enumerate(paths):
        actor.write.options(concurrency_group=(None, "a", "b")[n % 3]).remote(path)
    del actor
    (pid,) = {int(wait_for_text(path)) for path in paths}
    wait_for_none(lambda: is_running(pid), what="the actor's process")


@pytest.mark.parametrize("kind", ["asyncio", "trio", "threads"])
def test_results_are_there_while_the_next_call_computes(kind: str, tmp_path: Path) -> None:
    class Plain:
        def plain(self, path: Path) -> str:
            return compute_until(path)

        def items(self, path: Path) -> Any:
            yield "first"
            yield compute_until(path)

    if kind == "threads":
        actor = ftray.remote(max_concurrency=3)(Plain).remote()
        quick = actor.__ftray_ready__
        busy = [actor.plain]
    else:
        actor = ftray.remote(event_loop=kind)(Groups).remote()
        quick = actor.ping.remote
        busy = [actor.compute, actor.plain] if kind == "asyncio" else [actor.compute]
    ftray.get(quick(), timeout=20)
    for number, method in enumerate(busy):
        path = tmp_path / str(number)
        done = [quick() for _ in range(5)]
        working = method.remote(path, 6) if kind != "threads" and not number else method.remote(path)
        ftray.get(done, timeout=20)
        path.touch()
        ftray.get(working, timeout=20)
    path = tmp_path / "items"
    items = actor.items.remote(path)
    assert ftray.get(next(items), timeout=20) == "first"
    path.touch()
    assert ftray.get(next(items), timeout=20)


class Ticket:
    """A value that happens to be awaitable."""

    def __await__(self):
        raise AssertionError("the actor awaited a return value")


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_plain_method_of_async_actor_returns_awaitable_values(library):
    @ftray.remote(event_loop=library)
    class Desk:
        async def work(self):
            return "awaited"

        def reference(self):
            return ftray.put("value")

        def ticket(self):
            return Ticket()

        def coroutine(self):
            return self.work()

        def future(self):
            return asyncio.ensure_future(self.work())

    desk = Desk.remote()
    reference = ftray.get(desk.reference.remote())
    assert isinstance(reference, ftray.ObjectRef) and ftray.get(reference) == "value"
    assert isinstance(ftray.get(desk.ticket.remote()), Ticket)
    assert ftray.get(desk.coroutine.remote()) == "awaited"
    if library == "asyncio":
        assert ftray.get(desk.future.remote()) == "awaited"


def test_other_threads_never_see_the_loop_of_a_live_actor_as_stopped(session):
    @ftray.remote
    class Watched:
        def __init__(self):
            import sys
            import threading

            sys.setswitchinterval(1e-6)
            self.seen = set()
            self.stop = threading.Event()
            loop = asyncio.get_running_loop()
            begun = threading.Event()

            def watch():
                while not self.stop.is_set():
                    self.seen.add(loop.is_running())
                    begun.set()

            threading.Thread(target=watch).start()
            begun.wait()

        async def result(self):
            self.stop.set()
            return self.seen

    assert ftray.get(Watched.remote().result.remote()) == {True}
