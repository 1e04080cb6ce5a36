"""A bell that any thread may ring, and that whoever polls descriptors hears.

Role: shell. An eventfd: one descriptor, and however often it was rung, it is heard once. Where the system has none
(some sandboxes refuse the call) a pipe does the same for two descriptors.
"""

from __future__ import annotations

import os
from typing import Final

from ftray import system

PIPE_BYTES: Final = 65_536
"""What a pipe holds."""


class Bell:
    """`fileno` is readable from the first `ring` until it was `heard`. Raises OSError without free descriptors."""

    __slots__ = ("_fd", "_rope")

    def __init__(self) -> None:
        self._rope = -1
        """Of a pipe, the end to write to."""
        try:
            self._fd = system.eventfd()
        except (AttributeError, OSError):
            self._fd, self._rope = system.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def fileno(self) -> int:
        return self._fd

    def ring(self) -> None:
        if self._rope < 0:
            system.eventfd_write(self._fd, 1)
            return
        try:
            system.write(self._rope, b"\0")
        except BlockingIOError:
            pass  # it has been rung often enough

    def heard(self) -> bool:
        """Silences it; whether it had been rung."""
        try:
            if self._rope < 0:
                system.eventfd_read(self._fd)
            else:
                system.read(self._fd, PIPE_BYTES)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        """Only when nobody rings it any more."""
        system.close(self._fd)
        if self._rope >= 0:
            system.close(self._rope)
