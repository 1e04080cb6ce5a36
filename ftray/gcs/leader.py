"""The leader's managers, and the execution of their effects.

Role: shell around the managers of `gcs/state`. Built from the tables alone when the replica becomes leader, and
discarded when it steps down. Effects reach raylets over their links to the server.

Rules
- An effect runs only after its decision is committed: managers act on the change that their command produced.
- A disconnected raylet gets its effects when it reconnects. Actor starts and stops (`ActorManager.on_node_report`) and
  bundle requests (`GroupManager.on_node_connected`) are resent. The raylet asks which jobs have ended.
- `NodeHealth` decides which nodes are suspect or dead; this module runs its probes.

Rejected: declaring a node dead because a link closed (the network may have cut it).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial

from ftray.base.config import Config
from ftray.base.wire import group_messages as gm
from ftray.base.wire import messages as m
from ftray.base.wire.handshake import ROLE_RAYLET
from ftray.base.wire.head_messages import GcsLoads
from ftray.base.wire.placement import RoomWanted
from ftray.base.wire.reactor import Link, Reactor
from ftray.exceptions import ProtocolVersionError
from ftray.gcs.replica import Replica, ReplicaClosedError
from ftray.gcs.state import effects as e
from ftray.gcs.state.abandoned_groups import AbandonedGroups
from ftray.gcs.state.commands import ActorUnschedulable, AnyCommand, ParkUnschedulable, encode_command
from ftray.gcs.state.durable_actors import DurableActors
from ftray.gcs.state.free_nodes import FreeNodes
from ftray.gcs.state.group_manager import GroupManager
from ftray.gcs.state.health import Found, NodeHealth
from ftray.gcs.state.managers import ActorManager, JobManager
from ftray.gcs.state.requests import Request
from ftray.gcs.state.tables import ActorState, Change, Result

log = logging.getLogger("ftray.gcs")

PROBE_RETRY_MS = 20.0
PROBES_MAX = 25
PROBE_TIMEOUT_MS = 3_000.0

SendToNode = Callable[[bytes, m.Message, bytes], None]


class Leader:
    """Runs the managers. `send_to_node` drops messages to disconnected nodes; `wake` schedules a server turn."""

    def __init__(
        self,
        reactor: Reactor,
        replica: Replica,
        config: Config,
        send_to_node: SendToNode,
        wake: Callable[[], None],
        on_suspect: Callable[[bytes], None],
        is_connected: Callable[[bytes], bool],
    ) -> None:
        """`is_connected` tells whether a node has a link to this head."""
        now_ms = reactor.now_ms()
        self._reactor = reactor
        self._replica = replica
        self._send_to_node = send_to_node
        self._wake = wake
        self._on_suspect = on_suspect
        self.durable_actors = DurableActors(replica.state)
        self.actors = ActorManager(replica.state, is_connected, config.infeasible_timeout_ms, config.fatal_node_losses)
        self.groups = GroupManager(
            replica.state,
            self.actors.placement,
            infeasible_after_ms=config.infeasible_timeout_ms,
            preempts=bool(config.preempt_damaged_groups),
        )
        self.jobs = JobManager(replica.state)
        self.abandoned_groups = AbandonedGroups(replica.state)
        self.health = NodeHealth(
            replica.state, now_ms, config.heartbeat_timeout_ms, config.node_late_ms, config.node_timeout_max_ms
        )
        self._free_nodes = FreeNodes()
        self._announced_suspects: list[bytes] = []
        self._health_due = False
        self._ended = False

    def end(self) -> None:
        """Stops deciding, because another head leads."""
        self._ended = True

    # --- events -------------------------------------------------------------------------------------------------------

    def on_changes(self, changes: Sequence[Change]) -> None:
        self.actors.on_changes(changes)
        self.groups.on_changes(changes)
        self.jobs.on_changes(changes)
        self.abandoned_groups.on_changes(changes)
        self.durable_actors.on_changes(changes)
        self.health.on_changes(changes, self._reactor.now_ms())

    def on_node_connected(self, node_id: bytes) -> None:
        """A raylet has connected or reconnected."""
        state = self._replica.state
        self.health.on_heartbeat(node_id, self._reactor.now_ms())
        hosted = [
            (actor.actor_id, actor.incarnation)
            for actor in state.store.actors_on(node_id)
            if actor.state is ActorState.ALIVE
        ]  # assumed alive until the raylet reports what it hosts
        self.actors.on_node_report(state, node_id, hosted)
        self.groups.on_node_connected(state, node_id)
        self._wake()

    def on_bundles_held(self, node_id: bytes, message: gm.BundlesHeld) -> None:
        """A newly connected raylet reports the placement group bundles and the actors that it holds."""
        if message.actors is not None:
            self.actors.on_node_report(self._replica.state, node_id, message.actors)
        self.groups.on_node_report(self._replica.state, node_id, message.held)
        self._send_to_node(node_id, self.describe_loads((), {}), b"")  # It may have missed a change of the suspects.
        self._wake()

    def on_node_closed(self, node_id: bytes) -> None:
        """The raylet's link has closed."""
        self._run_effects(self.health.on_closed(node_id, self._reactor.now_ms()))

    def on_heartbeat(self, node_id: bytes, available: dict[str, float], avoided: bool) -> bool:
        """False if the node is not a live member."""
        if not self.health.on_heartbeat(node_id, self._reactor.now_ms()):
            return False
        room = self.actors.placement.changes
        self.actors.on_load(node_id, available, avoided)
        if self.actors.placement.changes != room:
            self._wake()  # the node was silent, and work may be waiting for its resources
        return True

    def describe_loads(self, wanted: Sequence[RoomWanted], loads: dict[bytes, dict[str, float]]) -> GcsLoads:
        """Answers a raylet, which hears only from the nodes that it is linked with."""
        shunned = self.actors.placement.shunned()
        records = self._replica.state.store.nodes
        if wanted:
            return GcsLoads(tuple(self._free_nodes.find(wanted, loads, records, shunned, self._reactor.now_ms())))
        suspects = self.health.suspects()
        return GcsLoads(None, tuple(suspects), tuple(sorted(set(shunned).difference(suspects))))

    # --- planning and effects -----------------------------------------------------------------------------------------

    def plan(self) -> bool:
        """Runs the effects that are due. Returns whether commands were proposed and need a flush."""
        now_ms = self._reactor.now_ms()
        state = self._replica.state
        self.groups.claim_for_repairs(state, now_ms)
        effects = [*self.jobs.plan(), *self.abandoned_groups.plan(), *self.durable_actors.plan(state)]
        effects += [*self.actors.plan(state, now_ms), *self.groups.plan(state, now_ms)]
        checks_health = self._health_due or now_ms >= self.health.next_wake_ms()
        if checks_health:  # scans all nodes, so only when due
            self._health_due = False
            effects += self.health.plan(now_ms)
        proposed = self._run_effects(effects)
        if checks_health and (suspects := self.health.suspects()):  # after the effects, which mark them as silent
            actors = self.actors
            most = 2 * self.health.unexpected_suspects() > self.health.tracked_count
            failovers = self.durable_actors.fail_over(state, suspects, most, actors.placement, actors.is_connected)
            proposed |= self._run_effects(failovers)
        if checks_health:
            self._announce_suspects()
        return proposed

    def _announce_suspects(self) -> None:
        """A node that is cut off only from the heads looks healthy to its peers, but is about to be declared dead."""
        if (suspects := self.health.suspects()) != self._announced_suspects:
            self._announced_suspects = suspects
            message = self.describe_loads((), {})
            for node_id in self.actors.placement.nodes():
                if not self.actors.placement.is_silent(node_id):
                    self._send_to_node(node_id, message, b"")

    def next_wake_ms(self) -> float:
        """When `plan` should be called at the latest."""
        return min(self.actors.next_wake_ms(), self.groups.next_wake_ms(), self.health.next_wake_ms())

    def _run_effects(self, effects: Sequence[e.Effect]) -> bool:
        """Returns whether commands were proposed."""
        proposed = False
        for effect in effects:
            match effect:
                case e.Submit(command):
                    proposed |= self._submit(command)
                case e.ToNode(node_id, message, payload):
                    self._send_to_node(node_id, message, payload)
                case e.ReportInfeasible(actor_id, incarnation, missing):
                    log.warning("no node can ever run actor %s: %s", actor_id.hex(), missing)
                    kind = ParkUnschedulable if self.durable_actors.has_state(actor_id) else ActorUnschedulable
                    proposed |= self._submit(kind(actor_id, incarnation, missing))
                case e.Probe():
                    _Probe(self._reactor, effect, self._on_probe_result)
                case e.Suspect(node_id):
                    log.warning("node %s is suspect: it gets no new work until its next heartbeat", node_id.hex())
                    self.actors.placement.silence(node_id)
                    self._on_suspect(node_id)
        return proposed

    def _submit(self, command: AnyCommand) -> bool:
        try:
            self._replica.propose(Request(b"", 0, encode_command(command)), partial(self._on_result, command))
        except ReplicaClosedError:
            return False  # no longer the leader
        return True

    def _on_result(self, command: AnyCommand, result: Result) -> None:
        if not result.ok:
            log.info("%s was refused (%s): %s", type(command).__name__, result.code.value, result.message)
        self.actors.on_result(command, result)
        self.groups.on_result(self._replica.state, command, result)
        self.health.on_result(command, result)

    def _on_probe_result(self, probe: e.Probe, found: Found) -> None:
        if self._ended:
            return
        self.health.on_probe(probe, found)
        if found in (Found.REFUSED, Found.OTHER_RELEASE):
            self._health_due = True
            self._wake()


