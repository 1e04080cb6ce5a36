"""The file operations that a journal needs, as an interface that a simulated disk can implement.

Role: shell. `OsFiles` calls the operating system; the simulator has its own implementation.

Syncing a large file, and closing one that is unlinked, are too slow for the event loop. Both run in a thread that
touches only a descriptor and releases the GIL.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol

from ftray.base import system
from ftray.gcs.state.errors import JournalLockedError

_NOT_FOR_FOLDERS = frozenset((errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS))
"""Errors from network and FUSE file systems that cannot sync a directory. They persist names on their own."""


class Syncing(Protocol):
    """A sync in progress."""

    def done(self) -> bool:
        """Whether all writes before the sync are durable. Poll until true. Raises OSError."""

    def wait(self, timeout_ms: float | None) -> None:
        """Blocks until it has ended, or for at most `timeout_ms`. `done` gives the outcome."""


class Files(Protocol):
    """File operations. All raise OSError, like the system calls of the same names."""

    def open(self, path: Path, flags: int) -> int: ...
    def close(self, fd: int) -> None: ...
    def pread(self, fd: int, length: int, offset: int) -> bytes: ...
    def pwrite(self, fd: int, data: bytes | memoryview, offset: int) -> int: ...
    def ftruncate(self, fd: int, size: int) -> None: ...
    def fdatasync(self, fd: int) -> None: ...

    def begin_sync(self, fd: int) -> Syncing:
        """Works like `fdatasync`, without waiting. The descriptor may be closed meanwhile."""

    def close_later(self, fd: int) -> None:
        """Closes a large unlinked file without waiting. Raises nothing."""

    def drop_cached(self, fd: int) -> None:
        """Drops the file's clean pages, so that the next reads come from the disk.

        After a failed sync, the page cache may keep data that never reached the disk, and the next sync may succeed.
        """

    def size(self, fd: int) -> int: ...
    def exists(self, path: Path) -> bool:
        """Whether the path exists. A dangling symlink counts."""

    def list_directory(self, path: Path) -> list[str]:
        """The names in it; none if it is missing."""

    def rename(self, source: Path, target: Path) -> None: ...

    def unlink(self, path: Path) -> None:
        """A missing file is not an error."""

    def make_directory(self, path: Path, fsync: bool) -> None:
        """Creates a directory with its parents."""

    def sync_directory(self, path: Path) -> None:
        """Makes the directory's entries durable, if the file system needs that."""

    def begin_sync_directory(self, path: Path) -> Syncing:
        """Works like `sync_directory`, without waiting."""

    def lock(self, path: Path) -> int:
        """Locks the file at `path` until the descriptor is closed. Raises JournalLockedError."""

    def urandom(self, count: int) -> bytes: ...


def write_all(files: Files, fd: int, parts: list[bytes], offset: int) -> int:
    """Writes all parts. Returns the end offset. Raises OSError, also if the file takes no more bytes."""
    if len(parts) > 16 or sum(map(len, parts)) <= 1 << 20:
        parts = [b"".join(parts)]
    for part in parts:
        view = memoryview(part)
        while view:
            if not (written := files.pwrite(fd, view, offset)):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            offset += written
            view = view[written:]
    return offset


class _OsSyncing:
    """Runs a sync in a thread. Raises OSError if no thread can be started."""

    def __init__(self, sync: Callable[[], None]) -> None:
        self._error: OSError | None = None
        self._thread = threading.Thread(target=self._run, args=(sync,), name="ftray-journal", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, str(error)) from error

    def _run(self, sync: Callable[[], None]) -> None:
        try:
            sync()
        except OSError as error:
            self._error = error

    def wait(self, timeout_ms: float | None) -> None:
        self._thread.join(None if timeout_ms is None else timeout_ms / 1000.0)

    def done(self) -> bool:
        if self._thread.is_alive():
            return False
        if self._error is not None:
            raise self._error
        return True


class OsFiles:
    """The real file system."""

    def open(self, path: Path, flags: int) -> int:
        return os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)

    def close(self, fd: int) -> None:
        os.close(fd)

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        return os.pread(fd, length, offset)

    def pwrite(self, fd: int, data: bytes | memoryview, offset: int) -> int:
        return system.pwrite(fd, data, offset)

    def ftruncate(self, fd: int, size: int) -> None:
        os.ftruncate(fd, size)

    def fdatasync(self, fd: int) -> None:
        os.fdatasync(fd)

    def begin_sync(self, fd: int) -> Syncing:
        own = os.dup(fd)

        def sync() -> None:
            try:
                self.fdatasync(own)
            finally:
                os.close(own)

        try:
            return _OsSyncing(sync)
        except OSError:
            os.close(own)
            raise

    def begin_sync_directory(self, path: Path) -> Syncing:
        return _OsSyncing(partial(self.sync_directory, path))

    def close_later(self, fd: int) -> None:
        try:
            threading.Thread(target=os.close, args=(fd,), name="ftray-journal", daemon=True).start()
        except RuntimeError:
            os.close(fd)

    def drop_cached(self, fd: int) -> None:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def size(self, fd: int) -> int:
        return os.fstat(fd).st_size

    def exists(self, path: Path) -> bool:
        return os.path.lexists(path)

    def list_directory(self, path: Path) -> list[str]:
        try:
            return os.listdir(path)
        except FileNotFoundError:
            return []

    def rename(self, source: Path, target: Path) -> None:
        os.rename(source, target)

    def unlink(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def make_directory(self, path: Path, fsync: bool) -> None:
        if path.is_dir():
            return
        self.make_directory(path.parent, fsync)
        path.mkdir(mode=0o700, exist_ok=True)
        if fsync:
            self.sync_directory(path.parent)

    def sync_directory(self, path: Path) -> None:
        try:
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except PermissionError:
            return  # a directory may be writable but not readable
        try:
            os.fsync(fd)
        except OSError as error:
            if error.errno not in _NOT_FOR_FOLDERS:
                raise
        finally:
            os.close(fd)

    def lock(self, path: Path) -> int:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(fd)
            journal = path.with_name(path.name.removesuffix(".lock"))
            raise JournalLockedError(
                f"the journal {journal} is open in another process ({error}): is this head already running?"
            ) from None
        except OSError as error:
            os.close(fd)
            raise OSError(error.errno, f"it can't be locked: {error.strerror}", str(path)) from None
        return fd

    def urandom(self, count: int) -> bytes:
        return os.urandom(count)


OS_FILES = OsFiles()
