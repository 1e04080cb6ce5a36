"""The requests of actors and placement groups for resources, and the nodes that could serve a request.

Role: pure.
"""

from __future__ import annotations

from collections.abc import Mapping

from ftray.base.ids import group_among
from ftray.base.wire.placement import Where, labels_of
from ftray.base.wire.wait_queries import Holder, Request
from ftray.gcs.state.tables import ActorRecord, BundleState, GroupRecord, GroupState
from ftray.raylet.waits.snapshot import Snapshot

EPSILON = 1e-6
"""Less than the smallest amount of a resource."""


def actor_request(actor: ActorRecord) -> Request:
    node_id = actor.node_id or actor.owner_node_id
    return Request(tuple(actor.resources.items()), actor.where, actor.job_id, node_id, actor.actor_id)


def bundle_requests(group: GroupRecord) -> list[Request]:
    """One for each bundle whose resources are not reserved."""
    if group.state is GroupState.REMOVED:
        return []
    requests = []
    for bundle in group.bundles:
        if bundle.state in (BundleState.UNPLACED, BundleState.PREPARING):
            resources = tuple(bundle.resources.items())
            node_id = bundle.node_id or group.owner_node_id
            requests.append(Request(resources, Where(hard=bundle.where), group.job_id, node_id, group.group_id))
    return requests


def lease_of_actor(snapshot: Snapshot, actor: ActorRecord) -> Holder | None:
    node = snapshot.resources(actor.node_id) if actor.node_id else None
    if node is None:
        return None
    return next((holder for holder in node.holders if holder.actor_id == actor.actor_id), None)


def unplaced_group(snapshot: Snapshot, request: Request) -> GroupRecord | None:
    """The request's placement group, if that has never been placed."""
    group_id = group_among(dict(request.resources))
    group = snapshot.group(group_id) if group_id else None
    return group if group is not None and not group.made else None


def has_amounts(total: Mapping[str, float], request: Request) -> bool:
    return all(total.get(name, 0.0) + EPSILON >= amount for name, amount in request.resources)


def could_serve(node_id: bytes, total: Mapping[str, float], labels: Mapping[str, str], request: Request) -> bool:
    """Whether the node could serve the request if nothing else ran there."""
    is_allowed = request.where is None or request.where.allows(node_id, labels_of(node_id, labels))
    return is_allowed and has_amounts(total, request)


def candidate_nodes(snapshot: Snapshot, request: Request) -> list[bytes]:
    """The nodes that may serve the request, in a fixed order. Empty while they are not all known."""
    if group_id := group_among(dict(request.resources)):
        group = snapshot.group(group_id)
        if group is None or group.state is not GroupState.CREATED:
            return []
        return sorted({bundle.node_id for bundle in group.bundles})
    nodes = snapshot.live_nodes()
    return sorted(node.node_id for node in nodes if could_serve(node.node_id, node.resources, node.labels, request))
