"""Leases over several nodes, with real schedulers and messages that are delayed, arrive after a death, or are lost with
a link. No resource is granted twice, and all feasible demand is eventually met.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test
from support.plugins.hypothesis_profiles import sequences, until_found

from ftray.raylet.scheduling.cluster import ClusterView
from ftray.raylet.scheduling.demands import Demands, LeaseTarget
from ftray.raylet.scheduling.leases import Grant, LeaseScheduler
from ftray.raylet.scheduling.resources import ResourceSet

CLASSES = ({"CPU": 1.0}, {"CPU": 2.0}, {"CPU": 0.5, "disk": 1.0})
picks = st.integers(0, 1_000)
MESSAGES_MAX = 3_000


class Node:
    """One node, with two clients of its own."""

    def __init__(self, number: int, resources: dict[str, float]) -> None:
        self.node_id = b"node%d" % number
        self.scheduler = LeaseScheduler(resources, number << 32)
        self.demands = Demands(ClusterView(self.node_id), self.scheduler.held)
        self.wants: dict[tuple[bytes, int], int] = {}
        """Tasks that have not run, by client and class."""
        self.leases: dict[int, tuple[tuple[bytes, int], bytes]] = {}
        """Its clients' leases, and their nodes."""
        self.forgotten: set[tuple[bytes, int]] = set()


