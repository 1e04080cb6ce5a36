"""Gives the modes of the files and folders that ftray creates with user data, such as checkpoints and traces.

Role: shell. They are private to their owner, unless they lie in a folder that a team shares on purpose: one with the
setgid bit, or one that others may write and that is not sticky, as /tmp is. The umask applies in either case.

Rejected: a umask for ftray's processes (it would also apply to the files that the user's code writes).
"""

from __future__ import annotations

import os
import stat

from ftray.base import system

PRIVATE = 0o700
WITH_GROUP = 0o770
WITH_ALL = 0o777


def file_mode(path: str | os.PathLike[str]) -> int:
    return _mode_in(os.path.dirname(os.path.abspath(path))) & 0o666


def private_opener(path: str, flags: int) -> int:
    """The `opener` for `open`. A file that exists keeps its mode."""
    return os.open(path, flags, file_mode(path))


def make_private_folder(path: str | os.PathLike[str]) -> None:
    """A folder that exists keeps its mode. Missing parents get the usual one. Raises OSError."""
    system.makedirs(path, _mode_in(os.path.abspath(path)), exist_ok=True)


def _mode_in(folder: str) -> int:
    """The mode for a new entry of this folder, or of its nearest ancestor that exists."""
    try:
        status = os.stat(folder)
    except OSError:
        parent = os.path.dirname(folder)
        return PRIVATE if parent == folder else _mode_in(parent)
    mode = status.st_mode
    if mode & stat.S_ISGID:
        return WITH_GROUP
    if mode & stat.S_ISVTX or not mode & stat.S_IWGRP:
        return PRIVATE
    # Without the setgid bit a new file has its creator's group, so the folder's other writers may count as others.
    return WITH_ALL if mode & stat.S_IWOTH or status.st_gid != os.getegid() else WITH_GROUP
