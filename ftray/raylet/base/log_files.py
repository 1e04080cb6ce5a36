"""Writes a node's log files, and limits their size and number.

Role: shell. `session/log_folder.py` reads them.

Rule: the writer counts what it has written, so retention never scans the folder and costs an idle node nothing.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections import OrderedDict
from collections.abc import Sequence

from ftray.base import system

APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC


def rotate(path: str, files_max: int) -> None:
    """Renames the file to `.1`, that one to `.2`, and so on; the oldest is deleted. Raises OSError."""
    for number in range(files_max - 1, 0, -1):
        with contextlib.suppress(FileNotFoundError):
            system.replace(f"{path}.{number - 1}" if number > 1 else path, f"{path}.{number}")
    if files_max <= 1:
        with contextlib.suppress(FileNotFoundError):
            system.unlink(path)


class RotatedFile:
    """An append-only file that is rotated when too large. Opened on the first write."""

    __slots__ = ("_bytes_max", "_fd", "_files_max", "path", "sizes")

    def __init__(self, path: str, bytes_max: int, files_max: int) -> None:
        self.path = path
        self._bytes_max = bytes_max
        self._files_max = files_max
        self._fd = -1
        self.sizes: list[int] = []
        """The bytes in each of its files, newest first."""

    def write(self, data: bytes) -> None:
        """Appends; never raises."""
        with contextlib.suppress(OSError):
            if self._fd < 0:
                self._open()
            elif self.sizes[0] + len(data) > self._bytes_max:
                self.close()
                rotate(self.path, self._files_max)
                self.sizes = [0, *self.sizes][: max(self._files_max, 1)]
                self._open()
            self.sizes[0] += system.write(self._fd, data)

    def _open(self) -> None:
        self._fd = system.open_fd(self.path, APPEND, 0o600)
        self.sizes[:1] = [system.file_size(self._fd)]

    def close(self) -> None:
        if self._fd >= 0:
            system.close(self._fd)
            self._fd = -1

    def delete(self) -> None:
        """Deletes its files; never raises."""
        self.close()
        for number in range(len(self.sizes)):
            with contextlib.suppress(OSError):
                system.unlink(f"{self.path}.{number}" if number else self.path)
        self.sizes = []


class EndedLogs:
    """The files of ended workers, by pid, oldest first."""

    def __init__(self) -> None:
        self._by_pid: OrderedDict[int, Sequence[RotatedFile]] = OrderedDict()
        self._count = self._bytes = 0

    def add(self, pid: int, files: Sequence[RotatedFile], count_max: int, bytes_max: int) -> None:
        """Keeps a worker's closed files, and deletes those of the oldest workers beyond the limits."""
        if pid not in self._by_pid and any(file.sizes for file in files):
            self._by_pid[pid] = files
            self._tally(files, 1)
        while self._by_pid and (self._count > count_max or self._bytes > bytes_max):
            for file in self.take(next(iter(self._by_pid))):
                file.delete()

    def take(self, pid: int) -> Sequence[RotatedFile]:
        """Stops tracking a pid's files and returns them, if any. A new worker with that pid continues them."""
        files = self._by_pid.pop(pid, ())
        self._tally(files, -1)
        return files

    def _tally(self, files: Sequence[RotatedFile], sign: int) -> None:
        for file in files:
            self._count += sign * len(file.sizes)
            self._bytes += sign * sum(file.sizes)


class NodeLog(logging.Handler):
    """Makes `raylet.log` this process's stdout and stderr, writes log records to it, and rotates it."""

    def __init__(self, path: str, bytes_max: int, files_max: int) -> None:
        super().__init__()
        self._path = path
        self._bytes_max = bytes_max
        self._files_max = files_max
        self._redirect()

    def _redirect(self) -> None:
        fd = system.open_fd(self._path, APPEND, 0o600)
        system.dup2(fd, 1)
        system.dup2(fd, 2)
        system.close(fd)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            data = f"{self.format(record)}\n".encode("utf-8", "backslashreplace")
            if (size := system.file_size(2)) and size + len(data) > self._bytes_max:
                with contextlib.suppress(OSError):  # Without a free descriptor, the old file keeps growing.
                    system.close(system.open_fd(self._path, APPEND, 0o600))
                    rotate(self._path, self._files_max)
                    self._redirect()
            system.write(2, data)
        except Exception:
            self.handleError(record)
