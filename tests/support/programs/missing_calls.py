"""The `sitecustomize` of old releases. It adds the system calls that they need, to a Python that was built without."""

from __future__ import annotations

import ctypes
import fcntl
import os

PIDFD_OPEN = 434
_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


fcntl.F_ADD_SEALS = 1033
fcntl.F_SEAL_SEAL = 1
fcntl.F_SEAL_SHRINK = 2
fcntl.F_SEAL_GROW = 4
os.MFD_CLOEXEC = 1
os.MFD_ALLOW_SEALING = 2
os.memfd_create = lambda name, flags=os.MFD_CLOEXEC: _checked(_libc.memfd_create(name.encode(), flags))
os.pidfd_open = lambda pid, flags=0: _checked(_libc.syscall(PIDFD_OPEN, pid, flags))
