"""Copies the state of a durable actor out of the cluster and into it, and restarts the actor.

Role: shell. The state is opaque here: a snapshot and the log entries after it. Reading fences no writer.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from ftray.base import system
from ftray.base.wire.state_replica_messages import PAUSE_MAX_MS
from ftray.exceptions import FtrayError
from ftray.features.durable.replication.client import Outcome
from ftray.features.durable.replication.directory import Directory
from ftray.features.durable.replication.parts import join, split
from ftray.features.durable.replication.reader import StateReader
from ftray.features.durable.replication.shell import ClientShell
from ftray.features.durable.replication.writer import StateWriter
from ftray.gcs.client import GcsClient
from ftray.gcs.state import replica_records
from ftray.gcs.state.commands import RestartActor
from ftray.gcs.state.durable_actors import restart_refusal
from ftray.gcs.state.namespaces import STATE_REPLICAS
from ftray.gcs.state.tables import ActorRecord, ActorState, Table
from ftray.operations.admin.actions import find
from ftray.operations.admin.connection import ClusterConnection

POLL_S = 0.05
PAUSE_S = 1.5
READERS_MAX = 200
"""Each has up to four connections, and a process may be limited to 1,024."""
WRITE_BYTES_PER_S_MIN = 1 << 20
"""A write that is slower than this is given up."""


def find_durable(connection: ClusterConnection, actor: str) -> ActorRecord:
    """The actor with this name or id, which has a saved state. Raises FtrayError, or ValueError if several match."""
    row = find(connection, "actors", actor)["row"]
    record: ActorRecord | None = connection.read(Table.ACTORS, bytes.fromhex(row["actor_id"]))
    name = f"actor {row['actor_id']} ({row['class_name']})"
    if record is None or record.state is ActorState.DEAD:
        raise FtrayError(f"{name} is dead, and has no state any more: see `ftray list actors --all`")
    if not record.parked and not connection.kv_scan(STATE_REPLICAS, record.actor_id):
        raise FtrayError(f"{name} has no saved state: it needs durable=True, and its constructor must have returned")
    return record


class States(NamedTuple):
    entries: dict[bytes, list[bytes]]
    """Each actor's snapshot and log entries. They are empty if it has saved nothing yet."""
    errors: dict[bytes, str]
    simultaneous: bool
    """The states are what a power cut at one moment could have left."""


def read_actor_state(connection: ClusterConnection, actor_id: bytes) -> list[bytes]:
    """A state that includes every call answered before now. Empty if none was saved yet. Raises FtrayError."""
    states = read_actor_states(connection, [actor_id])
    if states.errors:
        raise FtrayError(f"the state of actor {actor_id.hex()} cannot be read: {states.errors[actor_id]}")
    return states.entries[actor_id]


def read_actor_states(connection: ClusterConnection, actor_ids: Sequence[bytes]) -> States:
    """Several actors' commits are paused until a copy of each is found, so that no state is ahead of another."""
    states = States({}, {}, len(actor_ids) <= READERS_MAX)
    for start in range(0, len(actor_ids), READERS_MAX):
        found, simultaneous = _read_together(connection, actor_ids[start : start + READERS_MAX])
        states.entries.update((key, join(each.parts)) for key, each in found.items() if not each.error)
        states.errors.update((key, each.error) for key, each in found.items() if each.error)
        states = states._replace(simultaneous=states.simultaneous and simultaneous)
    return states


