"""A replica's snapshots: journal compaction, and snapshots for lagging followers.

Role: shell around the journal and `Compactor`; a part of `RaftReplica`.

Rules
- A compaction step runs after a turn has sent its messages, and at most once per `STEP_PAUSE_MS`. Compaction thus takes
  at most half of the time.
- While a snapshot is being sent, the journal may grow to twice its limit before compaction, so that the receiver finds
  the later entries in the log.
- A follower that needs a snapshot gets the one in the journal. If that can't be sent, a compaction starts; the follower
  keeps asking and is served afterwards.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ftray.gcs.compaction import Compacting, Compactor, Source
from ftray.gcs.raft.elections import NEVER_MS
from ftray.gcs.raft.errors import UnreadableSnapshotError
from ftray.gcs.raft.log import JournalLike, RaftLog, Snapshot, decode_snapshot_body
from ftray.gcs.raft.snapshots import ReadableSnapshot, Sender
from ftray.gcs.state.errors import (
    ClusterMismatchError,
    JournalCorruptError,
    JournalVersionError,
    SnapshotError,
    SnapshotVersionError,
)
from ftray.gcs.state.state import GcsState

STEP_PAUSE_MS = 2.0
RETRY_MS = 1_000.0


class SnapshotWriter:
    """Schedules compaction steps and owns the snapshot `Sender`."""

    def __init__(
        self,
        raft_log: RaftLog,
        compact_bytes: int,
        snapshot_bytes: int,
        capture: Callable[[], tuple[int, Source] | None],
        send: Callable[[bytes, ReadableSnapshot, int], object],
    ) -> None:
        """`capture` returns the last applied index and the state after it; None before the replica is active."""
        self._log = raft_log
        self._capture = capture
        self._step_ms = -NEVER_MS
        """When the next step may be taken."""
        self._retry_ms = -NEVER_MS
        """When to retry a failed compaction that a follower waits for."""
        self._wanted = False
        """A follower needs a snapshot, even if compaction would not shrink the journal."""
        self._index = 0
        self.compactor = Compactor(
            lambda: raft_log.journal.size_bytes, compact_bytes, snapshot_bytes, self._begin, self._done
        )
        self.sender = Sender(self._open, send, raft_log.journal.forget_snapshot)

    @property
    def next_wake_ms(self) -> float:
        """When the next step is due."""
        return self._step_ms if self.compactor.running else NEVER_MS

    @property
    def busy(self) -> bool:
        """Whether the next turn has, or may soon have, something to do here."""
        return self.compactor.running or self._wanted

    def advance(self, now_ms: float) -> None:
        """Takes a step, if one is due. Raises JournalFailedError."""
        compactor = self.compactor
        if now_ms < self._step_ms or (self._log.unwritten and not compactor.running):
            return  # A compaction that began with unwritten entries would block on their sync.
        if self._wanted and now_ms >= self._retry_ms:
            self._retry_ms = now_ms + RETRY_MS
            compactor.make_due()
        compactor.advance(2 if self.sender.busy else 1)
        if compactor.running:
            self._step_ms = now_ms + STEP_PAUSE_MS

    def on_sync_ended(self) -> None:
        """Takes a step between two background syncs: a compaction can only finish there. Raises JournalFailedError."""
        if self.compactor.running:
            self.compactor.advance()

    def end(self) -> None:
        """The replica is closed."""
        self.sender.drop_all()
        self.compactor.abort()

    def _begin(self, wait: bool) -> Compacting | None:
        found = self._capture()
        if found is None or found[0] < self._log.snapshot_index + (not self._wanted):
            return None
        self._index = found[0]
        return self._log.begin_compaction(found[0], found[1], wait)

    def _done(self) -> None:
        self._wanted = False
        self._log.compacted(self._index)

    def _open(self) -> ReadableSnapshot | None:
        try:
            made = self._log.journal.open_snapshot()
        except OSError:
            made = None
        if made is None:
            self._wanted = True
        return made


def restore(journal: JournalLike, data: bytes) -> GcsState:
    """The state in a snapshot that was read from this journal.

    Raises JournalVersionError, JournalCorruptError.
    """
    where = str(getattr(journal, "path", "the journal"))
    try:
        return GcsState.restore(data, journal.cluster_id)
    except SnapshotVersionError as error:
        raise JournalVersionError(f"journal {where}: its snapshot was written by a newer ftray: {error}") from error
    except SnapshotError as error:
        raise JournalCorruptError(where, 0, f"its snapshot: {error}") from error


def sent(data: bytes, cluster_id: bytes) -> tuple[Snapshot, GcsState]:
    """Decodes an undamaged snapshot from the leader. Raises UnreadableSnapshotError."""
    try:
        body = decode_snapshot_body(data)
        return body, GcsState.restore(body.state, cluster_id)
    except (SnapshotError, ClusterMismatchError, msgspec.DecodeError, ValueError) as error:
        raise UnreadableSnapshotError(
            f"the state that the leader has sent can't be read here: {error}. This head's journal is unchanged: start "
            "it with the version of ftray that the leader runs"
        ) from error
