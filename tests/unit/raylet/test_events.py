"""The raylet's means of connecting its components: routers, events, and delayed and periodic work."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ftray.base.wire.node_messages import FindObjects, GetNodeLoad, SequencedMessage
from ftray.base.wire.pending import PendingRequests
from ftray.base.wire.reactor import Alarm
from ftray.base.wire.router import Router
from ftray.exceptions import ProtocolError
from ftray.raylet.base.events import Periodic
from ftray.raylet.cluster.peer_queries import PeerQueries


def test_a_router_has_one_handler_for_a_type_and_refuses_other_types():
    router = Router("a client")
    calls = []
    router.register_with_payload(SequencedMessage, lambda *call: calls.append(call))
    router.dispatch(SequencedMessage(1, b""), bytearray(b"payload"), "sender")
    assert calls == [("sender", SequencedMessage(1, b""), b"payload")]
    with pytest.raises(ProtocolError, match="does not accept GetNodeLoad from a client"):
        router.dispatch(GetNodeLoad(), b"", "sender")
    with pytest.raises(AssertionError, match="already has a handler"):
        router.register(SequencedMessage, print)


def test_a_request_is_answered_once_and_only_by_its_peer():
    pending = PendingRequests()
    replies = []
    number = pending.add("a", replies.append)
    cancelled = pending.add("a", replies.append)
    pending.cancel(cancelled)
    pending.answer("b", number, "from another peer")
    pending.answer("a", cancelled, "late")
    pending.answer("a", number, "first")
    pending.answer("a", number, "repeated")
    assert replies == ["first"]


def test_only_the_requests_to_one_peer_are_resent_or_failed():
    pending = PendingRequests()
    failed = []
    for peer, resend in (("a", True), ("b", True), ("a", False), ("a", True)):
        make = (lambda number: FindObjects(number, ())) if resend else None
        pending.add(peer, lambda reply, peer=peer: failed.append((peer, reply)), make)
    assert [message.request for message in pending.to_resend("a")] == [1, 4]
    pending.fail("a", None)
    assert failed == [("a", None)] * 3
    assert (pending.to_resend("a"), pending.to_resend("b")) == ([], [FindObjects(2, ())])


def test_an_alarm_rings_once_and_may_set_itself():
    timers = []
    work = Alarm(SimpleNamespace(call_later=lambda ms, call: timers.append(call) or call), lambda: work.set())
    work.set()
    work.set()
    timers.pop()()
    assert len(timers) == 1


def test_periodic_work_ends_when_it_is_not_needed_and_starts_again():
    timers = []
    runs = []
    now = 0.0
    reactor = SimpleNamespace(call_later=lambda ms, call: timers.append((now + ms / 1000, call)) or call)
    work = Periodic(reactor, lambda: runs.append(now), lambda: not 2.5 < now < 5)
    for start in (0.0, 4.5):
        now = start
        work.start(1_000)
        work.start(1_000)
        while timers and now < 8:
            now, call = timers.pop(0)
            call()
    assert runs == [1, 2, 5.5, 6.5, 7.5, 8.5]


@pytest.mark.parametrize("always_answered", [False, True])
def test_a_late_reply_of_a_peer_counts_for_the_next_query_only_if_replies_may_be_missing(always_answered):
    timers = []
    done = []
    peer = SimpleNamespace(node_id=b"n", link="open", opening=False)
    reactor = SimpleNamespace(call_later=lambda ms, call: timers.append(call) or call)
    queries = PeerQueries(reactor, always_answered)
    queries.start([peer], lambda peer: None, lambda: done.append("first"), 100)
    timers.pop()()
    queries.start([peer], lambda peer: None, lambda: done.append("second"), 100)
    queries.on_reply(peer)
    assert done == (["first"] if always_answered else ["first", "second"])
    queries.on_disconnected(peer)
    assert done == ["first", "second"]
