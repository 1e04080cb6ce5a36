"""Simulated disks: the `ftray.gcs.files.Files` interface, with disk faults.

Role: shell without I/O. A `Disk` outlives the process; `SimFiles` is one process's view of it, and dies with it.

Faults
- A machine crash loses unsynced data: writes (each wholly, partly, by sector, or not at all) and names (a rename
  without a directory sync may be undone). A process crash loses nothing that was written.
- A full disk accepts part of a write and rejects the rest. A sync can be slow, or fail: the disk's contents are then
  unknown, written data stays visible until the cache is dropped, and later syncs succeed. The machine can die during a
  sync, before or after the data is durable.
- A background sync has the same duration and outcomes. It does not cover writes made after it began.
- A bit in old data can flip.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path

import msgspec

SECTOR_BYTES = 512
FSYNC_MS = (0.1, 0.4)
POLL_MS = 2.0
"""The approximate poll interval for background syncs: the time base when there is no clock."""


class CrashError(BaseException):
    """The machine dies here; without `power` only the process does."""

    def __init__(self, power: bool = True) -> None:
        super().__init__()
        self.power = power


class _File(msgspec.Struct, eq=False):
    """An inode."""

    data: bytearray = bytearray()
    undo: list[tuple[int, bytes, int, bytes]] = []
    """Writes since the last sync: offset, old bytes, old size, new bytes."""
    last_write: int = 0
    """The offset of the last write, or 0 if unknown. Earlier bytes count as old."""
    written: int = 0
    """How many writes there were."""
    failed: bool = False
    """A sync has failed: written data is visible but never reaches the disk."""

    def write(self, data: bytes, offset: int) -> None:
        size = len(self.data)
        self.written += 1
        self.undo.append((offset, bytes(self.data[offset : offset + len(data)]), size, data))
        if offset > size:
            self.data.extend(bytes(offset - size))
        self.data[offset : offset + len(data)] = data
        self.last_write = offset

    def truncate(self, size: int) -> None:
        self.written += 1
        self.undo.append((size, bytes(self.data[size:]), len(self.data), b""))
        del self.data[size:]
        self.last_write = 0

    def sync(self, writes: int) -> None:
        """Makes the oldest `writes` unsynced writes durable."""
        if not self.failed:
            del self.undo[:writes]

    def forget_unsynced(self, rng: random.Random) -> None:
        """Applies a power loss to the unsynced writes."""
        undo, self.undo = self.undo, []
        self.failed = False
        if undo:
            self.last_write = 0
        for offset, before, size, _ in reversed(undo):
            self.data[offset : offset + len(before)] = before
            if len(self.data) < size:
                self.data.extend(bytes(size - len(self.data)))
            del self.data[size:]
        fate = rng.random()
        if fate < 0.4:
            return  # nothing of it has reached the disk
        for offset, _, _, after in undo:
            if not after:
                if fate > 0.9:
                    del self.data[offset:]
                continue
            if fate < 0.7:
                kept = after[: rng.randrange(len(after) + 1)]
            elif fate < 0.9:
                parts = [after[at : at + SECTOR_BYTES] for at in range(0, len(after), SECTOR_BYTES)]
                kept = b"".join(part if rng.random() < 0.5 else bytes(len(part)) for part in parts)
            else:
                kept = after
            if offset > len(self.data):
                self.data.extend(bytes(offset - len(self.data)))
            self.data[offset : offset + len(kept)] = kept
            if fate < 0.7 and len(kept) < len(after):
                return  # later writes are lost too


class Disk:
    """A machine's persistent storage."""

    def __init__(self, rng: random.Random, fsync_ms: tuple[float, float] = FSYNC_MS) -> None:
        self.rng = rng
        self.fsync_ms = fsync_ms
        self.throttles_ms: list[float] = []
        """Lasting delays; the longest is added to each sync."""
        self.names: dict[str, _File] = {}
        self.durable_names: dict[str, _File] = {}
        self.full = False
        self.fail_sync = False
        """The next sync fails."""
        self.crash_in_sync: bool | None = None
        """The machine dies in the next sync; True: after the data was durable."""
        self.kill_in_sync = False
        """Whether a crash in a sync kills only the process. Its successor may read writes that are not durable."""
        self.syncs = 0

    def draw_sync_ms(self) -> float:
        return self.rng.uniform(*self.fsync_ms) + max(self.throttles_ms, default=0.0)

    def lose_power(self) -> None:
        """The machine has died."""
        self.crash_in_sync = None
        self.fail_sync = False
        files = {id(file): file for names in (self.durable_names, self.names) for file in names.values()}
        for file in files.values():
            file.forget_unsynced(self.rng)
        if self.durable_names != self.names and self.rng.random() < 0.5:
            self.names = dict(self.durable_names)
        self.durable_names = dict(self.names)

    def flip_bit(self) -> bool:
        """Damages something old. Returns whether there was anything."""
        for name in sorted(self.names):
            file = self.names[name]
            if not name.endswith(".new") and file.last_write > SECTOR_BYTES and not file.undo:
                at = self.rng.randrange(file.last_write)
                file.data[at] ^= 1 << self.rng.randrange(8)
                return True
        return False


