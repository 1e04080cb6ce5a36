"""Adds faults to the simulated kernel's disks.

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
import random
from collections.abc import Callable
from pathlib import Path

from ftray.sim.kernel.disk import FSYNC_MS, DiskFile, ReliableDisk, ReliableFiles, SimSyncing

POLL_MS = 2.0
"""The approximate poll interval for background syncs: the time base when there is no clock."""

SECTOR_BYTES = 512


class CrashError(BaseException):
    """The machine dies here; without `power` only the process does."""

    def __init__(self, power: bool = True) -> None:
        super().__init__()
        self.power = power


class _File(DiskFile, eq=False):
    """An inode that remembers what is not durable yet."""

    undo: list[tuple[int, bytes, int, bytes]] = []
    """Writes since the last sync: offset, old bytes, old size, new bytes."""
    last_write: int = 0
    """The offset of the last write, or 0 if unknown. Earlier bytes count as old."""
    written: int = 0
    """How many writes there were."""
    failed: bool = False
    """A sync has failed: written data is visible but never reaches the disk."""

    def write(self, data: bytes, offset: int) -> None:
        self.written += 1
        self.undo.append((offset, bytes(self.data[offset : offset + len(data)]), len(self.data), data))
        super().write(data, offset)
        self.last_write = offset

    def truncate(self, size: int) -> None:
        self.written += 1
        self.undo.append((size, bytes(self.data[size:]), len(self.data), b""))
        super().truncate(size)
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


class Disk(ReliableDisk):
    """A disk that can fail, and that loses unsynced data with its machine's power."""

    names: dict[str, _File]  # type: ignore[assignment]  # `SimFiles` creates no other files

    def __init__(self, rng: random.Random, fsync_ms: tuple[float, float] = FSYNC_MS) -> None:
        super().__init__(rng, fsync_ms)
        self.durable_names: dict[str, _File] = {}
        self.fail_sync = False
        """The next sync fails."""
        self.crash_in_sync: bool | None = None
        """The machine dies in the next sync; True: after the data was durable."""
        self.kill_in_sync = False
        """Whether a crash in a sync kills only the process. Its successor may read writes that are not durable."""
        self.syncs = 0

    def view(self, spend_ms: Callable[[float], object], now_ms: Callable[[], float]) -> SimFiles:
        return SimFiles(self, spend_ms, now_ms)

    def lose_power(self) -> None:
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


class _Syncing(SimSyncing):
    """Calls `complete` when it is first seen to be done. It also works for files without a clock."""

    def __init__(self, files: SimFiles, complete: Callable[[], None]) -> None:
        self._complete: Callable[[], None] | None = complete
        self._polled_ms = 0.0
        super().__init__(files)

    def _now_ms(self) -> float:
        return self._polled_ms if self._files.now_ms is None else super()._now_ms()

    def done(self) -> bool:
        self._polled_ms += POLL_MS
        if not super().done():
            return False
        complete, self._complete = self._complete, None
        if complete is not None:
            complete()
        return True


class SimFiles(ReliableFiles):
    """One process's view of a `Disk`."""

    file_type = _File
    disk: Disk
    _open: dict[int, _File]  # type: ignore[assignment]  # see `file_type`
    dead = False
    """Whether the process has crashed."""

    def pwrite(self, fd: int, data: bytes | memoryview, offset: int) -> int:
        self._alive()
        data = bytes(data)
        if self.disk.full:
            part = data[: self.disk.rng.randrange(len(data))] if len(data) > 1 else b""
            if not part:
                raise OSError(errno.ENOSPC, "no space left on the simulated disk")
            data = part if self.disk.rng.random() < 0.5 else part[:1]
        return super().pwrite(fd, data, offset)

    def ftruncate(self, fd: int, size: int) -> None:
        self._alive()
        super().ftruncate(fd, size)

    def fdatasync(self, fd: int) -> None:
        self._alive()
        super().fdatasync(fd)
        file = self._open[fd]
        self._synced(file, len(file.undo))

    def begin_sync(self, fd: int) -> SimSyncing:
        self._alive()
        file = self._open[fd]
        written = file.written
        return _Syncing(self, lambda: self._synced(file, max(0, len(file.undo) - (file.written - written))))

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

    def rename(self, source: Path, target: Path) -> None:
        self._alive()
        super().rename(source, target)

    def sync_directory(self, path: Path) -> None:
        self._alive()
        super().sync_directory(path)
        self._directory_synced()

    def begin_sync_directory(self, path: Path) -> SimSyncing:
        self._alive()
        return _Syncing(self, self._directory_synced)

    def _directory_synced(self) -> None:
        if self.disk.fail_sync:
            self.disk.fail_sync = False
            raise OSError(errno.EIO, "the simulated disk has failed")
        self.disk.durable_names = dict(self.disk.names)

    def _alive(self) -> None:
        if self.dead:
            raise OSError(errno.EIO, "the process is dead")
