"""Broadcast of an object while any node may die: all receive it, each byte once, and no nodes wait in a cycle."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test
from support.plugins.hypothesis_profiles import sequences, until_found

from ftray.store.broadcast import REDIRECTS_MAX, Arrival, Requesters

SIZE = 7
VALUE = bytes(range(1, SIZE + 1))
ORIGINS = (b"origin", b"second")
NODES = tuple(b"node%d" % number for number in range(6))
nodes = st.sampled_from(NODES)


class Node:
    """One that fetches. `source` is who feeds it; None while it has to ask."""

    def __init__(self, arrival: Arrival) -> None:
        self.arrival = arrival
        self.value = b""
        self.source: bytes | None = None


class Spreading(RuleBasedStateMachine):
    """Questions, pieces and deaths in any order. What is on its way when a node dies never arrives."""

    arrival_class = Arrival

    def __init__(self) -> None:
        super().__init__()
        self.takers = {origin: Requesters() for origin in ORIGINS}
        self.nodes: dict[bytes, Node] = {}
        self.dead: set[bytes] = set()
        self.died = 0

    # --- events ------------------------------------------------------------------------------------------------------

    @rule(name=nodes, origin=st.sampled_from(ORIGINS))
    def begins(self, name: bytes, origin: bytes) -> None:
        if name not in self.nodes and name not in self.dead and origin not in self.dead:
            self.nodes[name] = Node(self.arrival_class(SIZE, origin))

    @rule(name=nodes, wrong=st.none() | nodes)
    def asks(self, name: bytes, wrong: bytes | None = None) -> None:
        """A node without a source asks the next one, and is answered. An origin that is `wrong` about who began before
        whom, or about who is there at all, costs some questions."""
        node = self.nodes.get(name)
        if node is None or node.source is not None or node.arrival.whole:
            return
        arrival = node.arrival
        asked = arrival.asks
        if asked in self.dead:
            self.lost(name)
        elif asked == arrival.origin:
            takers = self.takers[asked]
            place = takers.enter(name)
            takers.sends = sum(each.source == asked for each in self.nodes.values())
            instead = takers.instead(name, arrival.tried, lambda other: other not in self.dead)
            if wrong is not None and wrong not in arrival.tried:
                arrival.on_redirect(wrong, place)
            elif instead is None:
                arrival.set_position(place)
                node.source = asked
            else:
                assert takers.sends and len(arrival.tried) < REDIRECTS_MAX
                arrival.on_redirect(instead, place)
        else:
            other = self.nodes.get(asked)
            if other is None or not (
                other.arrival.whole or other.arrival.may_serve(arrival.have, arrival.origin, arrival.place)
            ):
                self.lost(name)
            else:
                node.source = asked

    @rule(name=nodes, count=st.integers(0, SIZE + 1))
    def piece(self, name: bytes, count: int) -> None:
        """The source sends some of what it has; too much and nothing are refused."""
        node = self.nodes.get(name)
        if node is None or node.source is None:
            return
        arrival = node.arrival
        theirs = VALUE if node.source in ORIGINS else self.nodes[node.source].value
        sent = theirs[arrival.have : arrival.have + count]
        if not sent or count > SIZE - arrival.have:
            for wrong in (0, SIZE - arrival.have + 1):
                with pytest.raises(ValueError, match="a chunk of"):
                    arrival.received(wrong)
            return
        arrival.received(len(sent))
        node.value += sent
        if arrival.whole:
            node.source = None

    @rule(name=nodes, for_good=st.booleans())
    def breaks(self, name: bytes, for_good: bool) -> None:
        """A connection ends, and both ends live; or the source has lost what it had."""
        node = self.nodes.get(name)
        if node is not None and node.source is not None:
            self.lost(name, for_good)

    @precondition(lambda self: self.died < 4)
    @rule(name=nodes | st.just(ORIGINS[1]))
    def dies(self, name: bytes) -> None:
        if name in self.dead:
            return
        self.died += 1
        self.dead.add(name)
        self.gone(name)

    def gone(self, name: bytes) -> None:
        """Whom it has fed has to look elsewhere."""
        self.nodes.pop(name, None)
        for other in [other for other, node in self.nodes.items() if node.source == name]:
            if other in self.nodes:
                self.lost(other)

    def lost(self, name: bytes, for_good: bool = False) -> None:
        node = self.nodes[name]
        node.source = None
        if not node.arrival.lost(for_good):
            if node.arrival.have and ORIGINS[0] != node.arrival.origin:
                node.arrival.resume_from(ORIGINS[0])
            else:
                self.gone(name)  # it restarts later

    # --- invariants --------------------------------------------------------------------------------------------------

    @invariant()
    def each_byte_is_there_once(self) -> None:
        for node in self.nodes.values():
            assert node.value == VALUE[: node.arrival.have]

    @invariant()
    def nobody_waits_in_a_circle(self) -> None:
        for name in self.nodes:
            seen = {name}
            source = self.nodes[name].source
            while source is not None and source not in ORIGINS:
                assert source not in seen, "a deadlock"
                seen.add(source)
                source = self.nodes[source].source

    def teardown(self) -> None:
        """Left alone, all get it."""
        for _ in range(len(NODES) * (SIZE + 2 * REDIRECTS_MAX)):
            for name in NODES:
                self.asks(name)
                self.piece(name, 1)
        assert all(node.arrival.whole for node in self.nodes.values()), "somebody waits for ever"


TestSpreading = Spreading.TestCase
TestSpreading.settings = sequences()


class Lenient(Arrival):
    """Feeds those that have as much as itself, too."""

    __slots__ = ()

    def may_serve(self, start: int, origin: bytes, place: int) -> bool:
        return self.have >= start


class Deadlocked(Spreading):
    arrival_class = Lenient


def test_a_planted_cycle_of_forwarding_nodes_is_found() -> None:
    with pytest.raises(AssertionError, match="a deadlock|somebody waits for ever"):
        run_state_machine_as_test(Deadlocked, settings=until_found(500, steps=30))
