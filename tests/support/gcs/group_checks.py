"""The invariants of placement groups in the tables, once a cluster has settled."""

from __future__ import annotations

from ftray.gcs.state.group_manager import GroupManager
from ftray.gcs.state.group_placement import choose_nodes
from ftray.gcs.state.managers import ActorManager
from ftray.gcs.state.placement import to_units
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import GroupRecord, GroupState


def blocked_group(state: GcsState) -> GroupRecord | None:
    """A damaged group that would be complete if the other damaged groups gave up their bundles."""
    damaged = [group for group in state.store.placement_groups.values() if group.state is GroupState.RESCHEDULING]
    for group in damaged:
        placement = actor_manager(state).placement
        for other in state.store.placement_groups.values():
            if other is group or other not in damaged:
                for index, bundle in enumerate(other.bundles):
                    placement.hold((other.group_id, index), bundle.node_id, to_units(bundle.resources))
        if choose_nodes(placement, group) is not None:
            return group
    return None


def unsettled_group(state: GcsState) -> str:
    """Describes a group that has not reached its final state; empty if there is none."""
    for group in state.store.placement_groups.values():
        who = f"placement group {group.group_id.hex()} ({group.state.name}, {group.cause})"
        if group.leftovers:
            return f"{who} has not been given back by {group.leftovers}"
        if group.state in (GroupState.PENDING, GroupState.RESCHEDULING):
            actors = actor_manager(state)
            GroupManager(state, actors.placement)
            if choose_nodes(actors.placement, group) is not None:
                return f"{who} waits, and there is room"
        elif group.state not in (GroupState.CREATED, GroupState.REMOVED):
            return f"{who} is still being placed"
    blocked = blocked_group(state)
    return f"placement group {blocked.group_id.hex()} is blocked by other damaged groups" if blocked else ""


def actor_manager(state: GcsState) -> ActorManager:
    """For a cluster whose nodes are all connected, and of this release."""
    return ActorManager(state, is_connected=lambda node_id: True)
