"""Finds nodes for waiting demand among those that do not report to this one.

Role: shell, under the reactor's lock. It only opens links; the division follows from the reports that they bring.

Rules
- The leader is asked for nodes with room, at every check while demand waits.
- The queue moves round the cluster, so that demand gets its share of nodes that are never idle. Without answers from a
  leader it moves faster, and is what finds a free node.
- A node's record lacks the resources of its bundles. So this node watches the placement groups that its clients ask
  for, and links with their nodes. Without a leader it may have to link with all nodes.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftray.base.backoff import Backoff
from ftray.base.ids import group_among
from ftray.base.wire.placement import RoomWanted
from ftray.gcs.client import GcsClient
from ftray.gcs.state.tables import Change, GroupRecord, Table
from ftray.raylet.cluster.far_nodes import FarNodes
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.scheduling.cluster import QUEUE_NODES
from ftray.raylet.scheduling.demands import Demands
from ftray.raylet.scheduling.resources import ResourceSet

MOVE_MS = Backoff(1_000.0, 8_000.0)
"""The time after which half of the queue's nodes are replaced. It doubles with each move."""
KINDS_ASKED = 16


class NodeSearch:
    def __init__(self, gcs: GcsClient, peers: PeerNodes, far: FarNodes, demands: Demands) -> None:
        self._gcs = gcs
        self._peers = peers
        self._far = far
        self._demands = demands
        self._waited_ms = 0.0
        self._move_ms = MOVE_MS.first
        self._first_kind = 0
        self._groups: dict[bytes, list[bytes] | None] = {}
        """Watched placement groups, with their nodes once they are known."""
        self._watch = gcs.watch((Table.PLACEMENT_GROUPS,), (), self._on_group)

    def on_wanted(self, request: ResourceSet) -> None:
        """A client wants leases."""
        if len(self._peers.linked) < len(self._peers.alive) and (group_id := group_among(request.units)) is not None:
            if group_id not in self._groups:
                self._groups[group_id] = None
                self._gcs.add_watch_key(self._watch, group_id)
            self._link(self._groups[group_id] or ())

    def _on_group(self, change: Change) -> None:
        bundles = change.record.bundles if isinstance(change.record, GroupRecord) else ()
        nodes = self._groups[change.key] = [bundle.node_id for bundle in bundles if bundle.node_id]
        self._link(nodes)

    def _link(self, node_ids: Iterable[bytes]) -> None:
        for node_id in node_ids:
            self._peers.use(node_id)

    def on_checked(self, elapsed_ms: float) -> bool:
        """Returns whether to divide again."""
        view = self._demands.view
        waiting = self._demands.waiting()
        view.age(elapsed_ms)
        self._follow_groups([request for request, _, _ in waiting])
        wanted = [
            RoomWanted(request.amounts(), where, count)
            for request, where, count in waiting
            if view.has_unwatched(request, where)
        ]
        unaided = bool(wanted) and self._far.unanswered > 1
        if wanted:
            first = self._first_kind = (self._first_kind + KINDS_ASKED) % len(wanted)
            self._far.find_room((wanted[first:] + wanted[:first])[:KINDS_ASKED])
        if not waiting:
            self._waited_ms = 0.0
            self._move_ms = MOVE_MS.first
            view.queue_start = 0
            return False
        self._waited_ms += elapsed_ms
        if self._waited_ms < self._move_ms and not unaided:
            return False
        self._waited_ms, self._move_ms = 0.0, MOVE_MS.after(self._move_ms)
        view.queue_start += QUEUE_NODES - 1 if unaided else QUEUE_NODES // 2
        return True

    def _follow_groups(self, requests: list[ResourceSet]) -> None:
        asked = {group_among(request.units) for request in requests}
        for group_id in [x for x in self._groups if x not in asked]:
            del self._groups[group_id]
            self._gcs.remove_watch_key(self._watch, group_id)
        for request in requests:
            self.on_wanted(request)
        if None in self._groups.values() and not self._gcs.responsive:
            self._link(self._peers.alive)
