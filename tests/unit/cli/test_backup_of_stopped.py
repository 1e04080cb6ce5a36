"""A backup from the directories of stopped heads has the newest of what they have."""

from __future__ import annotations

import contextlib

import pytest
from support.gcs.single_replica import execute

from ftray.cli.backup_of_stopped import back_up_directories
from ftray.features.durable.replication import file_format
from ftray.features.durable.replication.parts import split
from ftray.gcs.files import OS_FILES
from ftray.gcs.journal import HEADS_JOURNAL_NAME, Journal
from ftray.gcs.raft.conversion import convert
from ftray.gcs.raft.log import RaftLog
from ftray.gcs.raft.messages import NO_OP
from ftray.gcs.replica import SingleReplica
from ftray.gcs.state import commands as c
from ftray.gcs.state import replica_records
from ftray.gcs.state.errors import BackupError
from ftray.gcs.state.namespaces import STATE_REPLICAS, TOKEN_STEPS
from ftray.operations.admin.backup_file import read_backup

CLUSTER, NODE, DRIVER, ACTOR, COPY = (bytes([number]) * 16 for number in range(1, 6))
FORMER_RANK, RANK = (replica_records.worker_rank(incarnation, 1) for incarnation in (0, 1))
REPLICAS = replica_records.ReplicaSet(
    replica_records.VERSION, RANK, (replica_records.Member(NODE, "tcp:a:1", COPY, 0, True),), 0
)


def head(directory, mark=b"", term=0):
    """Writes the journal of a cluster with one durable actor. With a `term`, it is that of one of several heads."""
    commands = [
        c.RegisterNode(NODE, "tcp:a:1", {}, {}, 1, "a", 1),
        c.AddJob(b"job1", DRIVER, 5, NODE, "main.py", "ns"),
        c.RegisterActor(ACTOR, b"job1", None, NODE, "Ledger", "ledger", "ns", -1, True),
        c.KvPut(STATE_REPLICAS, ACTOR + RANK, replica_records.encode(REPLICAS)),
        c.KvPut(TOKEN_STEPS, b"step", b"the next token"),
        c.KvPut("submissions", b"mark", mark),
    ]
    with contextlib.closing(SingleReplica(directory, CLUSTER, fsync=False)) as replica:
        for number, command in enumerate(commands, 1):
            assert execute(replica, DRIVER, number, c.encode_command(command)).ok
        if term:
            convert(replica, directory, "tcp:a:1", False, OS_FILES)
    if term:
        with contextlib.closing(Journal.open(directory / HEADS_JOURNAL_NAME, CLUSTER, fsync=False)) as journal:
            log = RaftLog(journal)
            log.replay()
            log.add(bytes([NO_OP]), log[-1][1] + 1, term)
            log.sync()
    return directory


def with_copy(directory, rank, number, state):
    commits = [file_format.header(ACTOR, COPY, (rank, 0)), (list(split(state, is_snapshot=True)), number)]
    records = b"".join(file_format.records(commits, file_format.RECORDS_AT))
    (directory / "actors").mkdir()
    preamble = file_format.preamble(file_format.RECORDS_AT + len(records))
    (directory / "actors" / f"{ACTOR.hex()}.state").write_bytes(preamble + records)
    return directory


def test_the_most_advanced_journal_and_copy_are_taken_without_tokens(tmp_path):
    directories = [
        with_copy(head(tmp_path / "a", b"behind", term=2), FORMER_RANK, 9, b"of a former writer"),
        with_copy(head(tmp_path / "b", b"ahead", term=3), RANK, 1, b"earlier"),
        with_copy(head(tmp_path / "c", b"behind", term=2), RANK, 2, b"latest"),
    ]
    file = tmp_path / "backup"
    assert back_up_directories(directories, str(file), "0")["warnings"] == []
    backup, state = read_backup(str(file))
    assert (backup.states, state.kv_get("submissions", b"mark")) == ({ACTOR: [b"latest"]}, b"ahead")
    assert b"the next token" not in file.read_bytes()


def test_a_missing_or_outdated_state_is_named(tmp_path):
    directory = head(tmp_path / "a")
    [warning] = back_up_directories([directory], str(tmp_path / "backup"), "0")["warnings"]
    assert "'ledger' is not backed up" in warning
    with_copy(directory, FORMER_RANK, 1, b"old")
    [warning] = back_up_directories([directory], str(tmp_path / "backup"), "0")["warnings"]
    assert "'ledger' may lack its last calls" in warning


def test_a_damaged_journal_prevents_the_backup_unless_another_head_has_one(tmp_path):
    damaged = tmp_path / "a"
    damaged.mkdir()
    (damaged / HEADS_JOURNAL_NAME).write_bytes(b"damaged")
    with pytest.raises(BackupError, match="cannot be read"):
        back_up_directories([damaged], str(tmp_path / "backup"), "0")
    intact = with_copy(head(tmp_path / "b", term=2), RANK, 1, b"state")
    assert len(back_up_directories([damaged, intact], str(tmp_path / "backup"), "0")["warnings"]) == 1