def _read_together(connection: ClusterConnection, actor_ids: Sequence[bytes]) -> tuple[dict[bytes, Outcome], bool]:
    found: dict[bytes, Outcome] = {}
    shells: list[ClientShell[StateReader]] = []
    connection.read(Table.ACTORS, actor_ids[0])  # The connection knows its head after a request.
    began_s = system.monotonic()
    together = len(actor_ids) > 1
    try:
        with connection.locked() as gcs:
            node_id, endpoint = _entry_node(connection, gcs)
            readers = {each: StateReader(each, endpoint, b"", node_id, pauses=together) for each in actor_ids}
            for each, reader in readers.items():
                directory = Directory(gcs, each, endpoint)
                shells.append(ClientShell(gcs.reactor, directory, reader, partial(found.__setitem__, each)))
        if together:
            connection.wait(lambda: all(key in found or x.has_paused for key, x in readers.items()), PAUSE_S)
            with connection.locked():
                in_time = system.monotonic() - began_s < PAUSE_MAX_MS / 1000
                for shell in shells:
                    shell.report(shell.client.resume)
        before = None
        while len(found) < len(readers) and (now := (len(found), _parts_received(readers))) != before:
            before = now
            connection.wait(lambda: len(found) == len(readers), connection.timeout_s)
    finally:
        with connection.locked():
            for shell in shells:
                shell.close()
    outcomes = {key: found.get(key) or Outcome([], error=reader.waits_for) for key, reader in readers.items()}
    kept_pause = all(readers[key].has_paused for key, each in outcomes.items() if each.parts)
    return outcomes, not together or (in_time and kept_pause)


def _parts_received(readers: dict[bytes, StateReader]) -> int:
    return sum(len(reader.parts) for reader in readers.values())


def write_actor_state(connection: ClusterConnection, actor: ActorRecord, entries: list[bytes]) -> None:
    """Gives a parked actor this state, on a full set of replicas. Raises FtrayError."""
    records = connection.read_all(Table.KV, prefix=replica_records.PREFIX + actor.actor_id)
    above = max((key[-replica_records.RANK_BYTES :] for key in records), default=b"")
    rank = replica_records.repair_rank(actor.incarnation, system.urandom(8), above)
    if rank is None:
        raise FtrayError(f"actor {actor.actor_id.hex()} has started meanwhile, so its state is not replaced")
    parts = [part for index, entry in enumerate(entries) for part in split(entry, is_snapshot=not index)]
    errors: list[str] = []
    with connection.locked() as gcs:
        directory = Directory(gcs, actor.actor_id, _entry_node(connection, gcs)[1])
        writer = StateWriter(actor.actor_id, directory.local, rank, Outcome(parts), actor.detached, repairs=True)
        shell = ClientShell(gcs.reactor, directory, writer, lambda outcome: errors.append(outcome.error))
    try:
        connection.wait(lambda: bool(errors), connection.timeout_s + sum(map(len, entries)) / WRITE_BYTES_PER_S_MIN)
    finally:
        with connection.locked():
            shell.close()
    if error := errors[0] if errors else writer.shortfall or "the nodes did not answer in time":
        raise FtrayError(f"the state of actor {actor.actor_id.hex()} could not be stored: {error}")


def _entry_node(connection: ClusterConnection, gcs: GcsClient) -> tuple[bytes, str]:
    """A raylet that stands in for the local one of a worker. Its id matters only if it has no network address."""
    session = connection.address.session
    if session is not None and not gcs.served_by.startswith("tcp:"):
        return bytes.fromhex(session["node_id"]), session["raylet_endpoint"]
    return b"", gcs.served_by or gcs.endpoints[0]


def restart(connection: ClusterConnection, actor_id: bytes, restored: bool = False) -> None:
    """Restarts a durable actor with the code that it has. Raises FtrayError."""
    result = connection.command(RestartActor(actor_id, restored=restored))
    if not result.ok:
        raise FtrayError(restart_refusal(result))


def wait_for_start(connection: ClusterConnection, actor_id: bytes, timeout_s: float) -> None:
    """Returns when the actor is alive, parked or dead, or after the timeout."""
    deadline = system.monotonic() + timeout_s
    while system.monotonic() < deadline:
        record = connection.read(Table.ACTORS, actor_id)
        if record is None or record.parked or record.state in (ActorState.ALIVE, ActorState.DEAD):
            return
        system.sleep(POLL_S)
