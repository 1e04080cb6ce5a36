"""Online journal compaction: writes a snapshot to a new file in chunks while the journal stays in use.

Role: shell, through `files.py`. `Compaction` writes one new journal file, a bounded chunk per `step`. `Compactor`
decides when to compact, and takes one step per loop iteration of the replica.

Steps
1. Capture the state (`state/snapshot.py`) and note where the old journal ends. Everything synced later (entries,
   including overwriting ones, terms and votes) is appended to the old journal.
2. Each step encodes and writes at most `SLICE_BYTES` of the snapshot. The budget is in bytes and records, not time, so
   a seed always gives the same steps. After each `SYNC_BYTES` the steps wait for a background sync. This keeps the
   final sync short, and limits how long a sync of the old journal can be delayed.
3. Append the log entries after the snapshot, with term and vote, then the old journal's new frames in sync order. Both
   files now replay to the same state.
4. When little is missing, one step copies it, writes the headers (lengths and checksums come first in the file but are
   known last), syncs, renames, and syncs the directory. The new file is now the journal. On a slow disk these two syncs
   run in the background, and the next batch waits for them (`Journal.busy`).

A crash before the rename leaves the complete old journal and a file that the next start removes. A crash after it
leaves the new journal, which was durable before the rename.

Rules
- A compaction that fails (a full disk, say) deletes its file, and the old journal stays in use. So does one aborted by
  `close`, by a snapshot from the leader, or by a full disk.
- One compaction runs at a time. It holds the captured state and one chunk, never the encoded snapshot.
- Copying catches up with any write rate: each step copies up to twice what was appended since the last one, and the
  threshold for "little" doubles each time it catches up.
"""

from __future__ import annotations

import errno
import logging
import os
import zlib
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

from ftray.gcs.files import Files, Syncing, write_all
from ftray.gcs.journal_format import (
    FRAME_HEAD_BYTES,
    HEADER_BYTES,
    RECORD_BYTES_MAX,
    RECORD_HEAD_BYTES,
    SALT_BYTES,
    SNAPSHOT,
    Record,
    encode_frame_head,
    encode_header,
    encode_record,
    encode_record_head,
    encode_summed_frame_head,
    place_crc,
)
from ftray.gcs.state.checksums import joined_crc
from ftray.gcs.state.errors import JournalFailedError, JournalWriteError

log = logging.getLogger("ftray.gcs")

SLICE_BYTES = 256 << 10
"""Written in one step: a millisecond at most."""
SYNC_BYTES = 4 << 20
"""Written between two syncs in the background."""
FINISH_BYTES = 256 << 10
"""The most that may be uncopied or unsynced when the last step begins."""


class Source(Protocol):
    """A snapshot to be read in chunks."""

    @property
    def head_bytes(self) -> int:
        """The length of its header."""

    def read(self, limit_bytes: int) -> bytes:
        """Up to `limit_bytes` more of the body; empty at the end."""

    def head(self, body_bytes: int, body_crc: int) -> bytes:
        """The header, once the body has been read. `body_crc` is the body's CRC-32."""


class BytesSource:
    """A snapshot that is in memory, as a source."""

    head_bytes = 0

    def __init__(self, data: bytes) -> None:
        self._rest = memoryview(data)

    def read(self, limit_bytes: int) -> bytes:
        part = self._rest[:limit_bytes]
        self._rest = self._rest[limit_bytes:]
        return bytes(part)

    def head(self, body_bytes: int, body_crc: int) -> bytes:
        return b""


class SnapshotExtent(NamedTuple):
    """Where the snapshot is in a journal file."""

    entry: int
    term: int
    offset: int
    length: int
    crc: int


