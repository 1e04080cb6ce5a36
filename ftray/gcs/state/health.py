"""Which nodes are dead, and which are only silent: heartbeats, connections, probes, and the leader's own lateness.

Role: pure. A silent process and a vanished machine are two things. A process that is stopped, or that waits for a busy
processor, has a kernel that answers for it; a machine that is gone, or cut off, acknowledges nothing.

| what is known | then |
| --- | --- |
| no heartbeat for `late_ms` | the node is *silent*: it gets no new work until it is heard again |
| no heartbeat for half of that, and nothing answers a probe | its machine is gone: dead |
| its connection closed, and a probe is refused | its process is gone: dead, within milliseconds |
| it has not come to a new leader within a fifth of `late_ms`, and a probe is refused | the same |
| it has not come for so long, and another node of its host is heard at its address | it was started again: dead |
| no heartbeat for `timeout_ms`, whatever answers | dead, and fenced: it learns so when it wakes up |

A closed connection alone proves nothing: the network may have cut it, or the node was slow to read. Nor do
probes that never find the node while it is heard: then something between lets no connections through, or the address is
good for others only.

Rules: a leader that was late itself (frozen, starved of CPU) has not listened, so it must not call others silent: if
`plan` comes later than expected, everyone's deadline moves by as much. A new leader gives each node its full time. What
a probe has found counts only if the node has not been heard since the probe began. That a node is silent is known to
the leader alone: on a busy machine nodes are silent for a moment again and again, and a write for each would be one
more thing to do for a cluster that has too much to do.

Call `plan` at least every `late_ms / 10`, after reading what has arrived.

Rejected: suspicion levels computed from past intervals (phi accrual): on a loaded machine the intervals say more about
the machine than about the node, and nobody can say in advance when it will fire. TCP_USER_TIMEOUT as proof: the kernel
ends a connection also to a stopped process that leaves it no room to write, though the other kernel answers.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable

from ftray.gcs.state.commands import AnyCommand, DeathCauseRecord, MarkNodeDead
from ftray.gcs.state.effects import Effect, Probe, Silent, Submit
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Change, NodeRecord, NodeState, Result, Table

HEARTBEAT_TIMEOUT_MS = 10_000
HEARTBEAT_LATE_MS = 1_000
PROBE_AGAIN_MS = 1_000
"""A node that is silent is probed so often."""


class Found(enum.Enum):
    """How a probe ended."""

    ANSWERED = enum.auto()
    """The kernel at the other end took the connection, or it could not be tried from here: silence decides."""
    REFUSED = enum.auto()
    """Nobody listens there."""
    NOTHING = enum.auto()
    """Nothing came back at all."""


class _Watched:
    __slots__ = (
        "cause", "connected", "declared", "early_ms", "heard_ms", "hidden", "missed", "probed_ms", "record", "silent",
        "spoke_ms",
    )  # fmt: skip

    def __init__(self, record: NodeRecord, now_ms: float) -> None:
        self.record = record
        self.heard_ms = now_ms
        """From when on its silence counts."""
        self.spoke_ms = -math.inf
        """When it was heard last by this leader."""
        self.probed_ms = -math.inf if record.endpoint.startswith("tcp:") else now_ms - PROBE_AGAIN_MS
        self.early_ms = -math.inf
        """When it was probed because it had not come to a new leader yet."""
        self.connected = True
        self.declared = False
        self.silent = False
        self.missed = False
        """A probe did not find it, though it seems to be there."""
        self.hidden = False
        """It was heard after that: it cannot be reached from here, so that probes say nothing."""
        self.cause = ""
        """Set once it is certain that the node is dead."""


class NodeHealth:
    """Watches the live nodes of the table."""

    __slots__ = ("_nodes", "_planned_ms", "late_ms", "timeout_ms")

    def __init__(
        self, state: GcsState, now_ms: float, timeout_ms: float = HEARTBEAT_TIMEOUT_MS,
        late_ms: float = HEARTBEAT_LATE_MS,
    ) -> None:  # fmt: skip
        self.timeout_ms = timeout_ms
        self.late_ms = min(late_ms, timeout_ms)
        self._planned_ms = now_ms
        self._nodes: dict[bytes, _Watched] = {}
        for node in state.store.nodes.values():
            self._see(node.node_id, node, now_ms)
        for watched in self._nodes.values():
            watched.connected = False  # to this leader

    def on_changes(self, changes: Iterable[Change], now_ms: float) -> None:
        """The tables have changed."""
        for change in changes:
            if change.table is Table.NODES:
                assert change.record is None or isinstance(change.record, NodeRecord)
                self._see(change.key, change.record, now_ms)

    def on_heartbeat(self, node_id: bytes, now_ms: float) -> bool:
        """The node has been heard. Returns False if it is no live member: tell it that it is fenced."""
        watched = self._nodes.get(node_id)
        if watched is None:
            return False
        watched.heard_ms = watched.spoke_ms = now_ms
        watched.connected = True
        watched.silent = False
        watched.hidden = watched.hidden or watched.missed
        watched.cause = ""
        return True

    def on_closed(self, node_id: bytes, now_ms: float) -> list[Effect]:
        """The node's connection closed: probe it, unless it is no live member."""
        watched = self._nodes.get(node_id)
        if watched is None or watched.declared:
            return []
        watched.connected = False
        return [self._probe(watched, now_ms)]

    def on_probe(self, probe: Probe, found: Found) -> None:
        """How a probe ended."""
        watched = self._nodes.get(probe.node_id)
        if watched is None or watched.record.incarnation != probe.incarnation:
            return
        if found is Found.ANSWERED:
            watched.hidden = watched.missed = False
        elif watched.spoke_ms > probe.began_ms or (found is Found.REFUSED and watched.connected):
            watched.missed = True
        elif watched.hidden:
            pass
        elif found is Found.NOTHING and probe.began_ms == watched.early_ms:
            # It may still be on its way to this new leader: the next probe decides.
            watched.probed_ms = watched.early_ms + self.late_ms * 0.3 - PROBE_AGAIN_MS
        elif found is Found.REFUSED:
            watched.cause = "its connection closed and a new one was refused: the node process is gone"
        else:
            watched.cause = "its machine does not answer: it is off, or cut off"

    def on_result(self, command: AnyCommand, result: Result, now_ms: float) -> None:
        """A submitted MarkNodeDead was refused: look again later."""
        if isinstance(command, MarkNodeDead) and not result.ok:
            watched = self._nodes.get(command.node_id)
            if watched is not None and watched.record.incarnation == command.incarnation:
                watched.declared = False
                watched.heard_ms = max(watched.heard_ms, now_ms - self.timeout_ms * 0.9)

    def plan(self, now_ms: float) -> list[Effect]:
        """Nodes to be declared dead now, to be probed, and to be given no new work."""
        late_ms = now_ms - self._planned_ms - self.late_ms / 4
        self._planned_ms = now_ms
        effects: list[Effect] = []
        taken = {(each.record.hostname, each.record.endpoint) for each in self._nodes.values() if each.connected}
        for watched in self._nodes.values():
            if late_ms > 0:
                watched.heard_ms = min(now_ms, watched.heard_ms + late_ms)
            if watched.declared:
                continue
            silent_ms = now_ms - watched.heard_ms
            absent = not watched.connected and silent_ms >= self.late_ms / 5
            if absent and not watched.hidden and (watched.record.hostname, watched.record.endpoint) in taken:
                watched.cause = "another node has its address: the node process is gone"  # that one answers probes
            if watched.cause or silent_ms >= self.timeout_ms:
                watched.declared = True
                effects.append(Submit(self._death(watched, silent_ms)))
                continue
            if silent_ms >= self.late_ms and not watched.silent:
                watched.silent = True
                effects.append(Silent(watched.record.node_id))
            # The first time while it is heard, to learn whether it can be reached at all.
            due = silent_ms >= self.late_ms / 2 or watched.probed_ms == -math.inf < watched.spoke_ms
            # One that has not come to a new leader may have died with the old one.
            if not due and absent and watched.early_ms < 0:
                watched.early_ms = now_ms
                due = True
            if due and now_ms - watched.probed_ms >= PROBE_AGAIN_MS:
                effects.append(self._probe(watched, now_ms))
        return effects

    def next_wake_ms(self) -> float:
        """When `plan` should be called at the latest."""
        return self._planned_ms + self.late_ms / 5

    def silent(self) -> list[bytes]:
        """Live nodes that get no new work because they say nothing, for status pages."""
        return [node_id for node_id, watched in self._nodes.items() if watched.silent]

    def _death(self, watched: _Watched, silent_ms: float) -> MarkNodeDead:
        record = watched.record
        cause = DeathCauseRecord(
            node_id=record.node_id.hex(),
            pid=record.pid,
            what="node",
            reason=watched.cause or f"no heartbeat for {silent_ms:.0f} ms (the limit is {self.timeout_ms:g} ms)",
        )
        return MarkNodeDead(record.node_id, record.incarnation, cause)

    @staticmethod
    def _probe(watched: _Watched, now_ms: float) -> Probe:
        watched.probed_ms = now_ms
        return Probe(watched.record.node_id, watched.record.incarnation, watched.record.endpoint, now_ms)

    def _see(self, node_id: bytes, node: NodeRecord | None, now_ms: float) -> None:
        if node is None or node.state is NodeState.DEAD:
            self._nodes.pop(node_id, None)
            return
        watched = self._nodes.get(node_id)
        if watched is None or watched.record.incarnation != node.incarnation:
            self._nodes[node_id] = _Watched(node, now_ms)
        else:
            watched.record = node
            self.on_heartbeat(node_id, now_ms)
