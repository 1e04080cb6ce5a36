"""Finds the paths of the files that a task uses through the descriptor of a folder.

Role: shell. The audit event of `os.open` lacks its `dir_fd`, so that function is wrapped, and the audit hook reads the
argument from the wrapper's frame. For a caller that holds the original function, the folder is guessed.

Rejected: always guessing (files of the same name in other folders would cause reruns); replacing the function in
`posix` too (the original could no longer be pickled).
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import update_wrapper
from itertools import islice
from types import FrameType
from typing import Any

from ftray.features.checkpoints.footprints.records import FILES_MAX

GUESSES_MAX = 8


class _WrappedOpen:
    """Stands in for `os.open`. Like that function, it is pickled by name, and does not become a method in a class."""

    def __init__(self) -> None:
        self._open = os.open
        update_wrapper(self, os.open)
        self.__module__ = "os"

    def __call__(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        return self._open(path, flags, mode, dir_fd=dir_fd)

    def __reduce__(self) -> str:
        return "open"


WRAPPED_OPEN_CODE = _WrappedOpen.__call__.__code__


def wrap_open() -> None:
    """Call it once in a process."""
    os.open = _WrappedOpen()
    os.supports_dir_fd.add(os.open)


def may_pass_opener(frame: FrameType) -> bool:
    """Whether the code passes `opener=` to some call. The event of `open` has the name that the opener will get."""
    return any(type(each) is tuple and "opener" in each for each in frame.f_code.co_consts)


class OpenFolders:
    """Remembers how a task has spelled the folders that it has opened. The kernel knows only their real paths, which
    follow neither a changed link nor a job that has moved. The methods raise OSError."""

    def __init__(self) -> None:
        self._spellings: dict[tuple[int, int], bytes] = {}

    def add(self, folder: bytes) -> None:
        identity = identity_of(folder)
        self._spellings.pop(identity, None)  # The newest folder comes last.
        if len(self._spellings) < FILES_MAX:
            self._spellings[identity] = folder

    def guesses(self, name: bytes) -> list[bytes]:
        """The paths that a name has in the folders that were opened last."""
        newest = list(islice(reversed(self._spellings.values()), GUESSES_MAX))
        return [] if name.startswith(b"/") else [os.path.join(folder, name) for folder in newest]

    def clear(self) -> None:
        self._spellings.clear()

    def path_of(self, name: Any, dir_fd: int | None) -> bytes:
        """The path of a name that may be relative to a descriptor. Audit events give -1 for no descriptor."""
        if dir_fd is None or dir_fd < 0:
            return os.fsencode(name)
        return os.path.join(self.folder_of(dir_fd), os.fsencode(name))

    def folder_of(self, descriptor: int) -> bytes:
        identity = identity_of(descriptor)
        with suppress(KeyError, OSError):  # The folder may have been renamed, or the working directory changed.
            if identity_of(spelled := self._spellings[identity]) == identity:
                return spelled
        return os.readlink(b"/proc/self/fd/%d" % descriptor)


def identity_of(file: bytes | int) -> tuple[int, int]:
    found = os.stat(file)
    return found.st_dev, found.st_ino
