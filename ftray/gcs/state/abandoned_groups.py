"""Removes the placement groups that earlier incarnations of a restarted actor created.

Role: pure, one of the leader's managers. The constructor runs again and usually creates its groups again, which the old
ones would block by their resources or names.

A group's id names the actor and incarnation that created it (`ids.actor_group_id`). The record cannot: a worker is not
known as an actor until its constructor has returned. So a new leader finds all such groups in the tables alone.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftray.base.ids import creator_of_group, creator_tag
from ftray.gcs.state.commands import RemoveGroup
from ftray.gcs.state.effects import Effect, Submit
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import ActorRecord, ActorState, Change, GroupRecord, GroupState, Record, Table

REASON = "the actor that created it was restarted"


class AbandonedGroups:
    """Compares the incarnation in each live group's id with its creator's current one."""

    __slots__ = ("_groups", "_incarnations", "_to_remove")

    def __init__(self, state: GcsState) -> None:
        self._incarnations: dict[bytes, int] = {}
        """Creator tag -> current incarnation, for live actors that are past their first one."""
        self._groups: dict[bytes, dict[bytes, int]] = {}
        """Creator tag -> live groups, each with the incarnation that created it."""
        self._to_remove: dict[bytes, None] = {}
        for actor_id, actor in state.store.actors.items():
            self._on_actor(actor_id, actor)
        for group_id, group in state.store.placement_groups.items():
            self._on_group(group_id, group)

    def on_changes(self, changes: Iterable[Change]) -> None:
        for change in changes:
            if change.table is Table.ACTORS:
                self._on_actor(change.key, change.record)
            elif change.table is Table.PLACEMENT_GROUPS:
                self._on_group(change.key, change.record)

    def plan(self) -> list[Effect]:
        """The removals to submit. They must precede the placement of the actors that restart."""
        if not self._to_remove:
            return []
        group_ids, self._to_remove = self._to_remove, {}
        return [Submit(RemoveGroup(group_id, REASON)) for group_id in group_ids]

    def _on_actor(self, actor_id: bytes, actor: Record | None) -> None:
        if not isinstance(actor, ActorRecord) or actor.state is ActorState.DEAD:
            if self._incarnations:
                self._incarnations.pop(creator_tag(actor_id), None)
        elif actor.incarnation:
            tag = creator_tag(actor_id)
            self._incarnations[tag] = actor.incarnation
            for group_id, incarnation in self._groups.get(tag, {}).items():
                if incarnation < actor.incarnation:
                    self._to_remove[group_id] = None

    def _on_group(self, group_id: bytes, group: Record | None) -> None:
        tag, incarnation = creator_of_group(group_id)
        if isinstance(group, GroupRecord) and group.state is not GroupState.REMOVED and not group.detached:
            self._groups.setdefault(tag, {})[group_id] = incarnation
            if incarnation < self._incarnations.get(tag, 0):
                self._to_remove[group_id] = None
        elif tag in self._groups:
            self._to_remove.pop(group_id, None)
            self._groups[tag].pop(group_id, None)
            if not self._groups[tag]:
                del self._groups[tag]
