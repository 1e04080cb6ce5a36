"""The files of a checkpoint directory: in a folder, or at a URL through fsspec.

Role: shell. All methods raise OSError, and may block for as long as the server does (see `deadlines.py`). What `write`
and `append` have written is durable when they return. A `write` that fails leaves an earlier file of that name intact.
A missing file or bucket is a FileNotFoundError, and a refusal is a PermissionError. `tests/support/storage_contract.py`
holds each back end to these rules.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from ftray.base import system
from ftray.base.atomic_files import replacing
from ftray.base.private_files import make_private_folder
from ftray.base.requirements import hide_credentials
from ftray.features.checkpoints.formats import temporary_name

Chunks = Sequence[bytes | bytearray | memoryview]


class Stat(NamedTuple):
    size: int
    stamp: int
    """The modification time in nanoseconds; 0 if unknown."""


class Storage(Protocol):
    location: str
    appends: bool
    """Whether `append` works, and small reads are cheap."""
    concurrency: int
    """How many requests are worth making at once."""
    rewrite_interval_s: float
    """The least time between two changes of one file. The server delays or refuses an earlier one."""

    def create(self) -> None:
        """Creates the directory if it needs that. Never creates a bucket."""

    def listing(self) -> dict[str, Stat | None]:
        """The names, each with its `stat` if that needs no further request."""

    def stat(self, name: str) -> Stat: ...

    def read(self, name: str, offset: int, count: int) -> bytes:
        """Fewer bytes only at the file's end."""

    def write(self, name: str, chunks: Chunks) -> None:
        """Creates or replaces a file. Its content may differ from before only if `formats.is_mutable`."""

    def append(self, name: str, offset: int, data: bytes) -> None: ...

    def delete(self, name: str) -> None: ...

    def discard(self, names: Sequence[str]) -> None:
        """Deletes files with few requests. The refusal of one may go unnoticed. After an error, try `delete`."""


def shown(storage: Storage) -> str:
    """The location for messages."""
    return hide_credentials(storage.location)


def _write_at(fd: int, offset: int, chunks: Chunks) -> None:
    for chunk in chunks:
        view = memoryview(chunk)
        while view:
            written = system.pwrite(fd, view, offset)
            view = view[written:]
            offset = offset + written


class Folder:
    appends = True
    concurrency = 1
    rewrite_interval_s = 0.0

    def __init__(self, path: str) -> None:
        self.location = path

    def _path(self, name: str) -> str:
        return f"{self.location}/{name}"

    def create(self) -> None:
        missing = []
        path = self.location.rstrip("/")
        while path and path != "/" and not system.exists(path):
            path = os.path.dirname(path)
            missing.append(path)
        make_private_folder(self.location)
        for parent in missing:
            with suppress(PermissionError):  # a parent may be writable without being readable
                system.sync_directory(parent)

    def listing(self) -> dict[str, Stat | None]:
        return dict.fromkeys(system.listdir(self.location))

    def stat(self, name: str) -> Stat:
        return Stat(*system.file_stamp(self._path(name)))

    def read(self, name: str, offset: int, count: int) -> bytes:
        fd = system.open_fd(self._path(name), os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            data = system.pread(fd, count, offset)
            while len(data) < count and (more := system.pread(fd, count - len(data), offset + len(data))):
                data += more
            return data
        finally:
            system.close(fd)

    def write(self, name: str, chunks: Chunks) -> None:
        temporary = self._path(temporary_name(name, system.urandom(8)))
        with replacing(self._path(name), durable=True, temporary=temporary) as fd:
            _write_at(fd, 0, chunks)

    def append(self, name: str, offset: int, data: bytes) -> None:
        fd = system.open_fd(self._path(name), os.O_WRONLY | os.O_CLOEXEC)
        try:
            _write_at(fd, offset, (data,))
            system.fsync(fd)
        finally:
            system.close(fd)

    def delete(self, name: str) -> None:
        system.unlink(self._path(name))

    def discard(self, names: Sequence[str]) -> None:
        for name in names:
            with suppress(OSError):
                self.delete(name)
