"""`pidfd_open` for tests, also in a Python that was built without it."""

from __future__ import annotations

import ctypes
import os

SYS_PIDFD_OPEN = 434
"""The same on x86-64 and Arm."""


def pidfd_open(pid: int) -> int:
    """As `os.pidfd_open`."""
    fd = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd
