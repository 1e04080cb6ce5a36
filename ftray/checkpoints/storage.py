"""The files of a checkpoint directory: in a folder, or at a URL through fsspec.

Role: shell. All methods raise OSError. What `write` and `append` have written is durable when they return.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any, NamedTuple, Protocol

from ftray import system
from ftray.checkpoints.formats import temporary_name
from ftray.exceptions import CheckpointError
from ftray.requirements import hide_credentials

Chunks = Sequence[bytes | bytearray | memoryview]
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+._-]*(://|::)")


class Stat(NamedTuple):
    size: int
    stamp: int
    """The modification time in nanoseconds; 0 if unknown."""


class Storage(Protocol):
    location: str
    appends: bool
    """Whether `append` works, and small reads are cheap."""

    def create(self) -> None: ...

    def names(self) -> list[str]: ...

    def stat(self, name: str) -> Stat: ...

    def read(self, name: str, offset: int, count: int) -> bytes:
        """Fewer bytes only at the file's end."""

    def write(self, name: str, chunks: Chunks) -> None:
        """Creates or replaces a file."""

    def append(self, name: str, offset: int, data: bytes) -> None: ...

    def delete(self, name: str) -> None: ...


def open_storage(location: str) -> Storage:
    """Raises CheckpointError for a URL that cannot be used."""
    if location.startswith("file:///"):
        location = location.removeprefix("file://")
    if _URL.match(location):
        return Url(location)
    location = os.path.expanduser(location)
    return Folder(location if os.path.isabs(location) else os.path.join(system.getcwd(), location))


def shown(storage: Storage) -> str:
    """The location for messages."""
    return hide_credentials(storage.location)


@contextmanager
def _opened(path: str, flags: int) -> Iterator[int]:
    fd = system.open_fd(path, flags | os.O_CLOEXEC, 0o666)
    try:
        yield fd
    finally:
        system.close(fd)


def _write_synced(fd: int, offset: int, chunks: Chunks) -> None:
    for chunk in chunks:
        view = memoryview(chunk)
        while view:
            written = system.pwrite(fd, view, offset)
            view, offset = view[written:], offset + written
    system.fsync(fd)


class Folder:
    appends = True

    def __init__(self, path: str) -> None:
        self.location = path

    def _path(self, name: str) -> str:
        return f"{self.location}/{name}"

    def create(self) -> None:
        missing, path = [], self.location.rstrip("/")
        while path and path != "/" and not system.exists(path):
            path = os.path.dirname(path)
            missing.append(path)
        system.makedirs(self.location, exist_ok=True)
        for parent in missing:
            with suppress(PermissionError):  # a parent may be writable without being readable
                system.sync_directory(parent)

    def names(self) -> list[str]:
        return system.listdir(self.location)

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
        try:
            with _opened(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as fd:
                _write_synced(fd, 0, chunks)
            system.replace(temporary, self._path(name))
        except BaseException:
            with suppress(OSError):
                system.unlink(temporary)
            raise
        system.sync_directory(self.location)

    def append(self, name: str, offset: int, data: bytes) -> None:
        with _opened(self._path(name), os.O_WRONLY) as fd:
            _write_synced(fd, offset, (data,))

    def delete(self, name: str) -> None:
        system.unlink(self._path(name))


@contextmanager
def _as_os_error() -> Iterator[None]:
    """Back ends raise their clients' own exceptions."""
    try:
        yield
    except (OSError, MemoryError):
        raise
    except Exception as error:
        raise OSError(hide_credentials(f"{type(error).__name__}: {error}")) from error


class Url:
    """Durable as far as closing a file is for its back end. A torn file is found by its checksums."""

    appends = False

    def __init__(self, url: str) -> None:
        self.location = url
        try:
            from fsspec.core import url_to_fs
        except ImportError:
            raise CheckpointError(
                f"the checkpoint directory {shown(self)} is a URL, which needs fsspec: run `pip install fsspec`, and "
                "install the package for its protocol (such as s3fs or gcsfs), or give a folder"
            ) from None
        self._fs: Any
        try:
            self._fs, root = url_to_fs(url)
        except Exception as error:
            raise CheckpointError(
                f"fsspec cannot open the checkpoint directory {shown(self)}: {hide_credentials(str(error))}. Check the "
                "URL, and that the package for its protocol is installed"
            ) from None
        self._root: str = root.rstrip("/")

    def create(self) -> None:
        with _as_os_error():
            self._fs.makedirs(self._root, exist_ok=True)

    def names(self) -> list[str]:
        with _as_os_error():
            self._fs.invalidate_cache()
            return [path.rpartition("/")[2] for path in self._fs.ls(self._root, detail=False)]

    def stat(self, name: str) -> Stat:
        with _as_os_error():
            try:
                info = self._fs.info(f"{self._root}/{name}")
            except FileNotFoundError:  # the cached listing may be older than the file
                self._fs.invalidate_cache()
                info = self._fs.info(f"{self._root}/{name}")
        modified = info.get("mtime") or info.get("LastModified") or info.get("last_modified")
        modified_s = modified.timestamp() if isinstance(modified, datetime) else modified
        return Stat(info.get("size") or 0, int(modified_s * 1e9) if isinstance(modified_s, int | float) else 0)

    def read(self, name: str, offset: int, count: int) -> bytes:
        with _as_os_error():
            return bytes(self._fs.cat_file(f"{self._root}/{name}", start=offset, end=offset + count)) if count else b""

    def write(self, name: str, chunks: Chunks) -> None:
        with _as_os_error(), self._fs.open(f"{self._root}/{name}", "wb") as file:
            for chunk in chunks:
                file.write(chunk)

    def append(self, name: str, offset: int, data: bytes) -> None:
        raise OSError("files at a URL cannot be appended to")

    def delete(self, name: str) -> None:
        with _as_os_error():
            self._fs.rm(f"{self._root}/{name}")
