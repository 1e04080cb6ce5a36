"""Keeps copies of detached durable actors' state in a head's directory, one file each.

Role: shell. Each file has a task while it has work, and all I/O runs in threads. Commits that arrive during one sync
share the next.

Rules: a file is only appended to, or replaced as a whole by a rename. It is replaced for each new writer, after any
error, and when it has grown to several times its state. So nothing is ever appended after a torn or failed write.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import msgspec

from ftray.gcs.files import Files
from ftray.holding import file_format
from ftray.holding.copies import Copy, Tag
from ftray.holding.file_format import Commit
from ftray.holding.parts import STARTS_SNAPSHOT, Part
from ftray.raylet.base.services import Services

log = logging.getLogger("ftray.raylet")

FOLDER, SUFFIX, NEW_SUFFIX = "actors", ".state", ".new"
IO_BYTES = 1 << 20
SLACK_BYTES, GROWTH_MAX = 1 << 20, 3
"""A file is compacted when it exceeds this many times its state, plus the slack."""


class _File(msgspec.Struct, eq=False):
    copy: Copy | None = None
    """None: the file is to be removed."""
    pending: list[Commit] = []
    tag: Tag | None = None
    """That of the file's header; None if the file must be replaced."""
    length: int = 0
    slot: int = 0
    busy: bool = False


