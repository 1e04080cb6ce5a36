"""Failure detection: which nodes are suspect, and which are dead.

Role: pure. A machine without power looks like a machine behind a rebooting switch. So reversible steps are taken early,
and irreversible ones only on proof or after a long timeout.

| evidence | state |
| --- | --- |
| no heartbeat for `late_ms` | suspect, until the next heartbeat |
| its connection is closed, and its kernel refuses a new one | dead |
| its connection is closed, and a successor has its address | dead |
| its connection is closed, and another release answers at its address | dead: it can never join again |
| no heartbeat for `timeout_ms` | dead, and fenced |
| the same for `protected_ms`, if it hosts a driver or an actor that cannot restart | dead, and fenced |

Every raylet runs `Suspicion` on its linked peers, as reachability differs between pairs of nodes. Only the leader runs
`NodeHealth`, which declares nodes dead. Timeouts and ICMP errors are no proof, and neither is a refusal from an address
that also refused while its node sent heartbeats.

An observer suspects itself first. Silence counts only while it was listening. The leader restarts all timeouts when it
is elected, after a stall, and when it hears a majority of the nodes again; without that majority all nodes get
`protected_ms`.

Rejected: suspicion in the Raft log (an overloaded cluster would have more to write, and a cluster without a leader
could not react); phi accrual (on a loaded machine the intervals describe the observer, and users cannot predict it).
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable

from ftray.base.wire.domains import SPOT, market_of
from ftray.gcs.state.commands import AnyCommand, DeathCauseRecord, MarkNodeDead
from ftray.gcs.state.effects import Effect, Probe, Submit, Suspect
from ftray.gcs.state.lifecycle import restarts_left
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.submissions import is_restartable
from ftray.gcs.state.tables import ActorState, Change, NodeRecord, NodeState, Result, Table

PROBE_PERIOD_MS = 1_000
ABSENT_MS = 200
"""A node that has not connected to a new leader by then is probed: it may have died with the old leader."""
RESTARTS_MAX = 3
"""Timeout restarts during one silence. A leader that keeps stalling must still declare a dead node dead."""


class Suspicion:
    """Measures how long each node has been silent while the observer was listening.

    Call `check` every `period_ms`, after reading what has arrived.
    """

    __slots__ = ("_heartbeat_ms", "_listened_ms", "checked_ms", "late_ms", "period_ms", "suspects")

    def __init__(self, late_ms: float, now_ms: float) -> None:
        self.late_ms = late_ms
        self.period_ms = late_ms / 5
        self.checked_ms = now_ms
        self.suspects: dict[bytes, None] = {}
        self._listened_ms = 0.0
        self._heartbeat_ms: dict[bytes, float] = {}

    def on_heartbeat(self, node_id: bytes, now_ms: float) -> bool:
        """Starts or restarts the node's timer. Returns whether it was suspect."""
        self._heartbeat_ms[node_id] = self._clock_ms(now_ms)
        if node_id not in self.suspects:
            return False
        del self.suspects[node_id]
        return True

    def forget(self, node_id: bytes) -> None:
        self._heartbeat_ms.pop(node_id, None)
        self.suspects.pop(node_id, None)

    def check(self, now_ms: float) -> list[bytes]:
        """Returns the nodes that have just become suspect."""
        self._listened_ms = self._clock_ms(now_ms)
        self.checked_ms = now_ms
        limit_ms = self._listened_ms - self.late_ms
        found = [x for x, last_ms in self._heartbeat_ms.items() if last_ms <= limit_ms and x not in self.suspects]
        self.suspects.update(dict.fromkeys(found))
        return found

    def silent_ms(self, node_id: bytes) -> float:
        """The length of the node's silence at the last check."""
        return max(0.0, self._listened_ms - self._heartbeat_ms[node_id])

    def _clock_ms(self, now_ms: float) -> float:
        """A clock that stops while a check is overdue."""
        return self._listened_ms + min(now_ms - self.checked_ms, self.late_ms / 4)


class Found(enum.Enum):
    """The result of a probe."""

    ANSWERED = enum.auto()
    """A node completed the handshake."""
    REFUSED = enum.auto()
    """The peer's kernel reported that nothing listens there."""
    OTHER_RELEASE = enum.auto()
    """A node refused the handshake, because it runs another release."""
    NOTHING = enum.auto()
    """A timeout, an ICMP error, or a local error."""


_PROOFS = {
    Found.REFUSED: "its connection closed and a new one was refused: the node process is gone",
    Found.OTHER_RELEASE: "it runs another release of ftray: stop it, install the cluster's release, and start it again",
}


