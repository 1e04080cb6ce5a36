"""The journal: an append-only file of checksummed records that a replica replays at startup.

Role: shell (files only, through `files.py`; the format is in `journal_format.py`). `append` buffers records; `sync`
writes them as one **frame** and makes it durable. Once `sync` returns, `replay` yields them after any crash.
`begin_sync` does the same, but syncs a slow disk in a thread (`sync_policy.py`); `poll` reports completion.

Rules
- A frame is written only when all earlier frames are durable. So a bad frame followed by a good one was acknowledged
  and later damaged: the journal is rejected. A bad frame with no good one after it is a torn write that was never
  acknowledged: it is truncated, and `note` reports that. A frame is atomic, so the order in which the disk wrote its
  parts does not matter.
- An empty frame (`seal`, `close`) marks the previous frame as complete, so that damage to it is not mistaken for a torn
  write. An idle writer seals. The next frame overwrites the seal, so a seal needs no sync. Data that was in the file at
  its rename (a snapshot) cannot be torn either.
- To replace the journal, `compaction.py` writes a new file in chunks, syncs it, renames it, and syncs the directory.
- A failed write (a full disk) is rolled back and can be retried. After a failed fsync the disk's contents are unknown,
  so the journal stays closed. Reopening reads from the disk, not from the page cache.

Rejected: a checksum per record (a torn batch could not be told from corruption); memory-mapped writes (errors arrive as
signals, and the kernel chooses the write order); segment files (one rename is easier to make safe than a set of files).
"""

from __future__ import annotations

import errno
import os
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from ftray.gcs.compaction import BytesSource, Compaction, SnapshotExtent, SnapshotFile, Source
from ftray.gcs.files import OS_FILES, Files, Syncing, write_all
from ftray.gcs.journal_format import (
    CLUSTER_ID_BYTES,
    FRAME_HEAD_BYTES,
    HEADER_BYTES,
    JOURNAL_VERSION,
    MARKER,
    REPLICA_ID_BYTES,
    SALT_BYTES,
    FrameHead,
    Header,
    Record,
    decode_frame_head,
    decode_header,
    decode_records,
    encode_frame_head,
    encode_header,
    encode_record,
    place_crc,
)
from ftray.gcs.state import errors
from ftray.gcs.sync_policy import SyncPolicy

HEADS_JOURNAL_NAME = "heads.journal"
"""The file of a replicated head. That of an only head is `replica.JOURNAL_NAME`."""
_CHUNK_BYTES = 1 << 20

_NO_LOCKS = (
    "locks prevent two heads from writing one journal: start this head with a directory on a local disk, or mount that "
    "one with locks"
)
_OPEN_REMEDIES = {
    errno.EACCES: "change its owner to the user that runs this head",
    errno.EPERM: "change its owner to the user that runs this head",
    errno.EROFS: "mount that disk for writing, or start this head with another directory",
    errno.ENOSPC: "free some disk space",
    errno.EDQUOT: "free some disk space, or raise the quota",
    errno.ENOTDIR: "a part of that path is a file: start this head with a directory",
    errno.EEXIST: "a part of that path is a file, or a dangling link: start this head with a directory",
    errno.EISDIR: "the path is a directory: move it away, or start this head with another directory",
    errno.ELOOP: "it is a symbolic link, which the first compaction would replace: link the directory instead",
    errno.ESPIPE: "the path is not a regular file: move it away",
    errno.ENXIO: "the path is not a regular file: move it away",
    errno.ENOLCK: _NO_LOCKS,
    errno.ENOSYS: _NO_LOCKS,
    errno.EOPNOTSUPP: _NO_LOCKS,
}
"""Advice for each errno."""


def stored_header(path: Path, files: Files) -> Header | None:
    """The header of a journal that need not be open. None if it cannot be read; `Journal.open` then says why."""
    try:
        fd = files.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            header = decode_header(files.pread(fd, HEADER_BYTES, 0))
        finally:
            files.close(fd)
    except OSError:
        return None
    return None if isinstance(header, str) else header


