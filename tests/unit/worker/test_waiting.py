"""User threads that wait: what a shutdown in another thread does to them."""

from __future__ import annotations

import errno
import threading

import pytest
from support.processes import wait_until
from support.wire_hosts import make_reactor

from ftray.base.wire.wakeup import Wakeup
from ftray.owner.shell.runtime.waiting import Waiter, block


@pytest.mark.parametrize("error", [OSError(errno.EBADF, "Bad file descriptor"), ValueError("closed epoll object")])
@pytest.mark.parametrize("released", [True, False])
def test_descriptors_closed_under_a_waiting_thread_are_a_shutdown(error: Exception, released: bool) -> None:
    reactor = make_reactor(name="shutdown")
    waiter = Waiter(1)

    def poll(timeout_s: float, events: int) -> list[tuple[int, int]]:
        if released:
            waiter.remaining = 0
        reactor.close()
        raise error

    reactor.poll_events = poll  # type: ignore[method-assign, assignment]
    assert block(reactor, waiter, None) is released
    assert not reactor.reader.locked()


def test_other_errors_of_a_waiting_thread_are_told() -> None:
    reactor = make_reactor(name="broken")

    def poll(timeout_s: float, events: int) -> list[tuple[int, int]]:
        raise OSError(errno.EINVAL, "Invalid argument")

    reactor.poll_events = poll  # type: ignore[method-assign, assignment]
    with pytest.raises(OSError, match="Invalid"):
        block(reactor, Waiter(1), None)
    reactor.close()


@pytest.mark.parametrize("closes", [False, True])
def test_followers_take_over_from_the_reader_or_end_with_the_reactor(closes: bool) -> None:
    """There is no background loop here that could read instead."""
    reactor = make_reactor(name="followers")
    waiters = [Waiter(1) for _ in range(3)]
    threads = [threading.Thread(target=block, args=(reactor, waiter, None), daemon=True) for waiter in waiters]
    with reactor.reader:
        for thread in threads:
            thread.start()
        wait_until(lambda: len(reactor.followers) == 3)
        if closes:
            reactor.close()
            wait_until(lambda: not any(thread.is_alive() for thread in threads))
            return

    def finish_the_reader() -> None:
        next(waiter for waiter, thread in zip(waiters, threads) if thread is threading.current_thread()).remaining = 0

    always = Wakeup()
    always.set()
    reactor.watch(always.fileno(), finish_the_reader)
    reactor.wake_follower()
    wait_until(lambda: not any(thread.is_alive() for thread in threads))
    reactor.close()
    always.close()