class World(RuleBasedStateMachine):
    """See the module."""

    @initialize(sizes=st.lists(st.sampled_from([0, 1, 2, 4]), min_size=1, max_size=3))
    def start(self, sizes: list[int]) -> None:
        self.now = 0.0
        self.nodes = {}
        self.lines: dict[tuple[bytes, bytes], deque[Any]] = {}
        for number, cpus in enumerate([*sizes, 2]):
            node = Node(number + 1, {"CPU": float(cpus), "disk": float(number % 2)})
            self.nodes[node.node_id] = node
        for node in self.nodes.values():
            self.report(node)

    def pick(self, number: int) -> Node:
        return list(self.nodes.values())[number % len(self.nodes)]

    def send(self, sender: bytes, receiver: bytes, message: Any) -> None:
        self.lines.setdefault((sender, receiver), deque()).append(message)

    def report(self, node: Node) -> None:
        free = node.scheduler.available
        node.demands.view.report(node.node_id, node.scheduler.total, free)
        for other in self.nodes.values():
            if other is not node:
                self.send(node.node_id, other.node_id, (node.scheduler.total, free))

    # --- events ------------------------------------------------------------------------------------------------------

    @rule(number=picks, client=st.sampled_from([b"c", b"d"]), kind=st.integers(0, 2), tasks=st.integers(1, 5))
    def submit(self, number: int, client: bytes, kind: int, tasks: int) -> None:
        node = self.pick(number)
        key = (client + node.node_id, kind)
        while key in node.forgotten:
            key = (key[0], key[1] + len(CLASSES))
        if key not in node.demands:
            node.demands.declare(key, ResourceSet.of(CLASSES[kind]), spread=client == b"d")
        node.wants[key] = node.wants.get(key, 0) + tasks
        self.declare(node, key)

    @rule(number=picks, which=picks)
    def forget(self, number: int, which: int) -> None:
        """The tasks of a class are cancelled, and it is forgotten while grants may be on their way."""
        node = self.pick(number)
        idle = sorted(node.wants.keys() - {key for key, _ in node.leases.values()})
        if idle:
            key = idle[which % len(idle)]
            del node.wants[key]
            node.forgotten.add(key)
            node.demands.want(key, 0, last=True)
            self.divide(node)

    def declare(self, node: Node, key: tuple[bytes, int]) -> None:
        node.demands.want(key, node.wants[key] + sum(held == key for held, _ in node.leases.values()))
        self.divide(node)

    def divide(self, node: Node) -> None:
        for level in node.demands.divide():
            if level.node_id == node.node_id:
                self.level(node, level)
            else:
                self.send(node.node_id, level.node_id, level)

    def level(self, node: Node, level: LeaseTarget) -> None:
        client, kind = level.key
        if level.last:
            node.scheduler.forget_class(client, kind)
        else:
            node.scheduler.set_demand(client, kind, level.leases, CLASSES[kind % len(CLASSES)], b"job")
        self.dispatch(node)

    def dispatch(self, node: Node) -> None:
        self.now += 1.0
        for grant in node.scheduler.dispatch(self.now, 100):
            assert isinstance(grant, Grant)
            owner = self.nodes.get(grant.client[1:])
            if owner is node:
                self.take(node, (grant.client, grant.class_id), node.node_id, grant.lease_id)
            elif owner is not None:
                self.send(node.node_id, owner.node_id, grant)
        node.scheduler.infeasible()
        self.report(node)

    def take(self, node: Node, key: tuple[bytes, int], where: bytes, lease_id: int) -> None:
        node.leases[lease_id] = (key, where)
        if not node.wants.get(key):
            self.give_back(node, lease_id)

    def give_back(self, node: Node, lease_id: int) -> None:
        """Nodes first learn of the lower demand."""
        key, where = node.leases.pop(lease_id)
        self.declare(node, key)
        if where == node.node_id:
            node.scheduler.end_lease(lease_id)
            node.demands.ended_here(key)
            self.divide(node)
            self.dispatch(node)
        else:
            node.demands.ended(lease_id)
            self.divide(node)
            self.send(node.node_id, where, lease_id)

    @rule(number=picks, which=picks)
    def run(self, number: int, which: int) -> None:
        """A task runs to its end on some lease."""
        node = self.pick(number)
        if node.leases:
            lease_id = list(node.leases)[which % len(node.leases)]
            key, _ = node.leases[lease_id]
            node.wants[key] -= 1
            if not node.wants[key]:
                for each in [each for each, (held, _) in node.leases.items() if held == key]:
                    self.give_back(node, each)

    @rule(which=picks)
    def deliver(self, which: int) -> None:
        lines = [line for line in self.lines if self.lines[line]]
        if lines:
            self.arrive(*lines[which % len(lines)])

    def arrive(self, sender: bytes, receiver: bytes) -> None:
        message = self.lines[sender, receiver].popleft()
        node = self.nodes.get(receiver)
        if node is None or sender not in self.nodes:
            return
        if isinstance(message, LeaseTarget):
            self.level(node, message)
        elif isinstance(message, Grant):
            key = (message.client, message.class_id)
            if node.demands.granted(key, sender, message.lease_id):
                self.take(node, key, sender, message.lease_id)
                self.divide(node)
            else:
                self.send(receiver, sender, message.lease_id)
        elif isinstance(message, int):
            node.scheduler.end_lease(message)
            self.dispatch(node)
        else:
            node.demands.view.report(sender, *message)
            self.divide(node)

    @rule(number=picks)
    def die(self, number: int) -> None:
        """A node is gone; its clients with it, and what others had there."""
        if len(self.nodes) < 3:
            return
        dead = self.pick(number)
        del self.nodes[dead.node_id]
        for node in self.nodes.values():
            for lease_id in [x for x, (_, where) in node.leases.items() if where == dead.node_id]:
                del node.leases[lease_id]
            node.demands.forget_node(dead.node_id, dead=True)
            for client in (b"c", b"d"):
                for lease_id in node.scheduler.drop_client(client + dead.node_id):
                    node.scheduler.end_lease(lease_id)
            self.dispatch(node)
            self.divide(node)

    # --- invariants --------------------------------------------------------------------------------------------------

    @invariant()
    def nothing_is_given_twice(self) -> None:
        for node in getattr(self, "nodes", {}).values():
            assert all(amount >= 0 for amount in node.scheduler.available.values())

    def teardown(self) -> None:
        """After a while all feasible work has run, and no client holds a lease."""
        nodes = list(getattr(self, "nodes", {}).values())
        delivered = 0
        for _ in range(2_000):
            while any(self.lines.values()):
                self.deliver(0)
                delivered += 1
                assert delivered < MESSAGES_MAX, "leases are granted and given back for ever"
            running = [node for node in nodes if node.leases]
            if not running:
                break
            for node in running:
                self.run(nodes.index(node), 0)
        for node in nodes:
            for (client, kind), left in node.wants.items():
                request = ResourceSet.of(CLASSES[kind % len(CLASSES)])
                assert not left or node.demands.view.missing(request), f"{client!r} waits for {request}"
            assert node.scheduler.available == node.scheduler.total
            known = {(name, kind) for name, client in node.scheduler._clients.items() for kind in client.classes}
            assert all(known.isdisjoint(other.forgotten) for other in nodes)
            assert not any(key in node.demands for key in node.forgotten)


TestDemands = World.TestCase
TestDemands.settings = sequences()


def test_a_planted_demand_that_is_never_withdrawn_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Planted: what was asked of a node is never withdrawn."""
    real = Demands.divide
    monkeypatch.setattr(Demands, "divide", lambda self: [each for each in real(self) if each.leases])
    # Depending on the example, a lease may also be given back and granted without end, or the model's tables break.
    with pytest.raises((AssertionError, RecursionError, KeyError)):
        run_state_machine_as_test(World, settings=until_found(300, steps=30))