class StateFiles:
    """`on_synced(copy, tag, number)` and `on_failed(copy, tag, reason)` report writes, under the reactor's lock."""

    def __init__(
        self, services: Services, files: Files, gcs_dir: str, fsync: bool,
        on_synced: Callable[[Copy, Tag, int], None], on_failed: Callable[[Copy, Tag, str], None],
    ) -> None:  # fmt: skip
        self._on_synced, self._on_failed = on_synced, on_failed
        self._services, self._files, self._fsync = services, files, fsync
        self._folder = Path(gcs_dir, FOLDER)
        self._open: dict[bytes, _File] = {}
        self._has_folder = False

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

    async def load(self, actor_id: bytes, copy_id: bytes) -> Copy:
        """As `read`, and takes charge of the file."""
        self._open[actor_id] = _File()
        with contextlib.suppress(OSError):
            await self._services.in_thread_when_possible(self._files.unlink, self._path(actor_id, NEW_SUFFIX))
        return await self.read(actor_id, copy_id)

    async def read(self, actor_id: bytes, copy_id: bytes) -> Copy:
        """A copy that cannot be read is empty, has a `problem`, and takes the given id."""
        try:
            return await self._services.in_thread_when_possible(self._read, actor_id)
        except (OSError, ValueError, MemoryError) as error:
            copy, damaged = Copy(actor_id, copy_id), isinstance(error, file_format.DamagedFileError)
            copy.problem = f"the file {self._path(actor_id)} {'is damaged' if damaged else 'is unreadable'}: {error}"
            copy.may_recover = not damaged and not isinstance(error, FileNotFoundError)
            log.warning("%s", copy.problem)
            return copy

    def _read(self, actor_id: bytes) -> Copy:
        files = self._files
        fd = files.open(self._path(actor_id), os.O_RDONLY)
        buffer, start, offset = b"", 0, 0

        def read(count: int) -> bytes:
            nonlocal buffer, start, offset
            while len(buffer) - start < count and (more := files.pread(fd, IO_BYTES, offset)):
                buffer, start, offset = buffer[start:] + more, 0, offset + len(more)
            start += count
            return buffer[start - count : start]

        try:
            return file_format.parse(actor_id, read)
        finally:
            files.close(fd)

    # --- under the reactor's lock ------------------------------------------------------------------------------------

    def write(self, copy: Copy, parts: list[Part]) -> None:
        """The copy has just taken this commit."""
        file = self._open.get(copy.actor_id)
        if file is None:
            file = self._open[copy.actor_id] = _File()
        if file.copy is not copy:
            file.copy, file.tag = copy, None
        if parts:
            if parts[0][0] & STARTS_SNAPSHOT:
                file.pending.clear()
            file.pending.append((parts, copy.number))
            self._start(copy.actor_id, file)
        elif not file.busy:
            self._on_synced(copy, copy.tag, copy.number)

    def remove(self, actor_id: bytes) -> None:
        if (file := self._open.get(actor_id)) is not None:
            file.copy, file.pending = None, []
            self._start(actor_id, file)

    def _start(self, actor_id: bytes, file: _File) -> None:
        if not file.busy:
            file.busy = True
            self._services.start(self._run, actor_id, file)

    async def _run(self, actor_id: bytes, file: _File) -> None:
        while file.busy:
            with self._services.locked():
                copy, job = file.copy, self._next_job(actor_id, file)
                tag, number = (copy.tag, copy.number) if copy is not None else ((b"", 0), 0)
            failure = ""
            try:
                await self._services.in_thread_when_possible(job)
            except OSError as error:
                failure = f"cannot write to {self._folder}: {error.strerror or error}"
            except MemoryError:
                failure = "the node is out of memory"
            with self._services.locked():
                file.busy = bool(file.pending) or (file.copy is None and copy is not None)
                if not file.busy and file.copy is None:
                    del self._open[actor_id]
                if copy is not None and failure:
                    file.tag = None
                    self._on_failed(copy, tag, failure)
                elif copy is not None:
                    self._on_synced(copy, tag, number if file.busy else copy.number)

    def _next_job(self, actor_id: bytes, file: _File) -> Callable[[], None]:
        copy, commits, file.pending = file.copy, file.pending, []
        if copy is None:
            return partial(self._unlink, actor_id)
        if file.tag == copy.tag and file.length <= GROWTH_MAX * copy.size_bytes + SLACK_BYTES:
            return partial(self._append, actor_id, file, commits)
        file.tag = copy.tag
        header = file_format.header(actor_id, copy.copy_id, copy.tag)
        return partial(self._replace, actor_id, file, [header, (copy.parts.copy(), copy.number)])

    # --- in a thread -------------------------------------------------------------------------------------------------

    def _append(self, actor_id: bytes, file: _File, commits: list[Commit]) -> None:
        fd = self._files.open(self._path(actor_id), os.O_WRONLY)
        try:
            file.length = self._write_records(fd, commits, file.length)
            if self._fsync:
                self._files.fdatasync(fd)
            file.slot ^= 1
            self._write(fd, *file_format.mark(file.length, file.slot))
        finally:
            self._files.close(fd)

    def _replace(self, actor_id: bytes, file: _File, commits: list[Commit]) -> None:
        files, new = self._files, self._path(actor_id, NEW_SUFFIX)
        files.make_directory(self._folder, False)
        try:
            fd = files.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            try:
                file.length = self._write_records(fd, commits, file_format.RECORDS_AT)
                self._write(fd, file_format.preamble(file.length), 0)
                if self._fsync:
                    files.fdatasync(fd)
            finally:
                files.close(fd)
            files.rename(new, self._path(actor_id))
        except OSError:
            files.unlink(new)
            raise
        if self._fsync:
            files.sync_directory(self._folder)
            if not self._has_folder:
                files.sync_directory(self._folder.parent)
                self._has_folder = True

    def _write_records(self, fd: int, commits: Iterable[Commit], offset: int) -> int:
        """Returns the new length."""
        batch = bytearray()
        for record in file_format.records(commits, offset):
            batch += record
            if len(batch) >= IO_BYTES:
                offset, batch = self._write(fd, bytes(batch), offset), bytearray()
        return self._write(fd, bytes(batch), offset)

    def _write(self, fd: int, data: bytes, offset: int) -> int:
        view = memoryview(data)
        while view:
            if not (written := self._files.pwrite(fd, view, offset)):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            view, offset = view[written:], offset + written
        return offset

    def _unlink(self, actor_id: bytes) -> None:
        self._files.unlink(self._path(actor_id))
