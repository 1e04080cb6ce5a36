"""Gives the state of a durable actor that is not running a full set of state replicas.

Role: shell, under the reactor's lock. Its rank is below that of the next incarnation's worker, which may fence it at
any step.
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.base.wire.reactor import Reactor
from ftray.features.durable.replication.client import Outcome
from ftray.features.durable.replication.copies import Copy
from ftray.features.durable.replication.directory import Directory
from ftray.features.durable.replication.parts import Part
from ftray.features.durable.replication.reader import StateReader
from ftray.features.durable.replication.shell import ClientShell
from ftray.features.durable.replication.writer import StateWriter
from ftray.gcs.state.replica_records import VERSION, ReplicaSet


class Repair:
    """One repair of an actor's replicas. `copy` is this node's. `on_freed` is called, perhaps twice, when the repair
    holds no memory beyond that copy."""

    def __init__(
        self,
        reactor: Reactor,
        directory: Directory,
        node_id: bytes,
        rank: bytes,
        to_disk: bool,
        copy: Copy,
        on_freed: Callable[[], None],
    ) -> None:
        self._reactor = reactor
        self._directory = directory
        self._rank = rank
        self._to_disk = to_disk
        self._copy = copy
        self._on_freed = on_freed
        self._parts: list[Part] = []
        reader = StateReader(directory.actor_id, directory.local, rank, node_id)
        self._step: ClientShell[StateReader] | ClientShell[StateWriter] | None
        self._step = ClientShell(reactor, directory, reader, self._on_found)

    @property
    def ended(self) -> bool:
        return self._step is None

    def _on_found(self, found: Outcome) -> None:
        directory = self._directory
        if found.error:
            self.end()
        elif found.parts:
            self._parts = found.parts
            if found.parts == self._copy.parts:  # The writer may wait long for a replica with room.
                found.parts[:] = self._copy.parts
                self._on_freed()
            writer = StateWriter(directory.actor_id, directory.local, self._rank, found, self._to_disk, repairs=True)
            self._step = ClientShell(self._reactor, directory, writer, lambda outcome: self.end())
        else:  # A worker died before its first record. This one makes the copies that it left obsolete.
            directory.write_replicas(ReplicaSet(VERSION, self._rank, (), 0), self.end)

    def end(self) -> None:
        """Stops the repair, if it has not ended yet."""
        step, self._step = self._step, None
        if step is not None:
            step.close()
            self._parts.clear()  # Cancelled timers refer to the reader and the writer for a while.
            self._on_freed()
