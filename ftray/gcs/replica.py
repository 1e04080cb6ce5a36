"""A replica of the GCS state: makes commands durable, applies them, and replies.

Role: shell. The server, the managers and the node use the `Replica` interface. `SingleReplica` implements it for a
cluster with one head; the Raft replica implements it for several.

Guarantees
- `propose` queues a command and a callback; `flush` executes the queue. A result is delivered only when the command is
  durable (on a majority, with several replicas), so it survives any later crash.
- Results and changes arrive in apply order. A batch's changes are published before its results, so a caller with a
  result finds its effect in every watch of this replica.
- With one replica and a fast disk, `flush` delivers all results before it returns. Otherwise a later `flush` does.
  After a leader change, `reply` gets `not_leader`: the outcome is unknown. The client retries at the leader with the
  same sequence number, and the command takes effect once.
- `confirm` is for fresh reads. It calls back from a `flush`, after the results of earlier commands.
- Callbacks may propose but must not flush. An exception in one is logged and affects no other.
- `state` is read-only. On the leader it includes every acknowledged command.

Rejected: applying before writing (a failed write would leave the state ahead of the disk, so a full disk would stop the
replica instead of failing the command); one fsync per command.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

from ftray.gcs.compaction import Compaction, Compactor
from ftray.gcs.files import OS_FILES, Files
from ftray.gcs.journal import Journal
from ftray.gcs.journal_format import ENTRY, SNAPSHOT, Record
from ftray.gcs.state import errors
from ftray.gcs.state.commands import AnyCommand, decode_command
from ftray.gcs.state.requests import Request, check_request, decode_request, encode_request
from ftray.gcs.state.sessions import checksum_of
from ftray.gcs.state.state import VALUE_BYTES_MAX, GcsState
from ftray.gcs.state.tables import Change, Code, Result

log = logging.getLogger(__name__)

COMPACT_BYTES = 4 << 20
"""A journal is compacted at this size (about 25,000 small entries), if that is twice its last snapshot.

