"""What drives a reactor: a thread beside the program, and the main thread of a node."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from wire_hosts import make_reactor

from ftray import system
from ftray.raylet.main import STOP_SIGNALS, heed, note_stop_signals
from ftray.wire.loop import Background, serve
from ftray.wire.reactor import Reactor


@pytest.fixture
def reactor() -> Iterator[Reactor]:
    made = make_reactor()
    yield made
    made.close()


def later(reactor: Reactor, fn: Callable[[], object], delay_ms: float = 0.0) -> None:
    """As any thread may ask for it."""
    with reactor.lock:
        reactor.call_later(delay_ms, fn)  # type: ignore[arg-type]


def descriptors() -> list[str]:
    return sorted(os.listdir("/proc/self/fd"))


# --- the thread ------------------------------------------------------------------------------------------------------


def test_the_thread_serves_timers_and_descriptors_and_leaves_nothing(reactor: Reactor) -> None:
    before = descriptors()
    loop = Background(reactor)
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


def test_timers_run_while_a_user_thread_reads(reactor: Reactor) -> None:
    loop = Background(reactor)
    loop.start()
    ran = threading.Event()
    with reactor.reader:
        reactor.close_gate()
        later(reactor, ran.set, 1)
        assert ran.wait(10)
        reactor.open_gate()
    loop.stop()


def test_a_system_without_threads_is_told_and_nothing_is_left(
    reactor: Reactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = descriptors()
    loop = Background(reactor)

    def refused() -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(loop._thread, "start", refused)
    with pytest.raises(RuntimeError, match="'ftray-loop' can't be started: .*pids.max"):
        loop.start()
    loop.stop()
    assert reactor.on_earlier_timer is None
    assert descriptors() == before


def test_the_thread_takes_errands_whoever_reads(reactor: Reactor) -> None:
    loop = Background(reactor)
    assert not loop.ask(print)
    loop.start()
    with reactor.reader, reactor.lock:
        asked = threading.Event()
        assert loop.ask(asked.set)
        assert asked.wait(10)
    loop.stop()
    assert not loop.ask(print)


def test_the_thread_may_stop_itself(reactor: Reactor) -> None:
    before = descriptors()
    loop = Background(reactor)
    loop.start()
    later(reactor, loop.stop)
    loop._thread.join(10)
    assert not loop._thread.is_alive()
    assert descriptors() == before


# --- the node's main thread ------------------------------------------------------------------------------------------


def test_serving_ends_when_it_is_over_and_leaves_nothing(reactor: Reactor) -> None:
    before = descriptors()
    ran: list[str] = []
    later(reactor, lambda: ran.append("timer"), 1)
    serve(reactor, lambda: bool(ran))
    assert ran == ["timer"] and reactor.on_earlier_timer is None and not reactor.reader.locked()
    assert descriptors() == before


def test_a_timer_of_another_thread_wakes_it(reactor: Reactor) -> None:
    over: list[int] = []
    thread = threading.Thread(target=later, args=(reactor, lambda: over.append(1)))
    later(reactor, thread.start)  # so that it starts when all is asleep but this
    serve(reactor, lambda: bool(over))
    thread.join()


def test_the_loop_s_own_timers_wake_nobody(reactor: Reactor, monkeypatch: pytest.MonkeyPatch) -> None:
    rung: list[int] = []
    write: Any = os.write
    monkeypatch.setattr(system, "write", lambda fd, data: (rung.append(fd), write(fd, data)))
    left = [20]

    def again() -> None:
        left[0] -= 1
        if left[0]:
            later(reactor, again)

    later(reactor, again)
    serve(reactor, lambda: not left[0])
    assert rung == []


def test_a_cancelled_timer_is_not_waited_for(reactor: Reactor) -> None:
    with reactor.lock:
        first = reactor.call_later(1_000, lambda: None)
        reactor.call_later(60_000, lambda: None)
        first.cancel()
        reactor.run_timers()
    assert reactor.next_timer_s() > 50


def test_the_reactor_s_failure_and_an_interrupt_come_out(reactor: Reactor, monkeypatch: pytest.MonkeyPatch) -> None:
    before = descriptors()
    later(reactor, lambda: os.kill(os.getpid(), signal.SIGINT), 1)
    with pytest.raises(BaseException) as raised:
        serve(reactor, lambda: False)
    assert isinstance(raised.value, KeyboardInterrupt)

    def broken(timeout_s: float) -> bool:
        raise OSError("the reactor is broken")

    with monkeypatch.context() as patch:
        patch.setattr(reactor, "poll", broken)
        with pytest.raises(OSError, match="the reactor is broken"):
            serve(reactor, lambda: False)
    assert reactor.on_earlier_timer is None and not reactor.reader.locked()
    assert descriptors() == before
    serve(reactor, lambda: True)  # nothing of the former runs is in the way


@pytest.mark.parametrize("signum", STOP_SIGNALS)
@pytest.mark.parametrize("early", [True, False])
def test_a_signal_stops_the_node(reactor: Reactor, signum: signal.Signals, early: bool) -> None:
    """Also one that comes between the node's word that it is ready and its loop."""
    node: Any = SimpleNamespace(stopping="")
    node.stop = node.leave = lambda reason: setattr(node, "stopping", reason)
    before = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    try:
        noted = note_stop_signals()
        if early:
            os.kill(os.getpid(), signum)
        else:
            later(reactor, lambda: os.kill(os.getpid(), signum), 1)
        serve(reactor, lambda: bool(node.stopping), lambda: heed(node, noted))
        assert node.stopping == f"{signum.name} arrived"
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
