"""Removes the placement groups of an actor's earlier incarnations, and of tasks that have died unfinished.

Role: pure, one of the leader's managers. The constructor or task runs again and usually creates its groups again, which
the old ones would block by their resources or names.

A group's id names the actor and incarnation that created it (`ids.actor_group_id`). The record cannot: a worker is not
known as an actor until its constructor has returned. So a new leader finds all such groups in the tables alone.
The id of a task's group says only that a task has created it. A key in `KEPT_GROUPS` says that the task has ended.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftray.base.ids import TASK_TAG, creator_of_group, creator_tag
from ftray.gcs.state.commands import RemoveGroup
from ftray.gcs.state.effects import Effect, Submit
from ftray.gcs.state.namespaces import KEPT_GROUPS
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import ActorRecord, ActorState, Change, GroupRecord, GroupState, Record, Table, kv_key

RESTARTED = "the actor that created it was restarted"
DIED = "the task that created it has died"


class AbandonedGroups:
    """Compares the incarnation in each live group's id with its creator's current one."""

    __slots__ = ("_groups", "_incarnations", "_is_due", "_of_tasks", "_store", "_to_remove")

    def __init__(self, state: GcsState) -> None:
        self._incarnations: dict[bytes, int] = {}
        """Creator tag -> current incarnation, for live actors that are past their first one."""
        self._groups: dict[bytes, dict[bytes, int]] = {}
        """Creator tag -> live groups, each with the incarnation that created it."""
        self._to_remove: dict[bytes, str] = {}
        self._store = state.store
        self._of_tasks: dict[bytes, GroupRecord] = {}
        """The live groups of tasks that may be unfinished."""
        self._is_due = True
        """Whether a process or node may have died since the last plan."""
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
            elif change.table in (Table.WORKER_FAILURES, Table.NODES):
                self._is_due = True

    def plan(self) -> list[Effect]:
        """The removals to submit. They must precede the placement of the actors that restart."""
        if self._is_due:
            self._is_due = False
            self._review_tasks()
        if not self._to_remove:
            return []
        reasons, self._to_remove = self._to_remove, {}
        return [Submit(RemoveGroup(group_id, reason)) for group_id, reason in reasons.items()]

    def _review_tasks(self) -> None:
        store = self._store
        for group_id, group in list(self._of_tasks.items()):
            if kv_key(KEPT_GROUPS, group_id) in store.kv:
                del self._of_tasks[group_id]
            elif group.owner_worker_id in store.worker_failures or not store.node_alive(group.owner_node_id):
                del self._of_tasks[group_id]
                self._to_remove[group_id] = DIED

    def _on_actor(self, actor_id: bytes, actor: Record | None) -> None:
        if not isinstance(actor, ActorRecord) or actor.state is ActorState.DEAD:
            if self._incarnations:
                self._incarnations.pop(creator_tag(actor_id), None)
        elif actor.incarnation:
            tag = creator_tag(actor_id)
            self._incarnations[tag] = actor.incarnation
            for group_id, incarnation in self._groups.get(tag, {}).items():
                if incarnation < actor.incarnation:
                    self._to_remove[group_id] = RESTARTED

    def _on_group(self, group_id: bytes, group: Record | None) -> None:
        tag, incarnation = creator_of_group(group_id)
        if isinstance(group, GroupRecord) and group.state is not GroupState.REMOVED and not group.detached:
            if tag == TASK_TAG:
                self._of_tasks[group_id] = group
            self._groups.setdefault(tag, {})[group_id] = incarnation
            if incarnation < self._incarnations.get(tag, 0):
                self._to_remove[group_id] = RESTARTED
        elif tag in self._groups:
            self._to_remove.pop(group_id, None)
            self._of_tasks.pop(group_id, None)
            self._groups[tag].pop(group_id, None)
            if not self._groups[tag]:
                del self._groups[tag]