class SnapshotFile:
    """Reads the snapshot in a journal file, even after the journal has been replaced."""

    def __init__(self, files: Files, path: Path, place: SnapshotExtent) -> None:
        """Raises OSError."""
        self.index, self.term, self._offset, self.total_bytes, self.crc = place
        self._files = files
        self._fd = files.open(path, os.O_RDONLY)

    def read(self, offset: int, length: int) -> bytes:
        """Raises OSError."""
        length = min(length, self.total_bytes - offset)
        return self._files.pread(self._fd, length, self._offset + offset) if length > 0 else b""

    def close(self) -> None:
        """Idempotent."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._files.close_later(fd)


class LiveJournal(Protocol):
    """The journal in use, as a compaction sees it; implemented by `Journal`."""

    path: Path
    new_path: Path
    cluster_id: bytes
    replica_id: bytes
    files: Files
    fsync: bool

    @property
    def size_bytes(self) -> int: ...
    @property
    def busy(self) -> bool: ...
    def frame_body_at(self, offset: int) -> bytes | None: ...
    def start_timed_sync(self, blocking: Callable[[], None], background: Callable[[], Syncing]) -> Syncing | None: ...
    def poll_timed_sync(self, syncing: Syncing) -> bool: ...
    def on_compaction_closed(self, was_syncing: bool) -> None: ...
    def switch_file(
        self, fd: int, salt_crc: int, size_bytes: int, sequence: int, snapshot: SnapshotExtent | None, wait: bool
    ) -> None: ...


class Compaction:
    """One new journal file being written. Created by `Journal.begin_compaction`."""

    def __init__(
        self, journal: LiveJournal, source: Source, term: int, index: int, keep: Iterable[Record], wait: bool
    ) -> None:
        """With `wait`, syncs block and the caller takes all steps at once. Raises OSError."""
        self.index = index
        self.snapshot_bytes = source.head_bytes
        """Snapshot bytes written so far."""
        self._journal = journal
        self._files = journal.files
        self._source: Source | None = source
        self._encode_head = source.head
        self._term = term
        self._keep = list(keep)[::-1]
        self._wait = wait
        self._copied_offset = journal.size_bytes
        """The old journal is copied up to this offset."""
        self._last_length = -1
        """The old journal's length at the last copy; -1 before the first."""
        self._late_syncs = 0
        """Syncs since then."""
        self._salt = self._files.urandom(SALT_BYTES)
        self._salt_crc = zlib.crc32(self._salt)
        self._body_offset = HEADER_BYTES + FRAME_HEAD_BYTES + RECORD_HEAD_BYTES + source.head_bytes
        self._size = self._body_offset
        self._body_bytes = self._body_crc = 0
        self._sequence = 1
        self._unsynced_bytes = 0
        self._syncing: Syncing | None = None
        self._last_sync: tuple[Syncing, SnapshotExtent] | None = None
        self._rounds = 0
        self._closed = False
        self._fd = self._files.open(journal.new_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)

    @property
    def finishing(self) -> bool:
        """Whether the new file is complete and in its last sync. A write to the old journal would outdate it."""
        return self._last_sync is not None

    def step(self) -> bool:
        """Writes one chunk. Returns whether the new file is now the journal.

        Raises JournalWriteError: the compaction is aborted and the old journal stays in use. Raises JournalFailedError:
        a restart could find either file; the journal is closed.
        """
        try:
            return self._step()
        except OSError as error:
            self.abort()
            raise JournalWriteError(f"the journal {self._journal.path} could not be compacted: {error}") from error
        except Exception:
            self.abort()
            raise

    def finish(self) -> None:
        """Takes all steps. Requires `wait`."""
        while not self.step():
            pass

    def abort(self) -> None:
        """Aborts and keeps the old journal. Idempotent; does nothing once the new file is in use."""
        if not self._closed:
            self.abandon()
            self._files.unlink(self._journal.new_path)

    def abandon(self) -> None:
        """Closes the file as it is."""
        fd, self._fd = self._fd, -1
        if not self._closed:
            self._journal.on_compaction_closed(self.finishing)
        self._closed = True
        self._source = self._last_sync = None
        self._keep.clear()
        if fd >= 0:
            close = self._files.close if self._wait else self._files.close_later
            close(fd)

    def _step(self) -> bool:
        if self._last_sync is not None:
            syncing, snapshot = self._last_sync
            if self._copied_offset != self._journal.size_bytes:
                # A blocking sync added a frame: copy that too.
                self._syncing = syncing
                self._last_sync = None
            elif self._journal.poll_timed_sync(syncing):
                self._last_sync = None
                self._rename(snapshot)
            return self._closed
        budget = SLICE_BYTES
        while budget > 0:
            if self._syncing is not None:
                if not self._syncing.done():
                    return False
                self._syncing = None
            if self._unsynced_bytes >= self._burst_bytes:
                self._begin_sync()
            elif self._source is not None:
                budget -= max(self._write_snapshot(self._source, budget), SLICE_BYTES // 4)
            elif self._keep:
                budget -= self._write_keep(budget)
            elif self._journal.busy:
                return False  # Its last frame is not durable yet.
            else:
                copied = self._copy_new_frames(budget)
                if copied is None:
                    return self._closed
                budget -= copied
        return False

    @property
    def _burst_bytes(self) -> int:
        """Bytes written between two syncs. Grows if copying does not catch up, which takes an unusual disk."""
        return SYNC_BYTES << self._late_syncs // 8

    # --- chunks -------------------------------------------------------------------------------------------------------

    def _write_snapshot(self, source: Source, limit_bytes: int) -> int:
        data = source.read(limit_bytes)
        if not data:
            self._source = None  # releases the captured state
            return 0
        self._write([data])
        self._body_crc = zlib.crc32(data, self._body_crc)
        self._body_bytes += len(data)
        self.snapshot_bytes += len(data)
        if self.snapshot_bytes > RECORD_BYTES_MAX:
            raise OSError(errno.EFBIG, f"a snapshot has at most {RECORD_BYTES_MAX} bytes")
        return len(data)

    def _write_keep(self, limit_bytes: int) -> int:
        """Writes a frame of the records that the log had at the start."""
        body: list[bytes] = []
        size = 0
        while self._keep and size < limit_bytes:
            size += encode_record(self._keep.pop(), body)
        self._write_frame(body, size)
        return size

    def _copy_new_frames(self, limit_bytes: int) -> int | None:
        """Copies the old journal's new frames. Returns the bytes copied, or None after the last copy."""
        end = self._journal.size_bytes
        missing = end - self._copied_offset
        threshold_bytes = FINISH_BYTES << self._rounds
        if missing + self._unsynced_bytes <= threshold_bytes:
            self._copy(missing)
            self._finalize()
            return None
        if not missing or self._unsynced_bytes > threshold_bytes // 2:
            self._begin_sync()
            return 0
        grown = end - self._last_length if self._last_length >= 0 else 0
        self._last_length = end
        copied = self._copy(min(missing, limit_bytes + min(2 * grown, self._burst_bytes)))
        self._rounds += self._copied_offset == end
        return copied

    def _copy(self, at_least_bytes: int) -> int:
        """Copies frames from the old journal, verifying each so that damage does not get a fresh checksum."""
        bodies: list[bytes] = []
        size = 0
        start = self._copied_offset
        while self._copied_offset - start < at_least_bytes:
            body = self._journal.frame_body_at(self._copied_offset)
            if body is None:
                raise OSError(errno.EIO, f"the frame at byte {self._copied_offset} is damaged")
            bodies.append(body)
            size += len(body)
            self._copied_offset += FRAME_HEAD_BYTES + len(body)
        if size:
            self._write_frame(bodies, size)
        return self._copied_offset - start

    def _write_frame(self, body: list[bytes], length: int) -> None:
        head = encode_frame_head(place_crc(self._salt_crc, self._size), self._sequence, body, length)
        self._sequence += 1
        self._write([head, *body])

    def _write(self, parts: list[bytes]) -> None:
        before = self._size
        self._size = write_all(self._files, self._fd, parts, before)
        if self._journal.fsync:
            self._unsynced_bytes += self._size - before

    def _begin_sync(self) -> None:
        self._unsynced_bytes = 0
        if self._last_length >= 0:
            self._late_syncs += 1
        if self._wait:
            self._files.fdatasync(self._fd)
        else:
            self._syncing = self._files.begin_sync(self._fd)

    # --- the end ------------------------------------------------------------------------------------------------------

    def _finalize(self) -> None:
        """Writes the headers, syncs, and renames."""
        journal = self._journal
        body_bytes = self._body_bytes
        head = self._encode_head(body_bytes, self._body_crc)
        payload_bytes = len(head) + body_bytes
        record = encode_record_head(SNAPSHOT, self._term, self.index, payload_bytes)
        place = place_crc(self._salt_crc, HEADER_BYTES)
        crc = joined_crc(zlib.crc32(head, zlib.crc32(record, place)), self._body_crc, body_bytes)
        frame = encode_summed_frame_head(place, 0, len(record) + payload_bytes, crc)
        header = encode_header(journal.cluster_id, journal.replica_id, self._salt, self._size)
        write_all(self._files, self._fd, [header, frame, record, head], 0)
        snapshot = SnapshotExtent(
            self.index,
            self._term,
            self._body_offset - len(head),
            payload_bytes,
            joined_crc(zlib.crc32(head), self._body_crc, body_bytes),
        )
        if self._wait:
            self._make_durable()
        elif syncing := journal.start_timed_sync(self._make_durable, partial(self._files.begin_sync, self._fd)):
            self._last_sync = (syncing, snapshot)
            return
        self._rename(snapshot)

    def _rename(self, snapshot: SnapshotExtent) -> None:
        fd, self._fd = self._fd, -1
        try:
            self._journal.switch_file(fd, self._salt_crc, self._size, self._sequence, snapshot, self._wait)
        except JournalFailedError:
            self._closed = True
            raise
        self._closed = True

    def _make_durable(self) -> None:
        """Syncs before the rename."""
        if self._journal.fsync:
            self._files.fdatasync(self._fd)


class Compacting(Protocol):
    """The interface that `Compactor` drives: a `Compaction` or a test double."""

    @property
    def snapshot_bytes(self) -> int: ...
    def step(self) -> bool: ...
    def finish(self) -> None: ...
    def abort(self) -> None: ...


class Compactor:
    """Schedules a replica's journal compactions."""

    def __init__(
        self,
        size_bytes: Callable[[], int],
        compact_bytes: int,
        snapshot_bytes: int,
        begin: Callable[[bool], Compacting | None],
        done: Callable[[], object] = lambda: None,
    ) -> None:
        """`size_bytes` returns the journal's length; `snapshot_bytes` is the length of its snapshot.

        `begin(wait)` starts a compaction, or returns None if it would gain nothing. `done` is called when the new
        journal is in use.
        """
        self._size_bytes = size_bytes
        self._compact_bytes = compact_bytes
        self._begin = begin
        self._done = done
        self._due_bytes = 0
        self._running: Compacting | None = None
        self.replaced(snapshot_bytes)

    @property
    def running(self) -> bool:
        return self._running is not None

    def replaced(self, snapshot_bytes: int) -> None:
        """The journal now begins with a snapshot of this length."""
        self.abort()
        self._due_bytes = max(self._compact_bytes, 2 * snapshot_bytes)

    def advance(self, limit_factor: int = 1) -> None:
        """Takes the next step, if one is due. The journal may first grow to `limit_factor` times its limit.

        Raises JournalFailedError.
        """
        if self._running is None and self._size_bytes() < self._due_bytes * limit_factor:
            return
        try:
            self.begin()
            if self._running is not None and self._running.step():
                self._on_finished(self._running)
        except JournalWriteError as error:
            self.defer()
            log.warning("%s; the old journal is kept and grows", error)
        except BaseException:
            self._running = None
            raise

    def begin(self) -> None:
        """Starts a compaction unless one is running. Raises JournalWriteError."""
        if self._running is None:
            self._running = self._begin(False)

    def run_blocking(self) -> None:
        """Runs a whole compaction, blocking. Raises JournalWriteError, JournalFailedError."""
        self.abort()
        compaction = self._begin(True)
        if compaction is not None:
            compaction.finish()
            self._on_finished(compaction)

    def make_due(self) -> None:
        """Makes a compaction due regardless of size."""
        self._due_bytes = 0

    def defer(self) -> None:
        """Aborts, and defers compaction until the journal has grown."""
        self.abort()
        self._due_bytes = self._size_bytes() + self._compact_bytes

    def abort(self) -> None:
        """Aborts the running compaction. Idempotent."""
        running, self._running = self._running, None
        if running is not None:
            running.abort()

    def _on_finished(self, compaction: Compacting) -> None:
        self._running = None
        self.replaced(compaction.snapshot_bytes)
        self._done()
