"""A wakeup descriptor that any thread can signal to wake a polling thread.

Role: shell. Uses an eventfd: one descriptor, and repeated signals coalesce. Where there is none (some sandboxes refuse
the call), it uses a pipe, which costs two descriptors. Other systems than Linux use a pair of sockets.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from ftray.base import system
from ftray.base.portability.platforms import IS_LINUX

PIPE_BYTES: Final = 65_536
"""The capacity of a pipe."""


class _LinuxWakeup:
    """`fileno` is readable from the first `set` until `clear` clears it. Raises OSError without free descriptors."""

    __slots__ = ("_fd", "_write_fd")

    def __init__(self) -> None:
        self._write_fd = -1
        """The write end, if a pipe is used."""
        try:
            self._fd = system.eventfd()
        except AttributeError, OSError:
            self._fd, self._write_fd = system.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def fileno(self) -> int:
        return self._fd

    def set(self) -> None:
        if self._write_fd < 0:
            system.eventfd_write(self._fd, 1)
            return
        try:
            system.write(self._write_fd, b"\0")
        except BlockingIOError:
            pass  # a wakeup is already pending

    def clear(self) -> bool:
        """Clears the wakeup. Returns whether one was pending."""
        try:
            if self._write_fd < 0:
                system.eventfd_read(self._fd)
            else:
                system.read(self._fd, PIPE_BYTES)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        """Call only when no thread can ring any more."""
        system.close(self._fd)
        if self._write_fd >= 0:
            system.close(self._write_fd)


if TYPE_CHECKING or IS_LINUX:
    Wakeup = _LinuxWakeup
else:
    from ftray.base.portability.pollers import SocketWakeup

    Wakeup = SocketWakeup
