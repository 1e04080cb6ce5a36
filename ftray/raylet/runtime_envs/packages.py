"""The storage format of runtime environment packages in the key-value table, and their unpacking.

Role: shell, stateless; used by the driver, which packs, and the raylet, which unpacks. A package is a zip file or
wheel, named by its hash so that readers can verify it. Its chunks are stored under the hash and a number. The manifest
is stored under the hash alone, and is written last.

Rules: no member name can write outside the target folder. The folder is renamed into place when complete.

Rejected: one entry per package (100 MB would stall the GCS); `ZipFile.extractall` (it renames bad names instead of
refusing them, and turns symbolic links into text files).
"""

from __future__ import annotations

import io
import os
import stat
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from ftray.base.ids import content_hash

if TYPE_CHECKING:
    import zipfile

CHUNK_BYTES = 4 << 20
DEPTH_MAX = 256
"""The deepest folder nesting, since removal recurses once per level."""


class PackageError(ValueError):
    """A package is unusable. The text is a clause that gives the reason."""


class Manifest(msgspec.Struct, array_like=True, frozen=True):
    """The entry under a package's hash."""

    size_bytes: int
    chunk_bytes: int

    @property
    def chunks(self) -> int:
        return -(-self.size_bytes // self.chunk_bytes)


def package_uri(data: bytes, suffix: str) -> str:
    """The name of a package; `suffix` is zip or whl."""
    return f"gcs://ftray_pkg_{content_hash(data).hex()}.{suffix}"


def chunk_key(digest: bytes, number: int) -> bytes:
    return digest + number.to_bytes(4, "big")


def check_members(archive: zipfile.ZipFile, bytes_max: int) -> None:
    """Raises PackageError for an archive that can't be unpacked safely, or is larger than `bytes_max` unpacked."""
    total = 0
    for info in archive.infolist():
        name = info.filename
        parts = name.split("/")
        if name.startswith("/") or ".." in parts or "\0" in name:
            raise PackageError(f"its member {name!r} would lie outside its folder")
        if len(parts) > DEPTH_MAX + 2:  # the file name, and the top folder of a `py_modules` package
            raise PackageError(f"its member {name[:40]}... is nested more deeply than {DEPTH_MAX} folders")
        if info.flag_bits & 1:
            raise PackageError(f"its member {name!r} is encrypted")
        kind = stat.S_IFMT(info.external_attr >> 16)
        if kind == stat.S_IFLNK:
            raise PackageError(f"its member {name!r} is a symbolic link: pack the file that it points to")
        if kind not in (0, stat.S_IFREG, stat.S_IFDIR):
            raise PackageError(f"its member {name!r} is not a regular file")
        total += info.file_size
    if total > bytes_max:
        raise PackageError(
            f"it has {total:,} bytes when unpacked, over the limit of {bytes_max:,} (the setting package_bytes_max)"
        )


def unpack(data: bytes, digest: bytes, folder: str, bytes_max: int, stopped: Callable[[], bool]) -> None:
    """Unpacks a package into `folder` atomically.

    `stopped` is polled between files. Raises PackageError or OSError, and then leaves nothing behind.
    """
    import shutil  # lazily: all nodes import this module, but few unpack a package
    import zipfile

    if content_hash(data) != digest:
        raise PackageError("it is damaged: its content does not match its name")
    part = f"{folder}.part"
    shutil.rmtree(part, ignore_errors=True)
    try:
        os.makedirs(part, mode=0o700)
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            check_members(archive, bytes_max)
            for info in archive.infolist():
                if stopped():
                    raise PackageError("the node is stopping")
                _extract(archive, info, part)
        os.rename(part, folder)
    except (zipfile.BadZipFile, NotImplementedError, RuntimeError, EOFError) as error:
        raise PackageError(f"it is not a usable zip file: {error}") from None
    finally:
        shutil.rmtree(part, ignore_errors=True)


def _extract(archive: zipfile.ZipFile, info: zipfile.ZipInfo, folder: str) -> None:
    import shutil

    target = os.path.join(folder, *[part for part in info.filename.split("/") if part not in ("", ".")])
    if info.is_dir():
        os.makedirs(target, mode=0o755, exist_ok=True)
        return
    os.makedirs(os.path.dirname(target), mode=0o755, exist_ok=True)
    mode = 0o755 if (info.external_attr >> 16) & 0o111 else 0o644
    fd = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    with archive.open(info) as source, open(fd, "wb") as sink:
        shutil.copyfileobj(source, sink, 1 << 20)
