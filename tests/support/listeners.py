"""Finds the listeners that watch workers' files, and has the kernel refuse new ones."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from contextlib import suppress
from pathlib import Path

from support.processes import is_running

from ftray.features.checkpoints.footprints.system_calls import INSTRUCTION, SECCOMP_NUMBERS

NAME = "ftray:files"


def is_listener(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip() == NAME and is_running(pid)
    return False


def listener_of(worker: int) -> int:
    """A listener keeps the memory of its worker open."""
    for pid in filter(is_listener, (int(name) for name in os.listdir("/proc") if name.isdigit())):
        with suppress(OSError):
            if any(os.path.realpath(link) == f"/proc/{worker}/mem" for link in Path(f"/proc/{pid}/fd").iterdir()):
                return pid
    raise AssertionError(f"process {worker} has no listener")


def status_of(pid: int, field: str) -> str:
    """The first word of a field in /proc/PID/status."""
    return Path(f"/proc/{pid}/status").read_text().partition(f"\n{field}:")[2].split()[0]


def refuse_seccomp() -> None:
    """Fails the call `seccomp` with EPERM in this process and its descendants, as a container's profile may."""
    load_number, jump_if_equal, give, fail, allow = 0x20, 0x15, 0x06, 0x00050000, 0x7FFF0000
    steps = [
        (load_number, 0, 0, 0),
        (jump_if_equal, 0, 1, SECCOMP_NUMBERS[os.uname().machine]),
        (give, 0, 0, fail | errno.EPERM),
        (give, 0, 0, allow),
    ]

    class Program(ctypes.Structure):
        _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))

    program = Program(len(steps), b"".join(INSTRUCTION.pack(*step) for step in steps))
    set_no_new_privs, set_seccomp, mode_filter = 38, 22, 2
    prctl = ctypes.CDLL(None).prctl
    assert prctl(set_no_new_privs, 1, 0, 0, 0) == 0
    assert prctl(set_seccomp, mode_filter, ctypes.byref(program), 0, 0) == 0


if __name__ == "__main__":
    refuse_seccomp()
    os.execv(sys.argv[1], sys.argv[1:])


UNWATCHED = {"watch_checkpoint_files": 0}
"""The settings for checkpoints in local mode, in the process that runs the tests."""
