"""A driver's or worker's access to the GCS.

Role: a thin layer over `gcs/client.py`: exports, actor records, nodes. Callbacks, and all methods but `wait`, run under
the runtime's lock.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient, Watch
from ftray.gcs.state.commands import AnyCommand
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.tables import (
    ActorRecord,
    Change,
    GroupRecord,
    NodeRecord,
    NodeState,
    Table,
    WorkerFailureRecord,
    kv_key,
)
from ftray.owner.shell.runtime.waiting import Answer, block

log = logging.getLogger("ftray.worker")

WARNING_S = 5.0
"""Healthy heads answer in milliseconds, even if one dies. A longer wait logs a warning."""


class GcsAccess:
    """Typed reads, commands and watches on top of a `GcsClient`."""

    def __init__(self, reactor: Reactor, client: GcsClient) -> None:
        self._reactor = reactor
        self.client = client
        self._watchers: dict[bytes, Callable[[ActorRecord | None, bytes], None]] = {}
        self._watch: Watch | None = None
        self._groups: Watch | None = None
        self._suspects: dict[bytes, tuple[bytes, Callable[[str], None]]] = {}
        """Remote processes suspected dead -> their node, if known, and the callback."""
        self._deaths: Watch | None = None

    def set_endpoints(self, endpoints: Sequence[str]) -> None:
        """Sets the heads, as the raylet reports them."""
        self.client.set_relayed_heads(endpoints)

    def trouble(self) -> str:
        """If a request waits for a leader: why there is none, and which heads respond."""
        client = self.client
        return str(client.unavailable()) if client.waits() and not client.responsive else ""

    def wait(self, answer: Answer, what: str) -> None:
        """Blocks until the GCS answers. After `WARNING_S`, logs that `what` is still waiting, and why."""
        if not block(self._reactor, answer.waiter, WARNING_S):
            with self._reactor.lock:
                trouble = f": {trouble}" if (trouble := self.trouble()) else ", which has not answered yet"
            log.warning("%s still waits for the GCS%s", what, trouble)
            block(self._reactor, answer.waiter, None)

    def command(self, command: AnyCommand, callback: Callable[[Any], None]) -> None:
        self.client.command(command, callback)

    def read_kv(
        self,
        namespace: Namespace,
        key: bytes,
        callback: Callable[[Any], None],
        wait: bool = False,
        immutable: bool = False,
    ) -> None:
        """`callback(value bytes or None)`; with `wait`, once the key exists. `immutable`: the value never changes, so
        any head that has it may answer."""
        self.client.read(
            Table.KV,
            kv_key(namespace, key),
            lambda record: callback(getattr(record, "value", None)),
            wait,
            immutable=immutable,
        )

    def kv_keys(self, namespace: Namespace, prefix: bytes, callback: Callable[[list[bytes]], None]) -> None:
        start = len(kv_key(namespace, b""))
        self.client.read_all(
            Table.KV, lambda rows: callback([key[start:] for key in rows]), prefix=kv_key(namespace, prefix)
        )

    def actor(self, actor_id: bytes, callback: Callable[[Any], None]) -> None:
        self.client.read(Table.ACTORS, actor_id, callback)

    def named_actor(self, namespace: str, name: str, callback: Callable[[Any], None]) -> None:
        """The record of the live actor of that name, or None."""
        self.client.read_named(namespace, name, callback)

    def actors(self, callback: Callable[[list[Any]], None]) -> None:
        self.client.read_all(Table.ACTORS, lambda rows: callback(list(rows.values())))

    def job(self, job_id: bytes, callback: Callable[[Any], None]) -> None:
        self.client.read(Table.JOBS, job_id, callback)

    def node(self, node_id: bytes, callback: Callable[[Any], None]) -> None:
        self.client.read(Table.NODES, node_id, callback)

    def nodes(self, callback: Callable[[list[Any]], None]) -> None:
        self.client.read_all(Table.NODES, lambda rows: callback(list(rows.values())))

    def group(self, group_id: bytes, callback: Callable[[Any], None]) -> None:
        """The record of a placement group, or None."""
        self.client.read(Table.PLACEMENT_GROUPS, group_id, callback)

    def named_group(self, namespace: str, name: str, callback: Callable[[Any], None]) -> None:
        """The record of the live placement group of that name, or None."""
        self.client.read_named(namespace, name, callback, Table.PLACEMENT_GROUPS)

    def groups(self, callback: Callable[[list[Any]], None]) -> None:
        self.client.read_all(Table.PLACEMENT_GROUPS, lambda rows: callback(list(rows.values())))

    def watch_group(self, group_id: bytes, changed: Callable[[GroupRecord | None, bytes], None]) -> None:
        """`changed(record, group_id)` now (when it is known) and on each change."""
        if self._groups is None:
            self._groups = self.client.watch(
                (Table.PLACEMENT_GROUPS,),
                (),
                lambda change: changed(change.record, change.key),  # type: ignore[arg-type]
            )
        self.client.add_watch_key(self._groups, group_id)

    def unwatch_group(self, group_id: bytes) -> None:
        if self._groups is not None:
            self.client.remove_watch_key(self._groups, group_id)

    def watch_actor(self, actor_id: bytes, changed: Callable[[ActorRecord | None, bytes], None]) -> None:
        """`changed(record, actor_id)` now (when it is known) and on each change."""
        self._watchers[actor_id] = changed
        if self._watch is None:
            self._watch = self.client.watch((Table.ACTORS,), (), self._on_actor_record)
        self.client.add_watch_key(self._watch, actor_id)

    def unwatch_actor(self, actor_id: bytes) -> None:
        self._watchers.pop(actor_id, None)
        if self._watch is not None:
            self.client.remove_watch_key(self._watch, actor_id)

    def _on_actor_record(self, change: Change) -> None:
        changed = self._watchers.get(change.key)
        if changed is not None and (change.record is None or isinstance(change.record, ActorRecord)):
            changed(change.record, change.key)

    def watch_death(self, worker_id: bytes, node_id: bytes, on_death: Callable[[str], None]) -> None:
        """Calls `on_death(why)` when the GCS records the death of a process, or of its node (if `node_id` is given)."""
        self._suspects[worker_id] = (node_id, on_death)
        if self._deaths is None:
            self._deaths = self.client.watch((Table.WORKER_FAILURES, Table.NODES), (), self._on_failure_record)
        self.client.add_watch_key(self._deaths, worker_id)
        if node_id:
            self.client.add_watch_key(self._deaths, node_id)

    def forget_death(self, worker_id: bytes) -> None:
        """Cancels `watch_death`."""
        if self._suspects.pop(worker_id, None) is not None and self._deaths is not None:
            self.client.remove_watch_key(self._deaths, worker_id)

    def _on_failure_record(self, change: Change) -> None:
        record = change.record
        if isinstance(record, WorkerFailureRecord):
            suspect = self._suspects.get(change.key)
            if suspect is not None:
                cause = record.cause
                suspect[1](f"its process, pid {cause.pid}, died: {cause.reason or 'the cause is not known'}")
        elif isinstance(record, NodeRecord) and record.state is NodeState.DEAD:
            why = f"its node died: {record.cause.reason if record.cause is not None else 'it has left'}"
            for node_id, on_death in list(self._suspects.values()):
                if node_id == change.key:
                    on_death(why)

    def close(self) -> None:
        self.client.close()
