"""Simulated disks for the state of heads: the `ftray.gcs.files.Files` interface, in memory.

Role: shell without I/O. A `ReliableDisk` outlives the process; `ReliableFiles` is one process's view of it, and dies
with it. A sync takes time, but nothing is ever lost, because no fault hits the head of a user's program.
`property_tests/searches/disk.py` adds the faults.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path

import msgspec

FSYNC_MS = (0.1, 0.4)


class DiskFile(msgspec.Struct, eq=False):
    """An inode."""

    data: bytearray = bytearray()

    def write(self, data: bytes, offset: int) -> None:
        if offset > len(self.data):
            self.data.extend(bytes(offset - len(self.data)))
        self.data[offset : offset + len(data)] = data

    def truncate(self, size: int) -> None:
        del self.data[size:]


class ReliableDisk:
    """A machine's persistent storage."""

    def __init__(self, rng: random.Random, fsync_ms: tuple[float, float] = FSYNC_MS) -> None:
        self.rng = rng
        self.fsync_ms = fsync_ms
        self.throttles_ms: list[float] = []
        """Lasting delays; the longest is added to each sync."""
        self.names: dict[str, DiskFile] = {}
        self.full = False

    def view(self, spend_ms: Callable[[float], object], now_ms: Callable[[], float]) -> ReliableFiles:
        """Opens the disk for a new process."""
        return ReliableFiles(self, spend_ms, now_ms)

    def draw_sync_ms(self) -> float:
        return self.rng.uniform(*self.fsync_ms) + max(self.throttles_ms, default=0.0)

    def lose_power(self) -> None:
        """The machine has died."""


class SimSyncing:
    """See `ftray.gcs.files.Syncing`."""

    def __init__(self, files: ReliableFiles) -> None:
        self._files = files
        self._end_ms = self._now_ms() + files.disk.draw_sync_ms()

    def _now_ms(self) -> float:
        assert self._files.now_ms is not None
        return self._files.now_ms()

    def wait(self, timeout_ms: float | None) -> None:
        left_ms = max(0.0, self._end_ms - self._now_ms())
        if timeout_ms is None or left_ms <= timeout_ms:
            self._end_ms = 0.0
            timeout_ms = left_ms
        self._files.spend_ms(timeout_ms)

    def done(self) -> bool:
        return self._now_ms() >= self._end_ms


class ReliableFiles:
    """One process's view of a disk; see `ftray.gcs.files.Files`. `spend_ms` receives each operation's duration."""

    file_type = DiskFile

    def __init__(
        self, disk: ReliableDisk, spend_ms: Callable[[float], object], now_ms: Callable[[], float] | None = None
    ) -> None:
        self.now_ms = now_ms
        self.disk = disk
        self.spend_ms = spend_ms
        self._open: dict[int, DiskFile] = {}
        self._next_fd = 3

    def open(self, path: Path, flags: int) -> int:
        name = str(path)
        file = self.disk.names.get(name)
        if file is None:
            if not flags & os.O_CREAT:
                raise FileNotFoundError(errno.ENOENT, "no such file", name)
            file = self.disk.names[name] = self.file_type()
        elif flags & os.O_TRUNC:
            file.truncate(0)
        return self._descriptor(file)

    def _descriptor(self, file: DiskFile) -> int:
        self._next_fd += 1
        self._open[self._next_fd] = file
        return self._next_fd

    def lock(self, path: Path) -> int:
        return self._descriptor(self.file_type())

    def close(self, fd: int) -> None:
        self._open.pop(fd, None)

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        return bytes(self._open[fd].data[offset : offset + length])

    def pwrite(self, fd: int, data: bytes | memoryview, offset: int) -> int:
        self._open[fd].write(bytes(data), offset)
        return len(data)

    def ftruncate(self, fd: int, size: int) -> None:
        self._open[fd].truncate(size)

    def fdatasync(self, fd: int) -> None:
        self.spend_ms(self.disk.draw_sync_ms())

    def begin_sync(self, fd: int) -> SimSyncing:
        return SimSyncing(self)

    def close_later(self, fd: int) -> None:
        self.close(fd)

    def drop_cached(self, fd: int) -> None:
        """Does nothing: what is cached is on the disk too."""

    def size(self, fd: int) -> int:
        return len(self._open[fd].data)

    def exists(self, path: Path) -> bool:
        return str(path) in self.disk.names

    def list_directory(self, path: Path) -> list[str]:
        return [Path(name).name for name in self.disk.names if Path(name).parent == path]

    def rename(self, source: Path, target: Path) -> None:
        self.disk.names[str(target)] = self.disk.names.pop(str(source))

    def unlink(self, path: Path) -> None:
        self.disk.names.pop(str(path), None)

    def make_directory(self, path: Path, fsync: bool) -> None:
        """Does nothing: there is only one directory, and it always exists."""

    def sync_directory(self, path: Path) -> None:
        self.spend_ms(self.disk.draw_sync_ms())

    def begin_sync_directory(self, path: Path) -> SimSyncing:
        return SimSyncing(self)

    def urandom(self, count: int) -> bytes:
        return self.disk.rng.randbytes(count)
