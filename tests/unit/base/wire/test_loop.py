"""The background loops of drivers and workers."""

from __future__ import annotations

import errno
import os
import queue
import select
import signal
import threading
from collections.abc import Callable, Iterator

import pytest
import trio
from support.wire_hosts import make_reactor

from ftray.base import system
from ftray.base.wire.background import BackgroundLoop, PlainLoop
from ftray.base.wire.loop import TrioLoop
from ftray.base.wire.reactor import Reactor


@pytest.fixture
def reactor() -> Iterator[Reactor]:
    made = make_reactor()
    yield made
    made.close()


@pytest.fixture(params=[PlainLoop, TrioLoop])
def loop(request: pytest.FixtureRequest, reactor: Reactor) -> BackgroundLoop:
    return request.param(reactor)


def later(reactor: Reactor, fn: Callable[[], object], delay_ms: float = 0.0) -> None:
    """As any thread may ask for it."""
    with reactor.lock:
        reactor.call_later(delay_ms, fn)  # type: ignore[arg-type]


def descriptors() -> list[str]:
    return sorted(os.listdir("/proc/self/fd"))


def test_the_thread_serves_timers_and_descriptors_and_leaves_nothing(reactor: Reactor, loop: BackgroundLoop) -> None:
    before = descriptors()
    loop.start()
    for delay_ms in (0, 1):
        ran = threading.Event()
        later(reactor, ran.set, delay_ms)  # it would sleep for an hour otherwise
        assert ran.wait(10)
    read, write = os.pipe()
    told = threading.Event()

    def hear() -> None:
        os.read(read, 10)
        told.set()

    with reactor.lock:
        reactor.watch(read, hear)
    os.write(write, b"x")
    assert told.wait(10)
    with reactor.lock:
        reactor.unwatch(read)
    os.close(read)
    os.close(write)
    loop.stop()
    loop.stop()
    assert reactor.on_earlier_timer is None
    assert descriptors() == before
    later(reactor, lambda: None)  # wakes nobody


def test_timers_run_while_a_user_thread_reads(reactor: Reactor, loop: BackgroundLoop) -> None:
    loop.start()
    ran = threading.Event()
    with reactor.reader:
        reactor.close_gate()
        later(reactor, ran.set, 1)
        assert ran.wait(10)
        reactor.open_gate()
    loop.stop()


def test_a_lack_of_threads_is_raised_and_leaks_nothing(
    reactor: Reactor, loop: BackgroundLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = descriptors()

    def refused() -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(loop._thread, "start", refused)
    with pytest.raises(RuntimeError, match="'ftray-loop' can't be started: .*pids.max"):
        loop.start()
    loop.stop()
    assert reactor.on_earlier_timer is None
    assert descriptors() == before


def test_callbacks_run_while_another_thread_reads(reactor: Reactor, loop: BackgroundLoop) -> None:
    assert not loop.ask(print)
    loop.start()
    with reactor.reader, reactor.lock:
        asked = threading.Event()
        assert loop.ask(asked.set)
        assert asked.wait(10)
    loop.stop()
    assert not loop.ask(print)


def test_the_thread_may_stop_itself(reactor: Reactor, loop: BackgroundLoop) -> None:
    before = descriptors()
    loop.start()
    later(reactor, loop.stop)
    loop._thread.join(10)
    assert not loop._thread.is_alive()
    assert descriptors() == before


def test_a_cancelled_timer_is_not_waited_for(reactor: Reactor) -> None:
    with reactor.lock:
        first = reactor.call_later(1_000, lambda: None)
        reactor.call_later(60_000, lambda: None)
        first.cancel()
        reactor.run_timers()
    assert reactor.next_timer_s() > 50


def test_a_workers_loop_runs_trio_and_leaves_signals_to_the_program(reactor: Reactor) -> None:
    handler = signal.getsignal(signal.SIGINT)
    loop = TrioLoop(reactor)
    loop.start()
    tasks: queue.SimpleQueue[object] = queue.SimpleQueue()
    later(reactor, lambda: tasks.put(trio.lowlevel.current_task()))
    assert tasks.get(timeout=10) is not None
    assert signal.getsignal(signal.SIGINT) is handler
    assert signal.set_wakeup_fd(-1) == -1
    trio.run(trio.lowlevel.checkpoint)
    loop.stop()


def test_a_lack_of_descriptors_is_raised_by_start(loop: BackgroundLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*args: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(select, "epoll", refused)
    monkeypatch.setattr(system, "eventfd", refused)
    monkeypatch.setattr(system, "pipe2", refused)
    with pytest.raises(OSError, match="Too many open files"):
        loop.start()
    loop.stop()