class _Probe:
    """Connects to a raylet to learn whether anything still listens at its address."""

    __slots__ = ("_done", "_left", "_link", "_probe", "_reactor", "_timer")

    def __init__(self, reactor: Reactor, probe: e.Probe, done: Callable[[e.Probe, Found], None]) -> None:
        self._reactor = reactor
        self._probe = probe
        self._done: Callable[[e.Probe, Found], None] | None = done
        self._left = PROBES_MAX
        self._link: Link | None = None
        self._timer = reactor.call_later(PROBE_TIMEOUT_MS, partial(self._answer, Found.NOTHING))
        reactor.call_later(0, self._connect)

    def _connect(self) -> None:
        if self._done is None:
            return
        try:
            self._link = self._reactor.connect(self._probe.endpoint, ROLE_RAYLET, self, on_open=self._on_open)
        except ConnectionRefusedError, FileNotFoundError:
            self._answer(Found.REFUSED)
        except OSError, ValueError:
            self._answer(Found.NOTHING)

    def _answer(self, found: Found) -> None:
        done, self._done = self._done, None
        if done is not None:
            self._timer.cancel()
            if self._link is not None:
                self._link.close("the probe is complete")
            done(self._probe, found)

    def _on_open(self, link: Link) -> None:
        self._answer(Found.ANSWERED)

    def on_message(self, link: Link, message: m.Message, payload: bytes | bytearray) -> None:
        """A probe expects no messages."""

    def on_closed(self, link: Link, reason: str) -> None:
        if link.refused:
            self._answer(Found.REFUSED)
        elif isinstance(link.error, ProtocolVersionError):
            self._answer(Found.OTHER_RELEASE)
        elif self._left > 0:
            self._left -= 1  # a process that is being killed may close its listener after its links
            self._reactor.call_later(PROBE_RETRY_MS, self._connect)