class SimSyncing:
    """See `ftray.gcs.files.Syncing`."""

    def __init__(self, files: SimFiles, complete: Callable[[], None]) -> None:
        self._files = files
        self._complete: Callable[[], None] | None = complete
        self._polled_ms = 0.0
        self._end_ms = self._now_ms() + files.disk.draw_sync_ms()

    def _now_ms(self) -> float:
        return self._polled_ms if self._files.now_ms is None else self._files.now_ms()

    def wait(self, timeout_ms: float | None) -> None:
        left_ms = max(0.0, self._end_ms - self._now_ms())
        if timeout_ms is None or left_ms <= timeout_ms:
            self._end_ms = 0.0
            timeout_ms = left_ms
        self._files.spend_ms(timeout_ms)

    def done(self) -> bool:
        self._polled_ms += POLL_MS
        if self._now_ms() < self._end_ms:
            return False
        complete, self._complete = self._complete, None
        if complete is not None:
            complete()
        return True


class SimFiles:
    """One process's view of a disk; see `ftray.gcs.files.Files`. `spend_ms` receives each operation's duration."""

    def __init__(
        self, disk: Disk, spend_ms: Callable[[float], object], now_ms: Callable[[], float] | None = None
    ) -> None:
        self.now_ms = now_ms
        self.disk = disk
        self.dead = False
        self.spend_ms = spend_ms
        self._open: dict[int, _File] = {}
        self._next_fd = 3

    def open(self, path: Path, flags: int) -> int:
        name = str(path)
        file = self.disk.names.get(name)
        if file is None:
            if not flags & os.O_CREAT:
                raise FileNotFoundError(errno.ENOENT, "no such file", name)
            file = self.disk.names[name] = _File()
        elif flags & os.O_TRUNC:
            file.truncate(0)
        return self._descriptor(file)

    def _descriptor(self, file: _File) -> int:
        self._next_fd += 1
        self._open[self._next_fd] = file
        return self._next_fd

    def lock(self, path: Path) -> int:
        return self._descriptor(_File())

    def close(self, fd: int) -> None:
        self._open.pop(fd, None)

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        return bytes(self._open[fd].data[offset : offset + length])

    def pwrite(self, fd: int, data: bytes | memoryview, offset: int) -> int:
        self._alive()
        data = bytes(data)
        if self.disk.full:
            part = data[: self.disk.rng.randrange(len(data))] if len(data) > 1 else b""
            if not part:
                raise OSError(errno.ENOSPC, "no space left on the simulated disk")
            data = part if self.disk.rng.random() < 0.5 else part[:1]
        self._open[fd].write(data, offset)
        return len(data)

    def ftruncate(self, fd: int, size: int) -> None:
        self._alive()
        self._open[fd].truncate(size)

    def fdatasync(self, fd: int) -> None:
        self._alive()
        self.spend_ms(self.disk.draw_sync_ms())
        file = self._open[fd]
        self._synced(file, len(file.undo))

    def begin_sync(self, fd: int) -> SimSyncing:
        self._alive()
        file = self._open[fd]
        written = file.written
        return SimSyncing(self, lambda: self._synced(file, max(0, len(file.undo) - (file.written - written))))

    def close_later(self, fd: int) -> None:
        self.close(fd)

    def _synced(self, file: _File, writes: int) -> None:
        """Completes a sync of the first `writes` writes."""
        self._alive()
        disk = self.disk
        disk.syncs += 1
        if disk.fail_sync:
            disk.fail_sync = False
            file.failed = True
            raise OSError(errno.EIO, "the simulated disk has failed")
        crash, disk.crash_in_sync = disk.crash_in_sync, None
        if crash is not False:
            file.sync(writes)
        if crash is not None:
            self.dead = True  # blocks writes from its cleanup code
            raise CrashError(power=not disk.kill_in_sync)

    def drop_cached(self, fd: int) -> None:
        file = self._open[fd]
        if file.failed:
            file.forget_unsynced(self.disk.rng)

    def size(self, fd: int) -> int:
        return len(self._open[fd].data)

    def exists(self, path: Path) -> bool:
        return str(path) in self.disk.names

    def list_directory(self, path: Path) -> list[str]:
        return [Path(name).name for name in self.disk.names if Path(name).parent == path]

    def rename(self, source: Path, target: Path) -> None:
        self._alive()
        self.disk.names[str(target)] = self.disk.names.pop(str(source))

    def unlink(self, path: Path) -> None:
        self.disk.names.pop(str(path), None)

    def make_directory(self, path: Path, fsync: bool) -> None:
        """Does nothing: there is only one directory, and it always exists."""

    def sync_directory(self, path: Path) -> None:
        self._alive()
        self.spend_ms(self.disk.draw_sync_ms())
        self._directory_synced()

    def begin_sync_directory(self, path: Path) -> SimSyncing:
        self._alive()
        return SimSyncing(self, self._directory_synced)

    def _directory_synced(self) -> None:
        if self.disk.fail_sync:
            self.disk.fail_sync = False
            raise OSError(errno.EIO, "the simulated disk has failed")
        self.disk.durable_names = dict(self.disk.names)

    def urandom(self, count: int) -> bytes:
        return self.disk.rng.randbytes(count)

    def _alive(self) -> None:
        if self.dead:
            raise OSError(errno.EIO, "the process is dead")
