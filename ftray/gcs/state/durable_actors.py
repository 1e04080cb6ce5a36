"""Fails durable actors over from suspect nodes, and deletes the records of state replicas that are out of date.

Role: pure, one of the leader's managers. It submits only ordinary commands. An actor counts as durable once it has a
record of its replicas (`replica_records.py`).

Rule: suspicion may be wrong, so the failover must cost nothing that a returning node would have kept. The state
replicas fence the old process, and the state goes on. An actor waits for its node's death instead if a restart would
count against a limit, end actors that it owns, find no other node, or find no copy of the state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

import msgspec

from ftray.base.wire.placement import Where
from ftray.base.wire.values import ActorCreation
from ftray.gcs.state import replica_records as records
from ftray.gcs.state.commands import ActorDied, KvDelete
from ftray.gcs.state.effects import Effect, Submit
from ftray.gcs.state.namespaces import STATE_REPLICAS
from ftray.gcs.state.placement import Placement, to_units
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import ActorRecord, Change, Result, Table

SUSPECT = "its node is suspect, and its state is held elsewhere"


def is_durable(actor: ActorRecord) -> bool:
    try:
        return msgspec.msgpack.decode(actor.creation, type=ActorCreation).durable
    except msgspec.MsgspecError, ValueError:
        return False


def restart_refusal(result: Result) -> str:
    """Why `RestartActor` was refused."""
    return f"the actor was not restarted: {result.message}"


def durable_where(
    store: Store, actor: ActorRecord, placement: Placement, is_connected: Callable[[bytes], bool]
) -> Where | None:
    """A durable actor's constraints. They exclude disconnected and silent nodes: it must not wait for a node that it
    only prefers."""
    others = tuple(
        x.hex() for x in store.nodes if store.node_alive(x) and (placement.is_silent(x) or not is_connected(x))
    )
    return (actor.where or Where()).without(others) if others else actor.where


class DurableActors:
    __slots__ = ("_dirty", "_keys")

    def __init__(self, state: GcsState) -> None:
        self._keys: dict[bytes, set[bytes]] = {}
        """By actor, the keys of its records."""
        self._dirty: dict[bytes, None] = {}
        for key in state.store.kv:
            if key.startswith(records.PREFIX):
                self._on_key(key, True)

    def on_changes(self, changes: Iterable[Change]) -> None:
        for change in changes:
            if change.table is Table.KV:
                if change.key.startswith(records.PREFIX):
                    self._on_key(change.key, change.record is not None)
            elif change.key in self._keys:
                self._dirty[change.key] = None

    def _on_key(self, table_key: bytes, exists: bool) -> None:
        key = table_key.removeprefix(records.PREFIX)
        actor_id = records.actor_of(key)
        keys = self._keys.setdefault(actor_id, set())
        if exists:
            keys.add(key)
            self._dirty[actor_id] = None
        else:
            keys.discard(key)
            if not keys:
                del self._keys[actor_id]

    def has_state(self, actor_id: bytes) -> bool:
        return actor_id in self._keys

    def plan(self, state: GcsState) -> list[Effect]:
        """The deletions to submit."""
        if not self._dirty:
            return []
        dirty, self._dirty = self._dirty, {}
        effects: list[Effect] = []
        for actor_id in dirty:
            keys = sorted(self._keys.get(actor_id, ()))
            unused = keys if records.is_over(state.actor(actor_id)) else keys[:-1]
            effects += [Submit(KvDelete(STATE_REPLICAS, key)) for key in unused]
        return effects

    def fail_over(
        self,
        state: GcsState,
        suspects: Collection[bytes],
        most_are: bool,
        placement: Placement,
        is_connected: Callable[[bytes], bool],
    ) -> list[Effect]:
        """Ends the incarnations that can go on elsewhere, unless most nodes are suspect: the fault may be here."""
        if not self._keys or most_are:
            return []
        store = state.store
        return [
            Submit(ActorDied(actor.actor_id, actor.incarnation, actor.death(SUSPECT)))
            for node_id in suspects
            for actor in store.actors_on(node_id)
            if actor.actor_id in self._keys
            and actor.max_restarts < 0
            and not store.actors_owned_by(actor.worker_id)
            and self._is_held_elsewhere(store, actor, suspects)
            and placement.choose(to_units(actor.resources), b"", durable_where(store, actor, placement, is_connected))
            is not None
        ]

    def _is_held_elsewhere(self, store: Store, actor: ActorRecord, suspects: Collection[bytes]) -> bool:
        try:
            replicas = records.newest(store.kv.get(records.PREFIX + key) for key in self._keys[actor.actor_id])
        except records.UnreadableRecordError:
            return False
        return replicas is not None and any(
            each.node_id != actor.node_id
            and (each.on_disk or (store.node_alive(each.node_id) and each.node_id not in suspects))
            for each in replicas.members
        )
