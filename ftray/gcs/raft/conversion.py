"""Turns the journal of a cluster's only head into that of a Raft cluster with one member, to which heads can be added.

Role: shell (files only). The new journal is a snapshot of the state, under the same cluster id and replica id.

Rules
- The new journal is written under another name, and its rename is the commit. The old one is not written after that.
- The old journal is deleted only after the new one has been replayed, which makes its name durable. So a crash at any
  point leaves a journal with every acknowledged write, and where both exist, the new one counts.

Rejected: Raft for every cluster from its start (a head's address would become its identity, also on a laptop).
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from ftray.gcs.files import Files
from ftray.gcs.journal import HEADS_JOURNAL_NAME, Journal, stored_header
from ftray.gcs.raft.errors import MembershipMismatchError
from ftray.gcs.raft.log import RaftLog, Snapshot
from ftray.gcs.raft.membership import Member
from ftray.gcs.replica import JOURNAL_NAME, SingleReplica

SNAPSHOT_INDEX, SNAPSHOT_TERM = 2, 1
"""Past the entry that every log begins with, so that a new head is sent the snapshot."""


def convert(replica: SingleReplica, directory: Path, endpoint: str, fsync: bool, files: Files) -> None:
    """Writes the Raft journal into `directory`. The caller must then close `replica` without flushing it again.

    Raises GcsError or OSError; nothing has changed then.
    """
    target = directory / HEADS_JOURNAL_NAME
    draft = directory / f"{HEADS_JOURNAL_NAME}.draft"
    if files.exists(target):
        raise FileExistsError(f"{directory} has the state of an earlier head: delete that folder, or move it away")
    replica.settle()
    members = (Member(replica.replica_id, endpoint),)
    snapshot = Snapshot(members, 0, replica.state.snapshot())
    files.unlink(draft)
    try:
        journal = Journal.open(draft, replica.state.cluster_id, replica.replica_id, fsync=fsync, files=files)
        with contextlib.closing(journal):
            raft_log = RaftLog(journal)
            raft_log.replay()
            raft_log.set_first_members(members, 0, active=True)
            raft_log.setCurrentTerm(SNAPSHOT_TERM, None)
            raft_log.install(snapshot, msgspec.msgpack.encode(snapshot), SNAPSHOT_INDEX, SNAPSHOT_TERM)
        files.rename(draft, target)
    finally:
        for leftover in (draft, draft.with_name(f"{draft.name}.lock")):
            with contextlib.suppress(OSError):
                files.unlink(leftover)


def check_directory(directory: Path, files: Files) -> None:
    """Raises MembershipMismatchError if it has the journal of an only head, and that was not converted."""
    if not files.exists(directory / JOURNAL_NAME):
        return
    old, new = (stored_header(directory / name, files) for name in (JOURNAL_NAME, HEADS_JOURNAL_NAME))
    if old is None or new is None or old.replica_id != new.replica_id:
        raise MembershipMismatchError(
            f"the directory {directory} belongs to a single-head cluster. To give that cluster more heads, start this "
            "one without --heads and --address, and the others with --head --address (see docs/heads.md). For another "
            "cluster, use another directory"
        )


def delete_old_journal(directory: Path, files: Files) -> None:
    """Call it after `check_directory`, and after the Raft journal has been replayed."""
    if files.exists(directory / JOURNAL_NAME):
        with contextlib.suppress(OSError):  # The next start tries again.
            files.unlink(directory / JOURNAL_NAME)
            files.unlink(directory / f"{JOURNAL_NAME}.lock")
