"""The nodes of `python -m property_tests.searches heads`, and their faults. They test the heads' failure detector.

Role: shell. A node here is only the production `Membership`: it registers and sends heartbeats. It has no resources,
so nothing is placed on it. Whole raylets run in `ftray/sim/cluster`.

What must hold: a node that only froze or lost a connection is never declared dead, and one that was killed is.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from ftray.base.wire.head_messages import GcsLoads
from ftray.base.wire.messages import Message, NodeFenced
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import RegisterNode
from ftray.gcs.state.state import GcsState
from ftray.raylet.cluster.membership import Membership
from property_tests.searches.heads.machines import ReactorMachine

if TYPE_CHECKING:
    from property_tests.searches.heads.world import World

FAULT_EVERY_MS = 1_500.0
"""The mean time between two faults of nodes."""
FROZEN_MS = (50.0, 5_000.0)
RESTART_MS = (10.0, 1_000.0)
PERMANENT_LOSS = 0.3
"""The share of runs in which a node is killed at the end and does not return."""


class Member(ReactorMachine):
    """A node that registers and sends heartbeats. Each restart is its next incarnation."""

    def __init__(self, world: World, name: str, node_id: bytes) -> None:
        super().__init__(world.sim, name, world.config)
        self.node_id = node_id
        self.spared_until_ms = 0.0
        """The time until which the member is not silenced again, because silences in a row could add up to a justified
        death."""
        self._world = world
        self._problems = world.histories.problems
        self._membership: Membership

    def freeze(self) -> None:
        if self.sim.now_ms >= self.spared_until_ms:
            super().freeze()

    def boot(self, reactor: Reactor) -> None:
        reactor.listen(self.endpoint, lambda link: None)
        heads = self.rng.sample(self._world.endpoints, len(self._world.endpoints))
        gcs = GcsClient(reactor, heads, reactor.draw(16), self.node_id, self._on_message, self._on_connected)
        self._membership = Membership(
            reactor,
            gcs,
            self._registration,
            dict,
            beat_share=float,
            is_avoided=bool,
            on_registered=lambda first: None,
            on_refused=self._on_refused,
            on_fenced=self._on_refused,
            incarnation=self.life,
        )
        self._membership.register()

    @property
    def registered(self) -> bool:
        return self.booted and self._membership.registered

    def _registration(self, incarnation: int) -> RegisterNode:
        return RegisterNode(self.node_id, self.endpoint, {}, {}, incarnation, "host", 1)

    def _on_connected(self, connected: bool) -> None:
        self._membership.connected(connected)

    def _on_refused(self, reason: str) -> None:
        self._problems.append(f"{self.name}: it could not register: {reason}")

    def _on_message(self, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, GcsLoads):
            return
        # The death of the previous incarnation may be committed after this one has connected.
        if self.registered or not isinstance(message, NodeFenced):
            self._problems.append(f"{self.name}: it received {message}")


class MemberFaults:
    """Freezes nodes, breaks their connections, and kills all but the first. A single node is left alone."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._nodes = world.nodes
        self._rng = world.sim.stream("nodes")
        self._lost: Member | None = None

    def begin(self) -> None:
        if len(self._nodes) > 1:
            self._inject()

    def _inject(self) -> None:
        world = self._world
        rng = self._rng
        if world.calm:
            return
        world.sim.later(rng.expovariate(1 / FAULT_EVERY_MS), self._inject)
        node = rng.choice(self._nodes)
        kinds = world.options.faults
        if "crash" in kinds and rng.random() < 0.6 and node is not self._nodes[0]:
            node.crash(power=rng.random() < 0.3)
            world.sim.later(rng.uniform(*RESTART_MS), partial(self._restart, node))
        elif "freeze" in kinds and rng.random() < 0.5:
            node.freeze()
            world.until(rng.uniform(*FROZEN_MS), node.thaw)
        elif "cut" in kinds:
            world.network.reset([(node, rng.choice(world.heads))])

    def _restart(self, node: Member) -> None:
        if not node.running and node is not self._lost:
            node.start()

    def end(self) -> None:
        for node in self._nodes:
            self._restart(node)
        if len(self._nodes) > 1 and "crash" in self._world.options.faults and self._rng.random() < PERMANENT_LOSS:
            self._lost = self._rng.choice(self._nodes[1:])
            self._lost.crash(power=False)

    def unsettled(self, state: GcsState) -> str:
        """Describes a node about which the table is not yet right; empty if there is none."""
        for node in self._nodes:
            alive = state.store.node_alive(node.node_id)
            if node is self._lost and alive:
                return f"{node.name} was killed and still counts as alive"
            if node is not self._lost and not (alive and node.registered):
                return f"{node.name} runs and has not registered"
        return ""
