"""Opens the folder or URL that a checkpoint directory's location names, and tells whether it outlives its node.

Role: shell; it resolves paths and reads the mount table.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from ftray.base import system
from ftray.features.checkpoints.storage import Folder, Storage

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+._-]*(://|::)")
LOCAL_FILE_SYSTEMS = frozenset(
    ("bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "rootfs", "tmpfs", "vfat", "xfs", "zfs")
)
"""Any other type may be a network file system, and gets no warning."""


def is_url(location: str) -> bool:
    return _URL.match(location) is not None


def open_storage(location: str) -> Storage:
    """Raises CheckpointError for a URL that cannot be used."""
    if location.startswith("file:///"):
        location = location.removeprefix("file://")
    if is_url(location):
        from ftray.features.checkpoints.url_storage import Url

        return Url(location)
    location = os.path.expanduser(location)
    return Folder(location if os.path.isabs(location) else os.path.join(system.getcwd(), location))


def why_lost(location: str, temporary_folders: Sequence[str], may_restart: bool, has_other_machines: bool) -> str:
    """Why a later start would not find the directory, as a clause; empty if no reason is known. The answer decides
    only whether `init` warns in a submitted job."""
    if location.rpartition("::")[2].startswith("memory://"):
        return "it is in the driver's memory"
    path = os.path.expanduser(location.removeprefix("file://").removeprefix("local://"))
    if is_url(path):
        return ""
    resolved = Path(os.path.realpath(path))
    if any(resolved.is_relative_to(os.path.realpath(folder)) for folder in temporary_folders):
        return f"it is {resolved}, in a temporary folder of that node"
    if not may_restart:
        return ""
    if has_other_machines and (kind := file_system_of(resolved)) in LOCAL_FILE_SYSTEMS:
        return f"it is on a local file system ({kind}), and the job may restart on another machine"
    if not os.path.isabs(path):
        return "it is relative to the folder in which that node was started"
    return ""


def file_system_of(path: Path) -> str:
    """The type of the file system that has a resolved path; empty if it is unknown."""
    import psutil

    try:
        kinds = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    except OSError:
        return ""
    return next((kinds[folder] for folder in (path, *path.parents) if folder in kinds), "")