class _Tracked:
    __slots__ = (
        "connected", "declared", "excused_ms", "firewalled", "heartbeat_ms", "joined_ms", "probed_ms", "proof",
        "record", "refused_alive", "restarts",
    )  # fmt: skip

    def __init__(self, record: NodeRecord, now_ms: float) -> None:
        self.record = record
        self.joined_ms = self.heartbeat_ms = now_ms
        self.probed_ms = -math.inf
        self.excused_ms = 0.0
        """The part of the current silence that does not count towards the timeout."""
        self.restarts = 0
        self.connected = True
        self.declared = False
        self.refused_alive = False
        """A probe was refused while the node seemed alive."""
        self.firewalled = False
        """A heartbeat followed such a refusal, so refusals prove nothing."""
        self.proof = ""


class NodeHealth:
    """The leader's failure detector. Call `plan` by `next_wake_ms`."""

    __slots__ = (
        "_began_ms", "_responsive", "_isolated", "_nodes", "_state", "_suspicion", "protected_ms", "timeout_ms",
    )  # fmt: skip

    def __init__(
        self, state: GcsState, now_ms: float, timeout_ms: float, late_ms: float, protected_ms: float = 0.0
    ) -> None:
        self.timeout_ms = timeout_ms
        self.protected_ms = max(protected_ms, timeout_ms)
        self._state = state
        self._began_ms = now_ms
        self._suspicion = Suspicion(min(late_ms, timeout_ms), now_ms)
        self._isolated = False
        """Most nodes are silent, so the fault may be on the leader's side."""
        self._responsive = 0
        self._nodes: dict[bytes, _Tracked] = {}
        for node in state.store.nodes.values():
            self._on_record(node.node_id, node, now_ms)
        for tracked in self._nodes.values():
            tracked.connected = False  # to this leader

    def on_changes(self, changes: Iterable[Change], now_ms: float) -> None:
        for change in changes:
            if change.table is Table.NODES:
                assert change.record is None or isinstance(change.record, NodeRecord)
                self._on_record(change.key, change.record, now_ms)

    def on_heartbeat(self, node_id: bytes, now_ms: float) -> bool:
        """Returns False if the node is not a live member, and has to be fenced."""
        tracked = self._nodes.get(node_id)
        if tracked is None:
            return False
        self._suspicion.on_heartbeat(node_id, now_ms)
        tracked.heartbeat_ms = now_ms
        tracked.excused_ms = 0.0
        tracked.restarts = 0
        tracked.connected = True
        tracked.firewalled = tracked.firewalled or tracked.refused_alive
        tracked.proof = ""
        return True

    def on_closed(self, node_id: bytes, now_ms: float) -> list[Effect]:
        """The node's connection closed, which alone proves nothing."""
        tracked = self._nodes.get(node_id)
        if tracked is None or tracked.declared:
            return []
        tracked.connected = False
        return [self._probe(tracked, now_ms)]

    def on_probe(self, probe: Probe, found: Found) -> None:
        tracked = self._nodes.get(probe.node_id)
        if tracked is None or tracked.record.incarnation != probe.incarnation or found is Found.NOTHING:
            return
        if found is Found.ANSWERED:
            tracked.firewalled = tracked.refused_alive = False
        elif tracked.connected or tracked.heartbeat_ms > probe.began_ms:
            tracked.refused_alive = True
        elif not tracked.firewalled:
            tracked.proof = _PROOFS[found]

    def on_result(self, command: AnyCommand, result: Result) -> None:
        """Has a refused `MarkNodeDead` reconsidered by the next plan."""
        if isinstance(command, MarkNodeDead) and not result.ok:
            tracked = self._nodes.get(command.node_id)
            if tracked is not None and tracked.record.incarnation == command.incarnation:
                tracked.declared = False

    def plan(self, now_ms: float) -> list[Effect]:
        """Returns the nodes to suspect, to probe and to declare dead."""
        suspicion = self._suspicion
        stalled = now_ms - suspicion.checked_ms >= suspicion.late_ms
        effects: list[Effect] = [Suspect(node_id) for node_id in suspicion.check(now_ms)]
        # Nodes that fall silent together must all count before the first one times out, however late they are suspect.
        silent = sum(x in suspicion.suspects or 2 * suspicion.silent_ms(x) >= self.timeout_ms for x in self._nodes)
        heard = len(self._nodes) - silent
        isolated = silent > max(heard, 1)
        if stalled or (self._isolated and not isolated and heard > self._responsive):
            self._restart_timeouts()
        self._isolated = isolated
        self._responsive = heard
        listeners = {each.record.endpoint: each for each in self._nodes.values() if each.connected}
        for node_id, tracked in self._nodes.items():
            if not tracked.declared and (effect := self._judge(node_id, tracked, listeners, now_ms)) is not None:
                effects.append(effect)
        return effects

    def _judge(self, node_id: bytes, tracked: _Tracked, listeners: dict[str, _Tracked], now_ms: float) -> Effect | None:
        """Declares a node dead, probes it, or does neither. `listeners` are the connected nodes, by endpoint."""
        silent_ms = self._suspicion.silent_ms(node_id)
        absent = not tracked.connected and now_ms >= tracked.heartbeat_ms + ABSENT_MS
        if absent and _is_replacement(listeners.get(tracked.record.endpoint), tracked):
            tracked.proof = "another node has its address: the node process is gone"
        if reason := tracked.proof or self._timeout(tracked, silent_ms):
            tracked.declared = True
            return Submit(_death(tracked.record, reason))
        # One probe of a healthy node shows whether a firewall refuses connections to it.
        untested = tracked.probed_ms == -math.inf and tracked.heartbeat_ms > tracked.joined_ms
        wants_probe = absent or (untested and tracked.record.endpoint.startswith("tcp:"))
        if wants_probe and now_ms - tracked.probed_ms >= PROBE_PERIOD_MS:
            return self._probe(tracked, now_ms)
        return None

    def next_wake_ms(self) -> float:
        suspicion = self._suspicion
        first_ms = self._began_ms + ABSENT_MS
        due_ms = suspicion.checked_ms + suspicion.period_ms
        return min(due_ms, first_ms) if suspicion.checked_ms < first_ms else due_ms

    @property
    def tracked_count(self) -> int:
        """The number of live nodes."""
        return len(self._nodes)

    def suspects(self) -> list[bytes]:
        return list(self._suspicion.suspects)

    def unexpected_suspects(self) -> int:
        """How many suspects are not spot nodes, which fall silent in groups. Only for steps that a returning node
        would not regret."""
        return sum(market_of(self._nodes[x].record.labels) != SPOT for x in self._suspicion.suspects)

    def _restart_timeouts(self) -> None:
        for node_id, tracked in self._nodes.items():
            if tracked.restarts < RESTARTS_MAX:
                tracked.restarts += 1
                tracked.excused_ms = self._suspicion.silent_ms(node_id)

    def _timeout(self, tracked: _Tracked, silent_ms: float) -> str:
        """The cause of death if the node's timeout has expired, else ''."""
        counted_ms = silent_ms - tracked.excused_ms
        setting = "heartbeat_timeout_ms"
        limit_ms = self.timeout_ms
        if self.protected_ms > limit_ms <= counted_ms and (self._isolated or self._is_protected(tracked.record)):
            setting = "heartbeat_timeout_protected_ms"
            limit_ms = self.protected_ms
        return f"no heartbeat for {silent_ms:.0f} ms ({setting} is {limit_ms:.0f})" if counted_ms >= limit_ms else ""

    def _is_protected(self, node: NodeRecord) -> bool:
        store = self._state.store
        return any(not is_restartable(store, job) for job in store.jobs_driven_from(node.node_id)) or any(
            actor.state is ActorState.ALIVE and not restarts_left(actor) for actor in store.actors_on(node.node_id)
        )

    @staticmethod
    def _probe(tracked: _Tracked, now_ms: float) -> Probe:
        tracked.probed_ms = now_ms
        return Probe(tracked.record.node_id, tracked.record.incarnation, tracked.record.endpoint, now_ms)

    def _on_record(self, node_id: bytes, node: NodeRecord | None, now_ms: float) -> None:
        if node is None or node.state is NodeState.DEAD:
            self._nodes.pop(node_id, None)
            self._suspicion.forget(node_id)
            return
        tracked = self._nodes.get(node_id)
        if tracked is None or tracked.record.incarnation != node.incarnation:
            self._nodes[node_id] = _Tracked(node, now_ms)
            self._suspicion.on_heartbeat(node_id, now_ms)
        else:
            tracked.record = node


def _is_replacement(listener: _Tracked | None, absent: _Tracked) -> bool:
    """Whether a node with the same address replaced this one. Hosts in separate networks can share an address."""
    if listener is None or absent.firewalled:
        return False
    return listener.record.hostname == absent.record.hostname or listener.joined_ms > absent.heartbeat_ms


def _death(node: NodeRecord, reason: str) -> MarkNodeDead:
    reason += ", while it was drained" if node.draining else ""
    cause = DeathCauseRecord(node_id=node.node_id.hex(), pid=node.pid, what="node", reason=reason)
    return MarkNodeDead(node.node_id, node.incarnation, cause)
