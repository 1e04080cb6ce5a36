"""A durable actor's access to its state, which raylets store as opaque bytes: a snapshot and the log after it.

Role: shell. All methods and callbacks run under the runtime's lock. A caller outside a reactor batch must flush.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.features.durable.replication.client import Outcome
from ftray.features.durable.replication.directory import Directory
from ftray.features.durable.replication.parts import join
from ftray.features.durable.replication.reader import StateReader
from ftray.features.durable.replication.shell import ClientShell
from ftray.features.durable.replication.writer import StateWriter
from ftray.gcs.state.replica_records import worker_rank
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.runtime.state import Runtime

STATE_BYTES_MAX = 256 << 20
"""The limit for a snapshot and its log together."""


class ReplicatedState:
    """Reads and commits the state of one incarnation. `on_ended(reason)` reports that a later incarnation has taken
    over. No callback follows it."""

    def __init__(
        self,
        runtime: Runtime,
        gcs: GcsAccess,
        actor_id: bytes,
        incarnation: int,
        detached: bool,
        on_ended: Callable[[str], None],
    ) -> None:
        self.size_bytes = 0
        """The size of the snapshot and the log together."""
        self._runtime = runtime
        self._detached = detached
        self._on_ended = on_ended
        self._directory = Directory(gcs.client, actor_id, runtime.raylet_endpoint)
        self._rank = worker_rank(incarnation, int(runtime.reactor.now_ms() * 1000))
        self._writer: ClientShell[StateWriter] | None = None
        self._has_snapshot = False

    def open(self, on_open: Callable[[list[bytes], str], None]) -> None:
        """Fences earlier incarnations and fetches the state. It waits while a copy may still turn up.

        `on_open` gets the snapshot followed by the log, or nothing if there was no commit; and an error if the state is
        lost. The actor must not start then.
        """
        reactor = self._runtime.reactor
        directory = self._directory
        rank = self._rank

        def on_found(found: Outcome) -> None:
            if found.fenced:
                self._on_ended(found.error)
                return
            entries = join(found.parts)
            self.size_bytes = sum(map(len, entries))
            self._has_snapshot = bool(entries)
            if not found.error:
                writer = StateWriter(directory.actor_id, directory.local, rank, found, self._detached, repairs=False)
                self._writer = ClientShell(reactor, directory, writer, lambda outcome: self._on_ended(outcome.error))
            on_open(entries, found.error)

        reader = StateReader(directory.actor_id, directory.local, rank, self._runtime.node_id)
        ClientShell(reactor, directory, reader, on_found)

    def commit(self, data: bytes, snapshot: bool, on_done: Callable[[], None], extra_bytes: int = 0) -> None:
        """Replaces the state, or appends an entry. `on_done` is called in order, once all replicas have it.

        An empty entry is not stored: it only confirms that no later incarnation has taken over. Raises ValueError if
        the state would exceed `STATE_BYTES_MAX` by more than `extra_bytes`, which have limits of their own.
        """
        assert self._writer is not None and (snapshot or self._has_snapshot), "open it, and begin with a snapshot"
        size_bytes = len(data) if snapshot else self.size_bytes + len(data)
        if size_bytes > STATE_BYTES_MAX + extra_bytes:
            raise ValueError(f"the state has {size_bytes:,} bytes, and a durable actor may have {STATE_BYTES_MAX:,}")
        self.size_bytes = size_bytes
        self._has_snapshot = True
        self._writer.commit_callbacks.append(on_done)
        self._writer.client.commit(data, snapshot)
        self._writer.run()
