"""A program under a kernel that refuses some of its calls, as old ones, containers and sandboxes do.

A seccomp filter does it, which holds for the program and all that it starts, and ends with them:

    python tests/support/refusals.py ENOSYS:pidfd_open EPERM:memfd_create -- python program.py
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import struct
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

NUMBERS = {
    "x86_64": {
        "sendfile": 40, "prctl": 157, "inotify_init1": 294, "eventfd2": 290, "memfd_create": 319, "pidfd_open": 434,
        "fallocate": 285, "process_vm_readv": 310,
    },
    "aarch64": {
        "sendfile": 71, "prctl": 167, "inotify_init1": 26, "eventfd2": 19, "memfd_create": 279, "pidfd_open": 434,
        "fallocate": 47, "process_vm_readv": 270,
    },
}  # fmt: skip
"""System calls by machine."""
_ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
_LOAD = 0x20
_EQUAL = 0x15
_RETURN = 0x06
_ALLOW = 0x7FFF0000
_ERRNO = 0x00050000
_PR_SET_NO_NEW_PRIVS = 38
_PR_SET_SECCOMP = 22
_FILTER = 2


class _Program(ctypes.Structure):
    _fields_ = [("length", ctypes.c_ushort), ("filter", ctypes.c_char_p)]


def refuse(refusals: Sequence[tuple[str, int]]) -> None:
    """From now on this process and its children get these errors from these system calls. Raises OSError."""
    numbers = NUMBERS[platform.machine()]
    steps = [(_LOAD, 0, 0, 4), (_EQUAL, 1, 0, _ARCHITECTURES[platform.machine()]), (_RETURN, 0, 0, _ALLOW)]
    steps.append((_LOAD, 0, 0, 0))
    for name, number in refusals:
        steps += [(_EQUAL, 0, 1, numbers[name]), (_RETURN, 0, 0, _ERRNO | number)]
    steps.append((_RETURN, 0, 0, _ALLOW))
    program = _Program(len(steps), b"".join(struct.pack("=HBBI", *step) for step in steps))
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    if prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(_PR_SET_SECCOMP, _FILTER, ctypes.byref(program), 0, 0):
        raise OSError(ctypes.get_errno(), "this kernel takes no seccomp filter")


def why_not() -> str:
    """Why calls can't be refused here, or ''."""
    if platform.machine() not in NUMBERS:
        return f"the numbers of system calls are not known for {platform.machine()}"
    probe = subprocess.run([*command("ENOSYS:memfd_create"), "/bin/true"], capture_output=True)
    return "this system takes no seccomp filter" if probe.returncode else ""


def command(*refused: str) -> list[str]:
    """What to put before a command, for `ENOSYS:pidfd_open` and the like."""
    return [sys.executable, str(Path(__file__).resolve()), *refused, "--"]


if __name__ == "__main__":
    end = sys.argv.index("--")
    refuse([(name, getattr(errno, error)) for error, _, name in (word.partition(":") for word in sys.argv[1:end])])
    os.execvp(sys.argv[end + 1], sys.argv[end + 1 :])
