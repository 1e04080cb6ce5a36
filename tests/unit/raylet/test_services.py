"""The node's nursery: service tasks beside the task that drives the reactor."""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable, Iterator

import pytest
import trio
from support.wire_hosts import make_reactor

from ftray.base.wire import loop
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.threads import NoThreadError
from ftray.raylet.base import services as services_module
from ftray.raylet.base.services import Services


@pytest.fixture
def reactor() -> Iterator[Reactor]:
    made = make_reactor()
    yield made
    made.close()


@pytest.fixture
def services(reactor: Reactor) -> Services:
    return Services(reactor)


@pytest.fixture
def always_readable() -> Iterator[int]:
    fd = os.eventfd(1)
    yield fd
    os.close(fd)


def run(services: Services, body: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        with trio.fail_after(20):
            async with services.running():
                await body()
                await trio.lowlevel.checkpoint()

    trio.run(main)


def test_timers_of_tasks_and_of_other_threads_wake_the_poller(reactor: Reactor, services: Services) -> None:
    ran: list[int] = []

    def set_timer() -> None:
        with reactor.lock:
            reactor.call_later(0, lambda: ran.append(1))

    async def body() -> None:
        for count, start in enumerate((set_timer, threading.Thread(target=set_timer).start), 1):
            await trio.sleep(0.001)
            start()
            await services.wait_until(lambda count=count: len(ran) == count)
        assert not await services.wait_until(bool, 1)

    before = os.listdir("/proc/self/fd")
    run(services, body)
    assert reactor.on_earlier_timer is None and not reactor.reader.locked()
    assert os.listdir("/proc/self/fd") == before


@pytest.mark.parametrize("busy", [False, True])
def test_a_burst_ends_for_all_other_work(
    reactor: Reactor, services: Services, always_readable: int, monkeypatch: pytest.MonkeyPatch, busy: bool
) -> None:
    """Each kind of wait would otherwise last as long as the test may."""
    monkeypatch.setattr(loop, "BURST_MAX_S", 60.0)
    if busy:
        reactor.watch(always_readable, lambda: None)
    descriptor = os.eventfd(0)

    async def body() -> None:
        assert loop.scheduler_fd() is not None
        for _ in range(10):  # Trio runs the tasks of a batch in either order.
            reactor.call_later(0, (event := trio.Event()).set)
            await event.wait()
            reactor.call_later(0, lambda: None)
            await trio.lowlevel.checkpoint()
            await trio.sleep(0.001)
            reactor.call_later(0, lambda: os.eventfd_write(descriptor, 1))
            await trio.lowlevel.wait_readable(descriptor)
            os.eventfd_read(descriptor)
            reactor.call_later(0, (called := threading.Event()).set)
            await services.in_thread(called.wait)

    run(services, body)
    os.close(descriptor)


def test_the_poller_works_without_the_descriptor_of_trio(
    reactor: Reactor, services: Services, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "scheduler_fd", lambda: None)
    reactor.call_later(1, (called := threading.Event()).set)
    run(services, lambda: services.in_thread(called.wait))


def test_an_error_ends_only_its_task_and_not_periodic_work(reactor: Reactor, services: Services) -> None:
    async def fail() -> None:
        raise ValueError("task")

    async def body() -> None:
        await services.wait_until(lambda: reactor.handler_errors)
        calls = services.every(1, lambda: 1 / 0)
        while len(reactor.handler_errors) < 3:
            await trio.sleep(0.001)
        calls.cancel()

    services.start(fail)  # before the nursery opens
    reactor.call_later(1, lambda: None)
    run(services, body)
    assert reactor.handler_errors[0] == "ValueError('task')" and "ZeroDivisionError" in reactor.handler_errors[2]


def test_a_lack_of_threads_differs_from_an_error_in_the_thread(
    services: Services, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*args: object) -> None:
        raise RuntimeError("can't start new thread")

    async def body() -> None:
        with pytest.raises(RuntimeError, match="^can't start"):
            await services.in_thread(refuse)
        monkeypatch.setattr(trio._threads, "start_thread_soon", refuse)
        with pytest.raises(NoThreadError, match="pids.max"):
            await services.in_thread(int)

    run(services, body)


def test_a_hung_thread_does_not_block_the_stop(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services_module, "THREADS_STOP_S", 0.01)
    started = threading.Event()
    released = threading.Event()

    async def body() -> None:
        services.start(services.in_thread, lambda: (started.set(), released.wait(30)))
        await services.in_thread(started.wait)

    run(services, body)
    assert services.stopping and not released.is_set()
    released.set()