class _File(msgspec.Struct, frozen=True):
    """An open journal file, and where the next frame goes."""

    fd: int
    salt_crc: int
    initial_bytes: int
    size_bytes: int
    sequence: int
    sealed: bool = False
    """An empty frame is the last one, or follows at `size_bytes`."""


class Journal:
    """One replica's journal. Open it with `Journal.open`, exhaust `replay`, then `append` and `sync`."""

    __slots__ = (
        "cluster_id", "replica_id", "note", "path", "new_path", "files", "fsync", "sync_policy", "_buffer",
        "_buffer_bytes", "_compaction", "_file", "_lock_fd", "_now_ms", "_replaced_fd", "_snapshot", "_syncing",
    )  # fmt: skip

    def __init__(
        self,
        path: Path,
        cluster_id: bytes,
        replica_id: bytes | None,
        fsync: bool,
        lock_fd: int,
        files: Files,
        now_ms: Callable[[], float] | None,
    ) -> None:
        self.path = path
        self.new_path = path.with_name(path.name + ".new")
        """The path of a new file before it is renamed to the journal."""
        self.cluster_id = cluster_id
        self.replica_id = replica_id or files.urandom(REPLICA_ID_BYTES)
        self.note = ""
        """Log message about a tail truncated during replay; empty if none."""
        self.files = files
        self.fsync = fsync
        self._lock_fd = lock_fd
        self._file: _File | None = None
        self._buffer: list[bytes] = []
        self._buffer_bytes = 0
        self._compaction: Compaction | None = None
        """The running compaction."""
        self._snapshot: SnapshotExtent | None = None
        """The snapshot in the file, if this process has written it."""
        self.sync_policy = SyncPolicy()
        self._now_ms = now_ms if fsync else None
        self._syncing: Syncing | None = None
        """The background sync of the last frame, or of the journal's name. Nothing is written until it ends."""
        self._replaced_fd = -1
        """The file that a compaction replaced, until the new name is durable."""
        self._attach(any_replica=replica_id is None)

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        cluster_id: bytes,
        replica_id: bytes | None = None,
        *,
        fsync: bool = True,
        files: Files = OS_FILES,
        now_ms: Callable[[], float] | None = None,
    ) -> Journal:
        """Opens the journal at `path`, creating it and its directory if needed.

        `replica_id` (16 bytes) is the identity that the journal must have; None accepts any, and a new journal gets a
        random one. `fsync=False` is for sessions whose state need not outlive the machine. `now_ms` is the clock that
        measures syncs; without one, every sync blocks.

        Raises JournalLockedError, JournalCorruptError (the header), JournalVersionError, JournalClusterError,
        JournalIdentityError, JournalOpenError if the file can't be opened or created, ValueError for an id of the wrong
        size.
        """
        if len(cluster_id) != CLUSTER_ID_BYTES or (replica_id is not None and len(replica_id) != REPLICA_ID_BYTES):
            raise ValueError(f"a cluster id has {CLUSTER_ID_BYTES} bytes and a replica id {REPLICA_ID_BYTES}")
        target = Path(path)
        try:
            files.make_directory(target.parent, fsync)
            # Lock a separate file, because compaction replaces the journal.
            lock_fd = files.lock(target.with_name(target.name + ".lock"))
            return cls(target, cluster_id, replica_id, fsync, lock_fd, files, now_ms)
        except OSError as error:
            raise errors.JournalOpenError(
                f"the journal {target} can't be opened or created: {error.strerror or error}"
                f"{f' ({error.filename})' if error.filename not in (None, str(target)) else ''}; "
                f"{_OPEN_REMEDIES.get(error.errno or 0, 'check the directory and its disk')}"
            ) from error

    def _attach(self, any_replica: bool) -> None:
        """Opens or creates the file. On failure, releases the lock."""
        try:
            # Left by a crash during compaction; the old journal is still valid.
            self.files.unlink(self.new_path)
            if self.files.exists(self.path):
                self._open_file(any_replica)
            else:
                self._create()
        except BaseException:
            self._release()
            raise

    @property
    def size_bytes(self) -> int:
        """The file's length, valid after replay."""
        return self._file.size_bytes if self._file is not None else 0

    # --- reading -----------------------------------------------------------------------------------------------------

    def replay(self) -> Iterator[Record]:
        """Yields all records, oldest first. Must be exhausted once before the first `append`.

        All yielded records are durable once it is exhausted. Raises JournalCorruptError if an acknowledged frame is
        bad; the records yielded so far must not be used. Raises JournalClosedError, JournalFailedError.
        """
        file = self._file
        if file is None:
            raise errors.JournalClosedError(f"the journal {self.path} is closed")
        end = self.files.size(file.fd)
        if end < file.initial_bytes:
            raise self._corrupt(end, f"it is shorter than the {file.initial_bytes} bytes that it was created with")
        offset = HEADER_BYTES
        sequence = 0
        sealed = False
        while offset < end:
            frame = self._read_frame(file, offset, end)
            if frame is None:
                self._truncate_tail(file, offset, end)
                break
            head, body = frame
            if head.sequence != sequence:
                raise self._corrupt(offset, f"frame {head.sequence} where {sequence} was expected")
            try:
                yield from decode_records(body)
            except ValueError as error:
                raise self._corrupt(offset, str(error)) from None
            offset += FRAME_HEAD_BYTES + len(body)
            sequence += 1
            sealed = not body
        # A process killed before its sync leaves data that is readable but would not survive a power loss.
        try:
            self._make_durable(file.fd)
            if self.fsync:
                self.files.sync_directory(self.path.parent)
        except OSError as error:
            self._fail(f"made durable ({error})", error)
        self._file = replace(file, size_bytes=offset, sequence=sequence, sealed=sealed)

    def _open_file(self, any_replica: bool) -> None:
        fd = self.files.open(self.path, os.O_RDWR)
        self._file = _File(fd, 0, 0, 0, 0)
        self.files.drop_cached(fd)
        header = decode_header(self.files.pread(fd, HEADER_BYTES, 0))
        if isinstance(header, str):
            raise self._corrupt(0, header)
        if header.version > JOURNAL_VERSION:
            raise errors.JournalVersionError(
                f"the journal {self.path} is in version {header.version} of the format, this ftray reads "
                f"{JOURNAL_VERSION}: run the version that wrote it, or a later one"
            )
        if header.cluster_id != self.cluster_id:
            raise errors.JournalClusterError(
                f"the journal {self.path} belongs to cluster {header.cluster_id.hex()}, not to "
                f"{self.cluster_id.hex()}: start this head with the directory and the token of its own cluster, or "
                "with an empty directory"
            )
        if header.replica_id != self.replica_id and not any_replica:
            raise errors.JournalIdentityError(
                f"the journal {self.path} belongs to replica {header.replica_id.hex()}, not to "
                f"{self.replica_id.hex()}: a head must not restart with another head's disk; replace it (ftray heads "
                "replace)"
            )
        self.replica_id = header.replica_id
        self._file = _File(fd, zlib.crc32(header.salt), header.initial_bytes, 0, 0)

    def _read_frame(self, file: _File, offset: int, end: int) -> tuple[FrameHead, bytes] | None:
        """The frame at `offset`, or None if there is no good one."""
        place = place_crc(file.salt_crc, offset)
        head = decode_frame_head(self.files.pread(file.fd, FRAME_HEAD_BYTES, offset), place)
        if head is None or head.length > end - offset - FRAME_HEAD_BYTES:
            return None
        body = _pread_all(self.files, file.fd, head.length, offset + FRAME_HEAD_BYTES)
        if len(body) != head.length or zlib.crc32(body, place) != head.body_crc:
            return None
        return head, body

    def frame_body_at(self, offset: int) -> bytes | None:
        """The body of the frame at `offset`, or None if the frame is damaged."""
        file = self._writable()
        frame = self._read_frame(file, offset, file.size_bytes)
        return None if frame is None else frame[1]

    def _truncate_tail(self, file: _File, offset: int, end: int) -> None:
        """Truncates the bad tail of the file, after checking that none of it was acknowledged."""
        if offset < file.initial_bytes:
            raise self._corrupt(offset, "a bad frame in the data that the file was created with")
        later = self._find_frame(file, offset + 1, end)
        if later is not None:
            raise self._corrupt(offset, f"a bad frame, though the one at byte {later} is good")
        try:
            self.files.ftruncate(file.fd, offset)
            self._make_durable(file.fd)
        except OSError as error:
            raise errors.JournalWriteError(
                f"the torn tail of journal {self.path} can't be truncated: {error}"
            ) from error
        self.note = (
            f"the journal {self.path} ended in an unfinished write, which was never acknowledged: {end - offset} bytes "
            f"from byte {offset} on were truncated"
        )

    def _find_frame(self, file: _File, start: int, end: int) -> int | None:
        """The offset of the first good frame at or after `start`."""
        base = start
        while base < end:
            chunk = self.files.pread(file.fd, _CHUNK_BYTES + len(MARKER) - 1, base)
            if not chunk:
                return None
            found = chunk.find(MARKER)
            while found >= 0:
                if self._read_frame(file, base + found, end) is not None:
                    return base + found
                found = chunk.find(MARKER, found + 1)
            base += _CHUNK_BYTES
        return None

    # --- writing -----------------------------------------------------------------------------------------------------

    def append(self, records: Iterable[Record]) -> None:
        """Adds records to the batch that the next `sync` makes durable. Writes nothing yet.

        Raises JournalClosedError, ValueError for a payload of 4 GiB or more.
        """
        self._writable()
        parts: list[bytes] = []
        size = sum(encode_record(record, parts) for record in records)
        self._buffer += parts
        self._buffer_bytes += size

    def sync(self) -> None:
        """Makes all appended records durable with one write and one fsync.

        Raises JournalWriteError if the write failed: the records are dropped, and the journal is unchanged. Raises
        JournalFailedError if the disk failed: the journal is closed, and the disk's contents are unknown.
        """
        self.begin_sync()
        self._wait()

    def begin_sync(self) -> bool:
        """Works like `sync`, but returns False if the fsync continues in the background. Blocks unless `poll` was
        true."""
        self._wait()
        file = self._writable()
        if not self._buffer:
            return True
        parts, self._buffer = self._buffer, []
        length, self._buffer_bytes = self._buffer_bytes, 0
        try:
            self._write_frame(file, parts, length)
        except OSError as error:
            self._roll_back(file, error)
        try:
            self._syncing = self.start_timed_sync(
                partial(self._make_durable, file.fd), partial(self.files.begin_sync, file.fd)
            )
        except OSError as error:
            self._fail(f"made durable ({error})", error)
        end = file.size_bytes + FRAME_HEAD_BYTES + length
        self._file = replace(file, size_bytes=end, sequence=file.sequence + 1, sealed=False)
        return self._syncing is None

    @property
    def busy(self) -> bool:
        """Whether the next batch has to wait for a background sync, as of the last `poll`."""
        return self._syncing is not None or (self._compaction is not None and self._compaction.finishing)

    def poll(self) -> bool:
        """Whether everything written is durable. Raises JournalFailedError."""
        if self._syncing is not None:
            try:
                if not self.poll_timed_sync(self._syncing):
                    return False
            except OSError as error:
                self._fail(f"made durable ({error})", error)
            self._syncing = None
            self._close_replaced(self.files.close_later)
        return True

    def _wait(self) -> None:
        if self._syncing is not None:
            self._syncing.wait(None)
            self.poll()

    def start_timed_sync(self, blocking: Callable[[], None], background: Callable[[], Syncing]) -> Syncing | None:
        """Syncs inline or in the background, as `sync_policy` decides. Returns None if done. Raises OSError."""
        wait_ms = None if self._now_ms is None else self.sync_policy.start(self._now_ms())
        if wait_ms is not None:
            try:
                syncing = background()
            except OSError:
                pass  # Without a free thread or descriptor, the loop has to wait.
            else:
                syncing.wait(wait_ms)
                return None if self.poll_timed_sync(syncing) else syncing
        blocking()
        self._record_end()
        return None

    def poll_timed_sync(self, syncing: Syncing) -> bool:
        done = syncing.done()
        if done:
            self._record_end()
        return done

    def _record_end(self) -> None:
        if self._now_ms is not None:
            self.sync_policy.end(self._now_ms())

    def _close_replaced(self, close: Callable[[int], object]) -> None:
        fd, self._replaced_fd = self._replaced_fd, -1
        if fd >= 0:
            close(fd)

    def seal(self) -> None:
        """Marks the last frame as complete, unless it is marked already.

        Costs a small write and no sync; write errors are ignored. The next frame overwrites the seal.
        """
        file = self._file
        if file is None or file.sealed or self._buffer or self._syncing or file.size_bytes <= file.initial_bytes:
            return
        try:
            self._write_frame(file, [], 0)
        except OSError:
            return  # the next frame or seal overwrites it
        self._file = replace(file, sealed=True)

    def begin_compaction(
        self, source: Source, term: int, index: int, keep: Iterable[Record] = (), *, wait: bool = False
    ) -> Compaction:
        """Starts replacing all records with a snapshot of the state after entry `index`, plus the records `keep`.

        Records synced later are kept too. The caller steps the returned object; with `wait`, to the end before any
        other call here. A running compaction is aborted.

        Raises JournalWriteError (the file can't be created), JournalFailedError, JournalClosedError, and RuntimeError
        if a batch is unsynced.
        """
        if wait or self._replaced_fd >= 0:
            self._wait()
        self._writable()
        if self._buffer:
            raise RuntimeError("sync the batch before compacting")
        if self._compaction is not None:
            self._compaction.abort()
        try:
            self._compaction = Compaction(self, source, term, index, keep, wait)
        except OSError as error:
            raise errors.JournalWriteError(f"the journal {self.path} could not be compacted: {error}") from error
        return self._compaction

    def on_compaction_closed(self, was_syncing: bool) -> None:
        """The running compaction has ended without replacing the file."""
        self._compaction = None
        if was_syncing:
            self._record_end()

    def compact(self, snapshot: bytes, term: int, index: int, keep: Iterable[Record] = ()) -> None:
        """Compacts in one blocking call, from a snapshot in memory.

        The old journal is valid until the rename. Raises JournalWriteError on failure (the old journal stays in use),
        and the errors of `begin_compaction`.
        """
        self.begin_compaction(BytesSource(snapshot), term, index, keep, wait=True).finish()

    def open_snapshot(self) -> SnapshotFile | None:
        """Opens the journal's snapshot, which the caller must close. None unless this process wrote one.

        Raises OSError.
        """
        return None if self._snapshot is None else SnapshotFile(self.files, self.path, self._snapshot)

    def forget_snapshot(self) -> None:
        """Stops serving the snapshot, because it read back damaged."""
        self._snapshot = None

    def close(self) -> None:
        """Closes the files and releases the lock. Discards unsynced records and a running compaction. Idempotent."""
        if self._compaction is not None:
            self._compaction.abort()
        self._buffer.clear()
        self._buffer_bytes = 0
        self.seal()
        self._release()

    def _writable(self) -> _File:
        if self._file is None or not self._file.size_bytes:
            raise errors.JournalClosedError(f"the journal {self.path} is closed, or has not been replayed to its end")
        return self._file

    def _write_frame(self, file: _File, body: list[bytes], length: int) -> None:
        place = place_crc(file.salt_crc, file.size_bytes)
        parts = [encode_frame_head(place, file.sequence, body, length), *body]
        write_all(self.files, file.fd, parts, file.size_bytes)

    def _create(self) -> None:
        """Creates an empty journal. Raises OSError, JournalFailedError."""
        salt = self.files.urandom(SALT_BYTES)
        fd = self.files.open(self.new_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        try:
            write_all(self.files, fd, [encode_header(self.cluster_id, self.replica_id, salt, HEADER_BYTES)], 0)
            self._make_durable(fd)
        except BaseException:
            self.files.close(fd)
            raise
        self.switch_file(fd, zlib.crc32(salt), HEADER_BYTES, 0, None, wait=True)

    def switch_file(
        self, fd: int, salt_crc: int, size_bytes: int, sequence: int, snapshot: SnapshotExtent | None, wait: bool
    ) -> None:
        """Renames a durable new file to the journal and switches to it.

        Without `wait`, the directory may be synced in the background. Raises OSError (the old file stays in use) or
        JournalFailedError.
        """
        try:
            self.files.rename(self.new_path, self.path)
        except BaseException:
            self.files.close(fd)
            raise
        old, self._file = self._file, _File(fd, salt_crc, size_bytes, size_bytes, sequence)
        self._compaction = None
        self._snapshot = snapshot
        self._replaced_fd = -1 if old is None else old.fd
        files = self.files
        directory = self.path.parent
        try:
            if self.fsync and wait:
                files.sync_directory(directory)
            elif self.fsync:
                self._syncing = self.start_timed_sync(
                    partial(files.sync_directory, directory), partial(files.begin_sync_directory, directory)
                )
        except OSError as error:
            self._fail(f"renamed durably ({error})", error)
        if self._syncing is None:
            self._close_replaced(files.close if wait else files.close_later)

    def _roll_back(self, file: _File, error: OSError) -> NoReturn:
        """Rolls back a failed write."""
        try:
            self.files.ftruncate(file.fd, file.size_bytes)
        except OSError:
            self._fail(f"written ({error}) nor rolled back", error)
        self._file = replace(file, sealed=False)
        raise errors.JournalWriteError(
            f"the journal {self.path} could not be written ({error}): nothing of the batch took effect; free some disk "
            "space"
        ) from error

    def _fail(self, what: str, error: OSError) -> NoReturn:
        self._release()
        raise errors.JournalFailedError(
            f"the journal {self.path} could not be {what}, so its state on disk is unknown: check the disk, then start "
            "this head again, or replace it (ftray heads replace)"
        ) from error

    def _make_durable(self, fd: int) -> None:
        if self.fsync:
            self.files.fdatasync(fd)

    def _corrupt(self, offset: int, what: str) -> errors.JournalCorruptError:
        return errors.JournalCorruptError(str(self.path), offset, what)

    def _release(self) -> None:
        if self._compaction is not None:
            self._compaction.abandon()
        self._snapshot = self._syncing = None
        self._close_replaced(self.files.close)
        file, self._file = self._file, None
        if file is not None:
            self.files.close(file.fd)
        if self._lock_fd >= 0:
            self.files.close(self._lock_fd)
            self._lock_fd = -1


def _pread_all(files: Files, fd: int, length: int, offset: int) -> bytes:
    data = files.pread(fd, length, offset)
    parts = [data]
    got = len(data)
    while data and got < length:  # Linux reads at most 2 GiB at once.
        data = files.pread(fd, length - got, offset + got)
        parts.append(data)
        got += len(data)
    return b"".join(parts)
