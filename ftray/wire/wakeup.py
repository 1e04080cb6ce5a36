"""A wakeup descriptor that any thread can signal to wake a polling thread.

Role: shell. Uses an eventfd: one descriptor, and repeated signals coalesce. Where there is none (some sandboxes refuse
the call), it uses a pipe, which costs two descriptors.
"""

from __future__ import annotations

import os
from typing import Final

from ftray import system

PIPE_BYTES: Final = 65_536
"""The capacity of a pipe."""


class Bell:
    """`fileno` is readable from the first `ring` until `heard` clears it. Raises OSError without free descriptors."""

    __slots__ = ("_fd", "_rope")

    def __init__(self) -> None:
        self._rope = -1
        """The write end, if a pipe is used."""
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
            pass  # a wakeup is already pending

    def heard(self) -> bool:
        """Clears the wakeup. Returns whether one was pending."""
        try:
            if self._rope < 0:
                system.eventfd_read(self._fd)
            else:
                system.read(self._fd, PIPE_BYTES)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        """Call only when no thread can ring any more."""
        system.close(self._fd)
        if self._rope >= 0:
            system.close(self._rope)
