"""Takes a backup of a stopped cluster, from its heads' directories.

Role: shell. The backup has what a start of these heads would have: the most advanced journal, and the newest copy of
each detached durable actor's state. It needs neither a majority nor the token, and reads the files of any release.

Rejected: a backup of the running cluster before it is stopped. It would miss the calls that are answered in between,
and a cluster without a leader could not be removed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from ftray.features.durable.replication import file_format
from ftray.features.durable.replication.copies import Copy, is_current
from ftray.features.durable.replication.parts import join
from ftray.gcs.files import OS_FILES
from ftray.gcs.journal import HEADS_JOURNAL_NAME, Journal, stored_header
from ftray.gcs.raft.leading import decode_entry
from ftray.gcs.raft.log import RaftLog
from ftray.gcs.raft.messages import REGULAR
from ftray.gcs.raft.snapshot_writer import restore
from ftray.gcs.replica import JOURNAL_NAME, SingleReplica
from ftray.gcs.state import replica_records
from ftray.gcs.state.errors import BackupError, GcsError
from ftray.gcs.state.state import GcsState
from ftray.operations.admin.backup import states_to_back_up, without_secrets
from ftray.operations.admin.backup_file import Backup, write_backup


def back_up_directories(directories: Sequence[Path], path: str, release: str) -> dict[str, Any]:
    """Writes a backup, and returns its `file` and `warnings`. The file is '' if no head has a journal. Raises
    BackupError."""
    replayed = []
    problems = []
    for directory in directories:
        journal = next(filter(Path.exists, (directory / HEADS_JOURNAL_NAME, directory / JOURNAL_NAME)), None)
        if journal is not None:
            try:
                replayed.append(_replay(journal))
            except (BackupError, GcsError, OSError, msgspec.DecodeError) as error:
                problems.append(f"the journal of {directory.name} cannot be read: {error}")
    if not replayed:
        if problems:
            raise BackupError(problems[0])
        return {"file": "", "warnings": []}
    _, state = max(replayed, key=lambda each: each[0])
    states = {}
    for actor_id in states_to_back_up(state.store):
        copy = max(_copies(directories, actor_id), key=lambda each: (each.tag, each.number), default=None)
        if copy is not None and copy.parts:
            states[actor_id] = join(copy.parts)
        if flaw := _flaw(state, actor_id, copy):
            actor = state.store.actors[actor_id]
            problems.append(f"the state of the durable actor {actor.name or actor.class_name!r} {flaw}")
    write_backup(path, Backup(time.time(), release, without_secrets(state), states))
    return {"file": path, "warnings": problems}


def _replay(path: Path) -> tuple[tuple[int, int], GcsState]:
    """The term and index of the journal's last entry, by which Raft ranks logs, and the state after that entry."""
    if (header := stored_header(path, OS_FILES)) is None:
        raise BackupError("it is unreadable, or its header is damaged")
    if path.name == JOURNAL_NAME:
        with contextlib.closing(SingleReplica(path.parent, header.cluster_id, fsync=False)) as replica:
            return (0, 0), replica.state
    with contextlib.closing(Journal.open(path, header.cluster_id, fsync=False)) as journal:
        log = RaftLog(journal)
        snapshot = log.replay()
        state = GcsState(header.cluster_id) if snapshot is None else restore(journal, snapshot)
    last = (0, 0)
    for command, index, term in log[:]:
        last = (term, index)
        if command[0] == REGULAR:
            request, decoded, checksum = decode_entry(command)
            state.apply(request.client_id, request.sequence, decoded, checksum)
    return last, state


def _copies(directories: Sequence[Path], actor_id: bytes) -> list[Copy]:
    """The actor's copies that can be read. Raises BackupError for a file that may yet be."""
    copies = []
    for directory in directories:
        path = directory / file_format.FOLDER / (actor_id.hex() + file_format.SUFFIX)
        try:
            with path.open("rb") as file:
                copies.append(file_format.parse(actor_id, file.read))
        except FileNotFoundError, file_format.DamagedFileError:
            continue
        except (OSError, ValueError, MemoryError) as error:
            raise BackupError(f"cannot read {path}: {error}") from None
    return copies


def _flaw(state: GcsState, actor_id: bytes, copy: Copy | None) -> str:
    """What is wrong with the copy in the backup, or ''."""
    prefix = replica_records.PREFIX + actor_id
    replicas = replica_records.newest(record for key, record in state.store.kv.items() if key.startswith(prefix))
    if replicas is None or not replicas.members:
        return ""
    if copy is None:
        return "is not backed up: no head has a readable file of it"
    return "" if is_current(copy.copy_id, copy.tag, replicas) else "may lack its last calls in the backup"
