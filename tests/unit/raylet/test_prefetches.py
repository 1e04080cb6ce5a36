"""What a node remembers of the objects that it has asked others to fetch."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from ftray.base.wire.store_messages import ObjectsPrefetched, PrefetchObjects
from ftray.raylet.objects.prefetches import Prefetches

HERE = b"h" * 16
THERE = b"t" * 16


class Node:
    """A node with a client, and what goes out of it."""

    def __init__(self) -> None:
        self.replies: list[Any] = []
        self.passed: list[PrefetchObjects] = []
        self.fetched: list[PrefetchObjects] = []
        self.client: Any = SimpleNamespace(worker_id=b"w", link=SimpleNamespace(send=self.replies.append))
        self.peers: Any = SimpleNamespace(
            dead={}, alive={THERE: "other"}, forward=lambda peer, client, message: self.passed.append(message)
        )
        clients: Any = SimpleNamespace(by_id={b"w": self.client})
        self.prefetches = Prefetches(HERE, clients, self.peers, lambda client, message: self.fetched.append(message))


def test_unanswered_requests_are_resent_and_answered_once() -> None:
    node = Node()
    first = PrefetchObjects(1, {}, THERE)
    second = PrefetchObjects(2, {}, THERE)
    node.prefetches.on_request(node.client, first)
    node.prefetches.on_request(node.client, second)
    assert node.passed == [first, second]
    node.prefetches.on_reply(THERE, node.client, ObjectsPrefetched(1))
    node.prefetches.on_connected(THERE)
    assert node.passed == [first, second, second]
    for _ in range(2):
        node.prefetches.on_reply(THERE, node.client, ObjectsPrefetched(2))
    assert node.replies == [ObjectsPrefetched(1), ObjectsPrefetched(2)]


def test_requests_to_a_dead_node_fail() -> None:
    node = Node()
    node.prefetches.on_request(node.client, PrefetchObjects(1, {}, THERE))
    node.prefetches.on_node_death(THERE, "no power")
    node.peers.dead[THERE] = "no power"
    node.prefetches.on_request(node.client, PrefetchObjects(2, {}, THERE))
    assert node.replies == [ObjectsPrefetched(1, gone="no power"), ObjectsPrefetched(2, gone="no power")]


def test_a_node_that_is_not_known_yet_is_asked_when_it_is() -> None:
    node = Node()
    other = node.peers.alive.pop(THERE)
    asked = PrefetchObjects(1, {}, THERE)
    node.prefetches.on_request(node.client, asked)
    assert not node.passed and not node.replies
    node.peers.alive[THERE] = other
    node.prefetches.on_connected(THERE)
    assert node.passed == [asked]


def test_a_dead_client_is_forgotten_and_this_node_fetches_for_itself() -> None:
    node = Node()
    node.prefetches.on_request(node.client, PrefetchObjects(1, {}, THERE))
    node.prefetches.on_client_gone(node.client)
    node.prefetches.on_node_death(THERE, "no power")
    own = PrefetchObjects(2, {}, HERE)
    node.prefetches.on_request(node.client, own)
    assert node.fetched == [own] and not node.replies
