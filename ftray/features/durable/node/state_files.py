"""Keeps copies of detached durable actors' state in a head's directory, one file each.

Role: shell. Each file has a task while it has work, and all I/O runs in threads. Commits that arrive during one sync
share the next.

Rules
- A file is only appended to, or replaced as a whole by a rename. It is replaced for each new writer, after any error,
  and when its old snapshots take too much space. So nothing is ever appended after a torn or failed write.
- A write leaves the journal its reserve, and a file grows only while the largest state can still be replaced. Writes
  that do not fit together take turns. Small states are exempt, as in `durable/replication/room.py`.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from ftray.base import system
from ftray.features.durable.replication import file_format
from ftray.features.durable.replication.copies import Copy, Tag
from ftray.features.durable.replication.file_format import FOLDER, SUFFIX, Commit
from ftray.features.durable.replication.parts import STARTS_SNAPSHOT, Part, size_of
from ftray.features.durable.replication.room import SMALL_BYTES
from ftray.gcs.files import Files, write_all
from ftray.raylet.base.services import Services
from ftray.raylet.scheduling.budgets import journal_reserve_bytes

log = logging.getLogger("ftray.raylet")

NEW_SUFFIX = ".new"
IO_BYTES = 1 << 20
SLACK_BYTES = 1 << 20
GROWTH_MAX = 3
"""A file is compacted when it exceeds this many times its state, plus the slack."""
STALE_SHARE = 32
"""The old snapshots in all files may take this fraction of the free space."""


class _File(msgspec.Struct, eq=False):
    copy: Copy | None = None
    """The copy that the file stores. None means that the file is to be removed."""
    pending: list[Commit] = []
    tag: Tag | None = None
    """The tag in the file's header. None if the file must be replaced."""
    length: int = 0
    state_bytes: int = 0
    """The size of the newest state in the file."""
    slot: int = 0
    busy: bool = False


class _Job(NamedTuple):
    work: Callable[[], None]
    size_bytes: int = 0
    """The disk space that the job needs; 0 if that is too little to check."""
    replaces: bool = False


