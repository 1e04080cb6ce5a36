"""How long an object is on its way to many nodes that have a link each: simulated, so that the times are exact.

`property_tests/test_broadcast.py` has the same decisions in any order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from heapq import heappop, heappush
from itertools import count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftray.raylet.objects.chunk_protocol import CHUNK_BYTES
from ftray.store.broadcast import Arrival, Requesters

SIZE = 100_000_000
BYTES_PER_MS = 1_250_000
"""10 Gbit/s."""
DELAY_MS = 0.2
ALONE_MS = SIZE / BYTES_PER_MS
ORIGIN = b"origin"


class Node:
    """One that fetches. Its link takes one piece at a time in each direction."""

    def __init__(self) -> None:
        self.arrival = Arrival(SIZE, ORIGIN)
        self.source: bytes | None = None
        self.asked = 0
        """Questions so far: what was sent for an earlier one is lost."""
        self.done_ms = 0.0


class Network:
    """Nodes that ask the origin for an object of 100 MB at given times."""

    def __init__(self, asked_ms: Iterable[float]) -> None:
        self.now_ms = 0.0
        self.takers = Requesters()
        self.nodes = {b"node%d" % number: Node() for number, _ in enumerate(asked_ms)}
        self.free_ms: dict[tuple[bytes, bool], float] = {}
        """When each link is free, by direction."""
        self.waiting: dict[bytes, list[Callable[[], None]]] = {}
        """The nodes that wait for more bytes from a node."""
        self.events: list[tuple[float, int, Callable[[], None]]] = []
        self.numbers = count()
        self.lost_bytes = 0
        """Sent, and of no use to anybody."""
        for name, begin_ms in zip(self.nodes, asked_ms, strict=True):
            self.at(begin_ms, partial(self.ask, name))

    def at(self, when_ms: float, what: Callable[[], None]) -> None:
        heappush(self.events, (when_ms, next(self.numbers), what))

    def run(self) -> float:
        """Until all have it. Returns when that is."""
        while self.events:
            self.now_ms, _, what = heappop(self.events)
            what()
        assert all(node.arrival.whole for node in self.nodes.values())
        return max(node.done_ms for node in self.nodes.values())

    def ask(self, name: bytes) -> None:
        node = self.nodes.get(name)
        if node is not None:
            node.asked += 1
            asked = node.arrival.asks
            number = node.asked
            self.at(self.now_ms + DELAY_MS, lambda: self.answer(name, number, asked))

    def answer(self, name: bytes, number: int, asked: bytes) -> None:
        node = self.nodes.get(name)
        if node is None:
            return
        arrival = node.arrival
        if asked == ORIGIN:
            place = self.takers.enter(name)
            instead = self.takers.instead(name, arrival.tried, self.nodes.__contains__)
            if instead is not None:
                arrival.on_redirect(instead, place)
                self.at(self.now_ms + DELAY_MS, lambda: self.ask(name))
                return
            arrival.set_position(place)
            self.takers.sends += 1
        else:
            other = self.nodes.get(asked)
            if other is None or not (
                other.arrival.whole or other.arrival.may_serve(arrival.have, arrival.origin, arrival.place)
            ):
                self.lost(name)
                return
        node.source = asked
        self.send(asked, name, number, arrival.have)

    def send(self, source: bytes, name: bytes, number: int, start: int) -> None:
        """Sends the next piece when it is there, and both links are free."""
        node = self.nodes.get(name)
        other = self.nodes.get(source)
        if node is None or node.asked != number:
            return
        if start == SIZE:
            self.takers.sends -= source == ORIGIN
            return
        there = other.arrival.have if other is not None else SIZE
        if there == start:
            self.waiting.setdefault(source, []).append(lambda: self.send(source, name, number, start))
            return
        length = min(CHUNK_BYTES, there - start)
        ways = (source, True), (name, False)
        sent_ms = max(self.now_ms, *(self.free_ms.get(way, 0.0) for way in ways)) + length / BYTES_PER_MS
        self.free_ms.update(dict.fromkeys(ways, sent_ms))
        self.at(sent_ms, lambda: self.send(source, name, number, start + length))
        self.at(sent_ms + DELAY_MS, lambda: self.receive(name, number, length))

    def receive(self, name: bytes, number: int, length: int) -> None:
        node = self.nodes.get(name)
        if node is not None and node.asked == number:
            node.arrival.received(length)
            node.done_ms = self.now_ms
            for each in self.waiting.pop(name, ()):
                each()
        else:
            self.lost_bytes += length

    def kill(self, name: bytes) -> None:
        """Only the nodes that it feeds need another source."""
        dead = self.nodes.pop(name)
        self.takers.sends -= dead.source == ORIGIN and not dead.arrival.whole
        for other, node in self.nodes.items():
            if node.source == name and not node.arrival.whole:
                self.lost(other)

    def lost(self, name: bytes) -> None:
        node = self.nodes[name]
        node.source = None
        assert node.arrival.lost()
        self.ask(name)


@pytest.mark.parametrize("nodes", [1, 8, 16])
def test_to_many_nodes_in_little_more_than_the_time_of_one(nodes: int) -> None:
    took_ms = Network([0.0] * nodes).run()
    assert ALONE_MS < took_ms <= 1.2 * ALONE_MS, took_ms / ALONE_MS


@settings(max_examples=20)
@given(st.lists(st.floats(0, 2 * ALONE_MS), min_size=1, max_size=16))
def test_a_later_requester_waits_no_longer(asked_ms: list[float]) -> None:
    assert Network(asked_ms).run() <= max(asked_ms) + 1.2 * ALONE_MS


@settings(max_examples=20)
@given(st.integers(0, 15), st.floats(0, 1.2 * ALONE_MS))
def test_a_death_costs_only_the_missing_bytes(number: int, died_ms: float) -> None:
    """That is what was on its way from the dead node and to it; the others wait for a new source, and no longer."""
    network = Network([0.0] * 16)
    network.at(died_ms, lambda: network.kill(b"node%d" % number))
    assert network.run() <= 1.2 * ALONE_MS
    assert network.lost_bytes <= 4 * CHUNK_BYTES
