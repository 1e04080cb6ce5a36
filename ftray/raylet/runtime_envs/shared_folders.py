"""Collects evidence of a folder on the driver's machine, and checks on a node whether it has that folder too.

Role: shell. It only reads, which may block on a network file system.

Rule: files and folders are opened, never just looked up. On NFS, `stat` may answer from a cache that is a minute old,
whereas `open` asks the server, and so also renews that cache for the workers.

Rejected: writing a marker into the folder (it may be read-only, and is the user's); looking at a few files only (an
image of the folder may lack any edit).
"""

from __future__ import annotations

import os
import re
import sysconfig

import msgspec

from ftray.base.ids import content_hash
from ftray.base.portability.platforms import O_NONBLOCK
from ftray.raylet.runtime_envs.stored_projects import Witness


class Listing(msgspec.Struct, array_like=True):
    """A folder of sources as the driver has seen it."""

    files: dict[bytes, tuple[int, int]]
    """The size and the modification time of each file, by its path in the folder."""
    inode: int
    boot_id: str


def listing_of(folder: str, files: dict[bytes, tuple[int, int]]) -> bytes:
    return msgspec.msgpack.encode(Listing(files, os.stat(folder).st_ino, _boot_id()))


def has_folder(folder: str, encoded: bytes) -> bool:
    """Whether this machine has exactly the listed files, or the very same folder with later changes."""
    listing = msgspec.msgpack.decode(encoded, type=Listing)
    if (top := _status(folder)) is None:
        return False
    # A clone of the driver's disk has the same inode numbers too, but is a block device of another machine.
    is_own_disk = os.path.exists(f"/sys/dev/block/{os.major(top.st_dev)}:{os.minor(top.st_dev)}")
    is_same = top.st_ino == listing.inode and (listing.boot_id == _boot_id() or not is_own_disk)
    paths = {os.path.join(folder, os.fsdecode(name)): stamp for name, stamp in listing.files.items()}
    for parent in sorted(set(map(os.path.dirname, paths))):
        _status(parent)  # NFS also remembers which names a folder lacks.
    changed = [path for path, stamp in paths.items() if _stamp(path) != stamp]
    is_edited = is_same and len(changed) < len(paths) and all(_changed_ns(path) >= paths[path][1] for path in changed)
    return not changed or is_edited


def _changed_ns(path: str) -> int:
    """The time at which a file was last written, or else deleted, which changes its folder."""
    while (status := _status(path)) is None and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return status.st_mtime_ns if status else 0


def site_digest(site: str) -> str:
    """Identifies the packages in a virtual environment, and the interpreter and processor that can run them."""
    try:
        records = sorted(f"{name}/RECORD" for name in os.listdir(site) if name.endswith(".dist-info"))
    except OSError, ValueError:
        return ""
    stamps = [(name, _stamp(os.path.join(site, name))) for name in (*records, "../../../pyvenv.cfg")]
    return content_hash(ascii([sysconfig.get_config_var("EXT_SUFFIX"), stamps]).encode()).hex()


def is_witnessed(witness: Witness) -> bool:
    """For a record of 0.3.0. An upgrade may have replaced any file but the anchor."""
    return (status := _status(witness.anchor)) is not None and status.st_mtime_ns == witness.anchor_ns


def libc_version() -> tuple[int, ...]:
    import platform  # All nodes import this module, but few get a project.

    return tuple(map(int, re.findall(r"\d+", platform.libc_ver()[1])))


def _stamp(path: str) -> tuple[int, int] | None:
    status = _status(path)
    return status and (status.st_size, status.st_mtime_ns)


def _status(path: str) -> os.stat_result | None:
    try:
        fd = os.open(path, os.O_RDONLY | O_NONBLOCK)
        try:
            return os.fstat(fd)
        finally:
            os.close(fd)
    except OSError, ValueError:
        return None


def _boot_id() -> str:
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return file.read()
    except OSError:  # The driver need not run on Linux.
        return ""