class StateFiles:
    """The files of the actor states on this head. `on_synced(copy, tag, number)` and `on_failed(copy, tag, reason)`
    report writes, under the reactor's lock."""

    def __init__(
        self,
        services: Services,
        files: Files,
        gcs_dir: str,
        fsync: bool,
        on_synced: Callable[[Copy, Tag, int], None],
        on_failed: Callable[[Copy, Tag, str], None],
    ) -> None:
        self._on_synced = on_synced
        self._on_failed = on_failed
        self._services = services
        self._files = files
        self._fsync = fsync
        self._folder = Path(gcs_dir, FOLDER)
        self._open: dict[bytes, _File] = {}
        self._has_folder = False
        self._promised_bytes = 0
        """The disk space of the jobs that are running."""
        self._turn = trio.StrictFIFOLock()

    def _path(self, actor_id: bytes, suffix: str = SUFFIX) -> Path:
        return self._folder / (actor_id.hex() + suffix)

    # --- at the start ------------------------------------------------------------------------------------------------

    def stored(self) -> list[bytes]:
        """The actors that have files. Raises OSError: a head must not deny having what it cannot list."""
        found: dict[bytes, None] = {}
        for name in sorted(self._files.list_directory(self._folder)):
            stem, suffix = os.path.splitext(name)
            with contextlib.suppress(ValueError):
                if suffix in (SUFFIX, NEW_SUFFIX) and bytes.fromhex(stem).hex() == stem:
                    found[bytes.fromhex(stem)] = None
        return list(found)

    async def load(self, actor_id: bytes, copy_id: bytes, size_bytes_max: int) -> Copy:
        """Reads a file as `read` does, and manages the file from now on."""
        file = self._open[actor_id] = _File()
        with contextlib.suppress(OSError):
            await self._services.in_thread_when_possible(self._files.unlink, self._path(actor_id, NEW_SUFFIX))
        copy = await self.read(actor_id, copy_id, size_bytes_max)
        file.state_bytes = copy.size_bytes
        with contextlib.suppress(OSError):
            fd = self._files.open(self._path(actor_id), os.O_RDONLY)
            try:
                file.length = self._files.size(fd)
            finally:
                self._files.close(fd)
        return copy

    async def read(self, actor_id: bytes, copy_id: bytes, size_bytes_max: int) -> Copy:
        """Reads a copy from its file. A copy that cannot be read or is too large is empty, has a `problem`, and takes
        the given id."""
        try:
            return await self._services.in_thread_when_possible(self._read, actor_id, size_bytes_max)
        except (OSError, ValueError, MemoryError) as error:
            copy = Copy(actor_id, copy_id)
            damaged = isinstance(error, file_format.DamagedFileError)
            copy.problem = f"the file {self._path(actor_id)} {'is damaged' if damaged else 'is unreadable'}: {error}"
            copy.may_recover = not damaged and not isinstance(error, FileNotFoundError)
            log.warning("%s", copy.problem)
            return copy

    def _read(self, actor_id: bytes, size_bytes_max: int) -> Copy:
        files = self._files
        fd = files.open(self._path(actor_id), os.O_RDONLY)
        buffer = b""
        start = 0
        offset = 0

        def read(count: int) -> bytes:
            nonlocal buffer, start, offset
            while len(buffer) - start < count and (more := files.pread(fd, IO_BYTES, offset)):
                buffer = buffer[start:] + more
                start = 0
                offset = offset + len(more)
            start += count
            return buffer[start - count : start]

        try:
            return file_format.parse(actor_id, read, max(size_bytes_max, SMALL_BYTES))
        finally:
            files.close(fd)

    # --- under the reactor's lock ------------------------------------------------------------------------------------

    def write(self, copy: Copy, parts: list[Part]) -> None:
        """Writes a commit that the copy has just taken."""
        file = self._open.get(copy.actor_id)
        if file is None:
            file = self._open[copy.actor_id] = _File()
        if file.copy is not copy:
            file.copy = copy
            file.tag = None
        if parts:
            if parts[0][0] & STARTS_SNAPSHOT:
                file.pending.clear()
            file.pending.append((parts, copy.number))
            self._start(copy.actor_id, file)
        elif not file.busy:
            self._on_synced(copy, copy.tag, copy.number)

    def remove(self, actor_id: bytes) -> None:
        if (file := self._open.get(actor_id)) is not None:
            file.copy = None
            file.pending = []
            self._start(actor_id, file)

    def _start(self, actor_id: bytes, file: _File) -> None:
        if not file.busy:
            file.busy = True
            self._services.start(self._run, actor_id, file)

    async def _run(self, actor_id: bytes, file: _File) -> None:
        while file.busy:
            with self._services.locked():
                copy = file.copy
                job = self._next_job(actor_id, file)
                tag, number = (copy.tag, copy.number) if copy is not None else ((b"", 0), 0)
                state_bytes = copy.size_bytes if copy is not None else 0
            failure = await self._perform(file, job, state_bytes)
            with self._services.locked():
                file.busy = bool(file.pending) or (file.copy is None and copy is not None)
                if not file.busy and file.copy is None:
                    del self._open[actor_id]
                if copy is not None and failure:
                    file.tag = None
                    self._on_failed(copy, tag, failure)
                elif copy is not None:
                    self._on_synced(copy, tag, number if file.busy else copy.number)

    async def _perform(self, file: _File, job: _Job, state_bytes: int) -> str:
        """Runs the job when there is space for it. Returns why it has failed, if it has."""
        size_bytes = job.size_bytes if state_bytes > SMALL_BYTES else 0
        if size_bytes:
            async with self._turn:
                while why := self._shortage(file, size_bytes, job.replaces, state_bytes):
                    if not self._promised_bytes:
                        return why
                    await self._services.wait_until(lambda: not self._promised_bytes)
        self._promised_bytes += size_bytes
        try:
            await self._services.in_thread_when_possible(job.work)
        except OSError as error:
            return f"cannot write to {self._folder}: {error.strerror or error}"
        except MemoryError:
            return "the node is out of memory"
        finally:
            self._promised_bytes -= size_bytes
        file.state_bytes = state_bytes
        return ""

    def _next_job(self, actor_id: bytes, file: _File) -> _Job:
        copy = file.copy
        commits, file.pending = file.pending, []
        if copy is None:
            return _Job(partial(self._unlink, actor_id))
        if file.tag == copy.tag and file.length <= GROWTH_MAX * copy.size_bytes + SLACK_BYTES:
            append = partial(self._append, actor_id, file, commits)
            size_bytes = sum(size_of(parts) for parts, _ in commits)
            if file.length % SMALL_BYTES + size_bytes < SMALL_BYTES:  # Most small commits do not measure the disk.
                return _Job(append)
            if size_bytes < copy.size_bytes or self._may_keep_old_snapshot(file, size_bytes):
                return _Job(append, size_bytes)
        file.tag = copy.tag
        header = file_format.header(actor_id, copy.copy_id, copy.tag)
        replace = partial(self._replace, actor_id, file, [header, (copy.parts.copy(), copy.number)])
        return _Job(replace, copy.size_bytes, replaces=True)

    # --- disk space --------------------------------------------------------------------------------------------------

    def refusal(self, actor_id: bytes, size_bytes: int) -> str:
        """Why a new writer's state cannot be written; empty if it can, or if running writes leave that open."""
        if self._promised_bytes:
            return ""
        return self._shortage(self._open.get(actor_id) or _File(), size_bytes, True, size_bytes)

    def _free_bytes(self) -> int | None:
        """Returns the free disk space, or None if the file system does not report it. A write then finds out."""
        path = str(self._folder.parent)
        try:
            free = system.free_disk_bytes(path)
            return free - self._promised_bytes if free or system.disk_bytes(path) else None
        except OSError:
            return None

    def _may_keep_old_snapshot(self, file: _File, size_bytes: int) -> bool:
        stale = file.state_bytes + sum(each.length - each.state_bytes for each in self._open.values())
        if (free := self._free_bytes()) is None:
            return True
        return stale <= free // STALE_SHARE and not self._shortage(file, size_bytes, False, size_bytes)

    def _shortage(self, file: _File, size_bytes: int, replaces: bool, state_bytes: int) -> str:
        """Why a write does not fit on the disk; empty if it does."""
        if (free := self._free_bytes()) is None:
            return ""
        files = self._open.values()
        reserve = journal_reserve_bytes(free + sum(each.length for each in files))
        growth = size_bytes - max(file.length, file.state_bytes) if replaces else size_bytes
        rewrite_bytes = max([state_bytes, *(each.state_bytes for each in files)]) if growth > 0 else size_bytes
        if replaces and growth <= SMALL_BYTES:  # A state that has fitted goes on while the journal grows.
            reserve //= 2
        needed = max(0, growth) + rewrite_bytes + reserve
        if needed <= free:
            return ""
        return (
            f"{self._folder} has {free >> 20:,} MiB free, and this state needs {(needed >> 20) + 1:,} MiB, with the "
            "space for rewrites and the journal: enlarge the volume"
        )

    # --- in a thread -------------------------------------------------------------------------------------------------

    def _append(self, actor_id: bytes, file: _File, commits: list[Commit]) -> None:
        fd = self._files.open(self._path(actor_id), os.O_WRONLY)
        try:
            file.length = self._write_records(fd, commits, file.length)
            if self._fsync:
                self._files.fdatasync(fd)
            file.slot ^= 1
            mark, offset = file_format.mark(file.length, file.slot)
            write_all(self._files, fd, [mark], offset)
        finally:
            self._files.close(fd)

    def _replace(self, actor_id: bytes, file: _File, commits: list[Commit]) -> None:
        files = self._files
        new = self._path(actor_id, NEW_SUFFIX)
        files.make_directory(self._folder, False)
        try:
            fd = files.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            try:
                length = self._write_records(fd, commits, file_format.RECORDS_AT)
                write_all(files, fd, [file_format.preamble(length)], 0)
                if self._fsync:
                    files.fdatasync(fd)
            finally:
                files.close(fd)
            files.rename(new, self._path(actor_id))
            file.length = length
        except OSError:
            files.unlink(new)
            raise
        if self._fsync:
            files.sync_directory(self._folder)
            if not self._has_folder:
                files.sync_directory(self._folder.parent)
                self._has_folder = True

    def _write_records(self, fd: int, commits: Iterable[Commit], offset: int) -> int:
        """Writes the records of these commits, and returns the file's new length."""
        batch = bytearray()
        for record in file_format.records(commits, offset):
            batch += record
            if len(batch) >= IO_BYTES:
                offset = write_all(self._files, fd, [bytes(batch)], offset)
                batch = bytearray()
        return write_all(self._files, fd, [bytes(batch)], offset)

    def _unlink(self, actor_id: bytes) -> None:
        self._files.unlink(self._path(actor_id))