A starting head applies all entries after the snapshot before it serves, and a new head must receive them.
"""

JOURNAL_NAME = "gcs.journal"
NEVER_MS = float("inf")

ChangeCallback = Callable[[Sequence[Change]], None]
ReplyCallback = Callable[[Result], None]
Confirmed = Callable[[bool], None]


class ReplicaClosedError(errors.GcsError):
    """The replica is closed, or has stopped because its disk failed."""


class Replica(Protocol):
    """A durable, possibly replicated GCS state machine."""

    @property
    def state(self) -> GcsState:
        """The state, to read."""

    @property
    def is_leader(self) -> bool:
        """Whether this replica accepts commands."""

    @property
    def leader_hint(self) -> str:
        """The leader's endpoint if known, or ''."""

    def propose(self, request: Request, reply: ReplyCallback) -> None:
        """Queues a command; `reply` gets its result from a `flush`. Raises ReplicaClosedError."""

    def flush(self) -> None:
        """Executes proposed commands. Call it at the end of each batch of messages."""

    def next_wake_ms(self) -> float:
        """The deadline for the next `flush`, on the shell's clock; infinity if nothing is due."""

    def confirm(self, confirmed: Confirmed) -> None:
        """Calls back from a `flush`: True once `state` has every write acknowledged before this call.

        Calls back with False if this replica is not the leader. Raises ReplicaClosedError.
        """

    def on_change(self, callback: ChangeCallback) -> Callable[[], None]:
        """Subscribes to batches of changes. Returns a function that unsubscribes."""

    def on_reset(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Calls back when `state` is replaced without changes. Returns a function that unsubscribes."""

    def close(self) -> None:
        """Stops the replica. Idempotent."""


def subscribe[T](callbacks: list[T], callback: T) -> Callable[[], None]:
    """Adds a callback. Returns a function that removes it."""
    callbacks.append(callback)
    return lambda: callbacks.remove(callback) if callback in callbacks else None


_Checked = list[tuple[Request, AnyCommand | Result]]
"""Requests, each with its decoded command, or with its result if it need not be written."""


class SingleReplica:
    """The only replica of its cluster: its own leader, durable on one disk.

    Not thread-safe.
    """

    __slots__ = (
        "endpoint", "note", "state", "value_bytes_max", "_batch_reads", "_busy", "_callbacks", "compactor", "_index",
        "_journal", "_now_ms", "_queue", "_reads", "_replies", "_written",
    )  # fmt: skip

    def __init__(
        self,
        directory: str | os.PathLike[str],
        cluster_id: bytes,
        *,
        fsync: bool = True,
        endpoint: str = "",
        value_bytes_max: int = VALUE_BYTES_MAX,
        compact_bytes: int = COMPACT_BYTES,
        now_ms: Callable[[], float] | None = None,
        files: Files = OS_FILES,
        before_entries: Callable[[SingleReplica], None] = lambda replica: None,
    ) -> None:
        """Opens the replica in `directory` and recovers every acknowledged write.

        `fsync=False` is for sessions whose state need not outlive the machine. `leader_hint` returns `endpoint`. With
        the clock `now_ms`, slow syncs run in the background; without it, `flush` waits for them. `before_entries` is
        called when the state is that of the journal's snapshot: who subscribes then gets the later changes again.

        Raises the errors of `Journal.open` and `Journal.replay` if the directory is another cluster's, in use, from a
        newer version, or damaged.
        """
        self.endpoint = endpoint
        self.value_bytes_max = value_bytes_max
        self._queue: list[tuple[Request, ReplyCallback]] = []
        self._callbacks: list[ChangeCallback] = []
        self._reads: list[Confirmed] = []
        self._now_ms = now_ms
        self._written: _Checked = []
        """The batch that is being synced. `_replies` has its callbacks."""
        self._replies: list[ReplyCallback] = []
        self._batch_reads = 0
        """How many of `_reads` wait for no later batch than that one."""
        self._busy = False
        self._index = 0
        self.state = GcsState(cluster_id)
        self._journal: Journal | None = Journal.open(
            Path(directory) / JOURNAL_NAME, cluster_id, fsync=fsync, files=files, now_ms=now_ms
        )
        try:
            snapshot_bytes = self._replay(self._journal, before_entries)
        except BaseException:
            self._journal.close()
            raise
        self.note = self._journal.note
        """Log message about a tail truncated at startup; empty if none."""
        journal = self._journal
        self.compactor = Compactor(lambda: journal.size_bytes, compact_bytes, snapshot_bytes, self._begin_compaction)

    @property
    def is_leader(self) -> bool:
        return self._journal is not None

    @property
    def leader_hint(self) -> str:
        return self.endpoint

    @property
    def replica_id(self) -> bytes:
        """16 bytes, created with the journal."""
        return self._open_journal().replica_id

    # --- commands ----------------------------------------------------------------------------------------------------

    def propose(self, request: Request, reply: ReplyCallback) -> None:
        self._open_journal()
        self._queue.append((request, reply))

    def flush(self) -> None:
        """Executes proposed commands, including those that callbacks propose meanwhile, and delivers the results.

        If a batch cannot be written (a full disk, say), its commands fail with `unavailable`. Raises JournalFailedError
        if the disk failed: the replica is closed, and the commands fail with `not_leader`.
        """
        if self._busy:
            raise RuntimeError("flush inside a callback of the replica: call only propose; the next flush runs it")
        try:
            if self._journal is not None:
                self._advance(self._journal)
        except BaseException as error:
            if self._written or isinstance(error, errors.JournalFailedError):  # Journal and state may differ now.
                self._end(f"this head has stopped: {error}")
            self._fail_batch(Code.NOT_LEADER, f"this head has failed: {error!r}")
            raise

    def _advance(self, journal: Journal) -> None:
        if journal.poll() and self._written:
            self._finish_batch()
            self._end_reads(True, self._batch_reads)
        elif not self._queue or journal.busy:
            journal.seal()
            if self.compactor.running:
                self.compactor.advance()
        while self._queue and not journal.busy:
            batch, self._queue = self._queue, []
            self._replies = [reply for _, reply in batch]
            try:
                self._written = self._write(journal, [request for request, _ in batch])
            except errors.JournalWriteError as error:
                log.error("%s", error)
                self._fail_batch(Code.UNAVAILABLE, f"the command was not executed: {error}")
                continue
            if not journal.busy:
                self._finish_batch()
        if not self._queue:
            self._batch_reads = len(self._reads)
            if self._reads and not self._written:
                self._end_reads(True, self._batch_reads)

    def _finish_batch(self) -> None:
        results = self._apply(self._written)
        replies, self._replies, self._written = self._replies, [], []
        for reply, result in zip(replies, results):
            self._call(reply, result)

    def next_wake_ms(self) -> float:
        """At once during a compaction, soon during a background sync, otherwise never."""
        if self.compactor.running:
            return 0.0
        if self._journal is not None and self._now_ms is not None and (self._journal.busy or self._written):
            return self._journal.sync_policy.next_poll_ms(self._now_ms())
        return NEVER_MS

    def confirm(self, confirmed: Confirmed) -> None:
        """Calls back with True from a `flush`, or with False from `close`. Raises ReplicaClosedError."""
        self._open_journal()
        self._reads.append(confirmed)

    def _end_reads(self, fresh: bool, count: int) -> None:
        reads = self._reads[:count]
        self._reads = self._reads[count:]
        self._batch_reads = 0
        for confirmed in reads:
            self._call(confirmed, fresh)

    def _fail_batch(self, code: Code, message: str) -> None:
        replies, self._replies, self._written = self._replies, [], []
        for reply in replies:
            self._call(reply, Result(code, message, self.state.revision))

    def settle(self) -> None:
        """Executes the commands that have been proposed, blocking. Raises the errors of `flush`, ReplicaClosedError."""
        journal = self._open_journal()
        self._wait_for_batch(journal)
        self.flush()
        self._wait_for_batch(journal)

    def _wait_for_batch(self, journal: Journal) -> None:
        if self._written:
            journal.sync()
            self._finish_batch()

    def _write(self, journal: Journal, requests: Sequence[Request]) -> _Checked:
        """Writes the valid commands and starts their sync."""
        checked = [(request, check_request(request, self.state, self.value_bytes_max)) for request in requests]
        payloads = [encode_request(request) for request, command in checked if not isinstance(command, Result)]
        try:
            journal.append(Record(ENTRY, 0, index, payload) for index, payload in enumerate(payloads, self._index + 1))
            journal.begin_sync()
        except errors.JournalWriteError:
            self.compactor.defer()  # the compaction may be using the missing space
            raise
        except BaseException as error:
            self._end(f"this head has stopped: {error}")
            raise
        self._index += len(payloads)
        return checked

    def _apply(self, checked: _Checked) -> list[Result]:
        """Applies a batch that is durable, and publishes its changes."""
        results = [
            command
            if isinstance(command, Result)
            else self.state.apply(request.client_id, request.sequence, command, checksum_of(request.command))
            for request, command in checked
        ]
        self._publish()
        self.compactor.advance()
        return results

    # --- changes -----------------------------------------------------------------------------------------------------

    def on_change(self, callback: ChangeCallback) -> Callable[[], None]:
        return subscribe(self._callbacks, callback)

    def on_reset(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Never calls back: a single replica's state is never replaced."""
        return lambda: None

    def _publish(self) -> None:
        changes = self.state.take_changes()
        if changes:
            for callback in tuple(self._callbacks):
                self._call(callback, changes)

    def _call[T](self, callback: Callable[[T], None], argument: T) -> None:
        self._busy = True
        try:
            callback(argument)
        except Exception:
            log.exception("a callback of the GCS replica failed")
        finally:
            self._busy = False

    # --- the journal -------------------------------------------------------------------------------------------------

    def _begin_compaction(self, wait: bool) -> Compaction:
        return self._open_journal().begin_compaction(self.state.capture(), 0, self._index, wait=wait)

    def close(self) -> None:
        """Closes the journal. Unflushed commands fail with `not_leader`. Idempotent."""
        self._end("this head is stopping")

    def _end(self, message: str) -> None:
        journal, self._journal = self._journal, None
        if journal is not None:
            self.compactor.abort()
            journal.close()
        batch, self._queue = self._queue, []
        self._replies += [reply for _, reply in batch]
        self._fail_batch(Code.NOT_LEADER, message)
        self._end_reads(False, len(self._reads))

    def _open_journal(self) -> Journal:
        if self._journal is None:
            raise ReplicaClosedError(
                "the GCS replica is closed: its node is stopping, or its disk failed (see the log)"
            )
        return self._journal

    def _replay(self, journal: Journal, before_entries: Callable[[SingleReplica], None]) -> int:
        """Builds the state from the journal. Returns the size of the snapshot in it."""
        snapshot_bytes = 0
        has_entries = False
        for record in journal.replay():
            try:
                if record.kind == SNAPSHOT:
                    self.state = GcsState.restore(record.payload, journal.cluster_id)
                    self._index = record.index
                    snapshot_bytes = len(record.payload)
                elif record.kind == ENTRY:
                    if not has_entries:
                        has_entries = True
                        before_entries(self)
                    self._apply_entry(record)
            except (errors.SnapshotVersionError, errors.CommandVersionError, errors.UnknownCommandError) as error:
                raise errors.JournalVersionError(
                    f"journal {journal.path} was written by a newer ftray: {error}"
                ) from error
            except (errors.SnapshotError, errors.CommandError, msgspec.DecodeError) as error:
                # The checksum matched, so the record was written wrongly. Later records depend on it.
                raise errors.JournalCorruptError(str(journal.path), 0, f"entry {record.index}: {error}") from error
        if not has_entries:
            before_entries(self)
        self._publish()
        return snapshot_bytes

    def _apply_entry(self, record: Record) -> None:
        if record.index != self._index + 1:
            raise errors.CommandError(f"entry {record.index} follows entry {self._index}")
        entry = decode_request(record.payload)
        command = decode_command(entry.command)
        self.state.apply(entry.client_id, entry.sequence, command, checksum_of(entry.command))
        self._index = record.index
