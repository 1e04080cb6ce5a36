"""How, and how soon, the heads detect frozen, vanished and dead nodes, in virtual time."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from ftray.gcs.state.tables import NodeState
from property_tests.searches.heads.head import Head
from property_tests.searches.heads.members import Member
from property_tests.searches.heads.world import Options, World

CALM = Options(faults=(), clients=1, schedule=())


class Nodes(World):
    """A cluster with three nodes to which nothing happens but what a test does."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, CALM)

    def begin(self) -> None:
        for head in self.heads:
            head.start()
        assert self._run(5_000.0, lambda: any(head.leads for head in self.heads))
        self.home.start()
        for node in self.nodes:
            node.start()
        assert self._run(5_000.0, lambda: all(node.registered for node in (*self.nodes, self.home)))
        self._run(3_000.0, None)  # a new leader gives everybody time

    def leading(self) -> Head:
        return next(head for head in self.heads if head.leads)

    def state_of(self, node: Member) -> NodeState:
        replica = next(head.replica for head in self.heads if head.replica is not None)
        record = replica.state.node(node.node_id)
        assert record is not None
        return record.state

    def dead_after_ms(self, node: Member, limit_ms: float) -> float:
        """How long from now until all know that it is dead."""
        began_ms = self.sim.now_ms
        assert self._run(limit_ms, lambda: self.state_of(node) is NodeState.DEAD), f"alive after {limit_ms} ms"
        return self.sim.now_ms - began_ms

    def silent(self) -> list[str]:
        host = self.leading().host
        assert host is not None
        return list(host.server.status()["silent_nodes"])


def led(test: Callable[[Nodes], None], seed: int) -> None:
    world = Nodes(seed)
    with world.sim:
        world.begin()
        test(world)
    assert world.problems == [] and world.errors == []


SEEDS = pytest.mark.parametrize("seed", range(2))


@SEEDS
def test_a_frozen_node_is_silent_and_then_recovers(seed: int) -> None:
    def test(world: Nodes) -> None:
        node = world.nodes[1]
        node.freeze()
        assert world._run(2_000.0, lambda: world.silent() == [node.node_id.hex()])
        world._run(7_000.0, None)
        assert world.state_of(node) is NodeState.ALIVE
        node.thaw()
        assert world._run(1_000.0, lambda: world.silent() == [])
        assert world.state_of(node) is NodeState.ALIVE

    led(test, seed)


@SEEDS
def test_a_node_that_stays_frozen_is_declared_dead(seed: int) -> None:
    def test(world: Nodes) -> None:
        world.nodes[2].freeze()
        assert world.dead_after_ms(world.nodes[2], 11_000.0) > 9_000.0

    led(test, seed)


@SEEDS
def test_a_machine_that_vanishes_is_suspect_early_and_dead_late(seed: int) -> None:
    def test(world: Nodes) -> None:
        node = world.nodes[1]
        node.crash(power=True)
        assert world._run(1_500.0, lambda: world.silent() == [node.node_id.hex()])
        assert world.dead_after_ms(node, 10_000.0) > 8_000.0

    led(test, seed)


@SEEDS
def test_a_process_that_dies_is_noticed_at_once(seed: int) -> None:
    def test(world: Nodes) -> None:
        world.nodes[1].crash()
        world.dead_after_ms(world.nodes[1], 300.0)

    led(test, seed)


@SEEDS
def test_a_machine_that_vanishes_with_the_leader_is_noticed_by_the_next_one(seed: int) -> None:
    def test(world: Nodes) -> None:
        world.leading().crash(power=True)
        world.nodes[1].crash(power=True)
        world.dead_after_ms(world.nodes[1], 13_000.0)

    led(test, seed)
