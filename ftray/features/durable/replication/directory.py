"""Access to the facts that the GCS has about one durable actor: its record, its replicas, and the heads.

Role: shell, under the reactor's lock. All reads are fresh. A failed request is repeated, because a read that fails must
never pass for a missing record.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ftray.gcs.client import RETRY_MS, GcsClient
from ftray.gcs.state import replica_records as records
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import STATE_REPLICAS
from ftray.gcs.state.replica_records import Member, ReplicaSet
from ftray.gcs.state.tables import ActorRecord, NodeRecord, NodeState, Record, Result, Table


class Directory:
    """Reads and writes the GCS records of one durable actor. `local` is the endpoint of this node's raylet. No callback
    runs after `close`."""

    def __init__(self, gcs: GcsClient, actor_id: bytes, local: str) -> None:
        self.actor_id = actor_id
        self.local = local
        self._gcs = gcs
        self._heads: tuple[str, ...] = ()
        self._closed = False

    def close(self) -> None:
        self._closed = True

    def heads(self) -> tuple[str, ...]:
        """The addresses of the heads' nodes, as of the last contact."""
        gcs = self._gcs
        if gcs.heads or gcs.served_by:
            self._heads = gcs.heads or (self.local if gcs.served_by.startswith("unix:") else gcs.served_by,)
        return self._heads

    def read_replicas(self, done: Callable[[ReplicaSet | None], None], unreadable: Callable[[str], None]) -> None:
        def on_rows(rows: dict[bytes, Record]) -> None:
            if self._closed:
                return
            self.heads()
            try:
                replicas = records.newest(rows.values())
            except records.UnreadableRecordError as error:
                unreadable(str(error))
            else:
                done(replicas)

        again = partial(self._retry, partial(self.read_replicas, done, unreadable))
        self._gcs.read_all(Table.KV, on_rows, again, prefix=records.PREFIX + self.actor_id)

    def read_actor(self, done: Callable[[ActorRecord | None], None]) -> None:
        self._read(Table.ACTORS, self.actor_id, lambda x: done(x if isinstance(x, ActorRecord) else None))

    def read_is_alive(self, node_id: bytes, done: Callable[[bool], None]) -> None:
        self._read(Table.NODES, node_id, lambda x: done(isinstance(x, NodeRecord) and x.state is NodeState.ALIVE))

    def read_has_state(self, done: Callable[[bool], None]) -> None:
        """Whether a saved state may exist: the record names a disk, or a node that is alive."""

        def on_replicas(before: ReplicaSet | None, replicas: ReplicaSet | None) -> None:
            if replicas is None or replicas == before:
                done(False)
            else:
                check(replicas, replicas.members)

        def check(replicas: ReplicaSet, members: tuple[Member, ...]) -> None:
            if not members:  # The state may have moved on from these nodes meanwhile.
                self.read_replicas(partial(on_replicas, replicas), lambda error: done(True))
            elif members[0].on_disk:
                done(True)
            else:
                self.read_is_alive(members[0].node_id, lambda x: done(True) if x else check(replicas, members[1:]))

        self.read_replicas(partial(on_replicas, None), lambda error: done(True))

    def write_replicas(self, replicas: ReplicaSet, done: Callable[[], None]) -> None:
        def on_result(result: Result) -> None:
            if not result.ok:
                self._retry(partial(self.write_replicas, replicas, done))
            elif not self._closed:
                done()

        self._gcs.command(KvPut(STATE_REPLICAS, self.actor_id + replicas.rank, records.encode(replicas)), on_result)

    def _read(self, table: Table, key: bytes, done: Callable[[Record | None], None]) -> None:
        again = partial(self._retry, partial(self._read, table, key, done))
        self._gcs.read(table, key, lambda record: None if self._closed else done(record), on_error=again)

    def _retry(self, request: Callable[[], None], *error: object) -> None:
        self._gcs.reactor.call_later(RETRY_MS, lambda: None if self._closed else request())
