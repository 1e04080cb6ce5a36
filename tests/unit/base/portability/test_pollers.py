"""The stand-in for epoll reports what epoll does, and a reactor runs on it."""

from __future__ import annotations

import select
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.other_systems import run_as
from support.processes import wait_until

from ftray.base.portability import pollers
from ftray.base.portability.platforms import READABLE, WRITABLE

MASKS = (0, READABLE, WRITABLE, READABLE | WRITABLE)
STEPS = st.tuples(st.sampled_from(("watch", "drop", "set", "clear", "gate")), st.integers(0, 1), st.sampled_from(MASKS))


def events_after_each(steps, make_poller):
    with ExitStack() as stack:
        inner, gate = (stack.enter_context(closing(make_poller())) for _ in range(2))
        sockets = [stack.enter_context(closing(pollers.SocketWakeup())) for _ in range(2)]
        places = {each.fileno(): place for place, each in enumerate([*sockets, inner])}
        gate.register(inner, READABLE)
        watched = set()
        for action, place, mask in steps:
            if action == "watch":
                (inner.modify if place in watched else inner.register)(sockets[place], mask)
                watched.add(place)
            elif action == "drop" and place in watched:
                inner.unregister(sockets[place])
                watched.remove(place)
            elif action == "gate":
                gate.modify(inner, mask)
            elif action in ("set", "clear"):
                getattr(sockets[place], action)()
            yield {places[fd]: events for fd, events in inner.poll(0) + gate.poll(0)}


@given(st.lists(STEPS, min_size=5, max_size=15))
def test_nested_pollers_report_the_events_of_epoll(steps):
    assert list(events_after_each(steps, pollers.Epoll)) == list(events_after_each(steps, select.epoll))


def test_a_change_in_a_nested_poller_reaches_a_thread_that_waits(monkeypatch):
    monkeypatch.setattr(pollers, "SLEEP_MAX_S", 30)
    inner = pollers.Epoll()
    outer = pollers.Poll()
    outer.register(inner, READABLE)
    ready = pollers.SocketWakeup()
    ready.set()
    with ThreadPoolExecutor(1) as thread:
        events = thread.submit(outer.poll)
        wait_until(lambda: inner.waits)
        inner.register(ready, READABLE)
        assert events.result(timeout=20) == [(inner.fileno(), READABLE)]


@pytest.mark.heavy
def test_a_background_thread_and_waiting_threads_share_a_reactor_on_windows():
    code = """
    from concurrent.futures import ThreadPoolExecutor
    from ftray.base.config import Config
    from ftray.base.wire.background import PlainLoop
    from ftray.base.wire.handshake import ROLE_PEER
    from ftray.base.wire.messages import Unregister
    from ftray.base.wire.reactor import Reactor
    from ftray.owner.shell.runtime.waiting import Answer, block

    class Echo:
        def on_message(self, link, message, payload):
            if link.incoming:
                link.send(message, payload)
            else:
                link.tag.give(len(payload))
                link.close("done")

        def on_closed(self, link, reason):
            pass

    def echo(size):
        with reactor.lock:
            link = reactor.connect(endpoint, ROLE_PEER, Echo())
            answer = link.tag = Answer()
            link.send(Unregister(""), bytes(size))
            reactor.flush_dirty()
        assert block(reactor, answer.waiter, 30) if size % 2 else answer.waiter.lock.acquire(timeout=30)
        return answer.message

    reactor = Reactor(Config(), bytes(32), b"c" * 16)
    endpoint = reactor.listen("tcp:127.0.0.1:0", lambda link: Echo())
    loop = PlainLoop(reactor)
    loop.start()
    sizes = [*range(40), 8_000_000, 8_000_001]
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(echo, sizes)) == sizes
    loop.stop()
    reactor.close()
    """
    assert run_as("windows", code).stderr == ""
