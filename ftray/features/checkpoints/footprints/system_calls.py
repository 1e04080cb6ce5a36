"""The system calls that use paths, and the seccomp filter that reports them.

Role: tables for the shell `kernel_watch.py`. The filter lets two kinds of calls pass unreported: `fstat` in the form
that takes an empty path, and `openat` with the flags `UNWATCHED`, with which ftray examines files itself.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from ftray.base.unwatched import UNWATCHED
from ftray.features.checkpoints.footprints.listener import (
    CONNECT,
    ENTER,
    EXISTS,
    LIST,
    MOVE,
    NEW_LINK,
    ON_SIGCHLD,
    OPEN,
    OPEN_HOW,
    READ,
    STAT,
    UPDATE,
    WRITE,
    Operand,
)

ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
SECCOMP_NUMBERS = {"x86_64": 317, "aarch64": 277}
INSTRUCTION = Struct("HBBI")

_AT_EMPTY_PATH = 0x1000
_LOAD, _AND, _JUMP_IF_EQUAL, _JUMP_IF_AT_LEAST, _RETURN = 0x20, 0x54, 0x15, 0x35, 0x06
_NUMBER_AT, _ARCHITECTURE_AT, _ARGUMENTS_AT = 0, 4, 16
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_X32_CALLS = 0x40000000
_SIGCHLD = 17


class Call(NamedTuple):
    x86_64: int
    aarch64: int | None
    operands: tuple[Operand, ...]
    """Empty if the call lets a program use files unseen."""
    passes_with: int = 0
    """The flags with which the call is not reported."""
    only_for: int | None = None
    """The only first argument with which it is reported."""


def _path(operation: int, at: int = 0, flags_at: int = -1, follows: bool = True) -> Operand:
    return operation, -1, at, flags_at, follows


def _in_folder(operation: int, at: int = 0, flags_at: int = -1, follows: bool = True) -> Operand:
    return operation, at, at + 1, flags_at, follows


CALLS = {
    "open": Call(2, None, (_path(OPEN, flags_at=1),)),
    "openat": Call(257, 56, (_in_folder(OPEN, flags_at=2),), UNWATCHED),
    "openat2": Call(437, 437, (_in_folder(OPEN_HOW, flags_at=2),)),
    "creat": Call(85, None, (_path(WRITE),)),
    "truncate": Call(76, 45, (_path(UPDATE),)),
    "stat": Call(4, None, (_path(STAT),)),
    "lstat": Call(6, None, (_path(STAT, follows=False),)),
    "newfstatat": Call(262, 79, (_in_folder(STAT, flags_at=3),), _AT_EMPTY_PATH),
    "statx": Call(332, 291, (_in_folder(STAT, flags_at=2),), _AT_EMPTY_PATH),
    "access": Call(21, None, (_path(EXISTS),)),
    "faccessat": Call(269, 48, (_in_folder(EXISTS),)),
    "faccessat2": Call(439, 439, (_in_folder(EXISTS, flags_at=3),)),
    "readlink": Call(89, None, (_path(EXISTS, follows=False),)),
    "readlinkat": Call(267, 78, (_in_folder(EXISTS, follows=False),)),
    "chdir": Call(80, 49, (_path(ENTER),)),
    "getdents": Call(78, None, (_path(LIST),)),
    "getdents64": Call(217, 61, (_path(LIST),)),
    "execve": Call(59, 221, (_path(READ),)),
    "execveat": Call(322, 281, (_in_folder(READ),)),
    "mkdir": Call(83, None, (_path(WRITE),)),
    "mkdirat": Call(258, 34, (_in_folder(WRITE),)),
    "rmdir": Call(84, None, (_path(WRITE, follows=False),)),
    "unlink": Call(87, None, (_path(WRITE, follows=False),)),
    "unlinkat": Call(263, 35, (_in_folder(WRITE, follows=False),)),
    "rename": Call(82, None, (_path(WRITE, follows=False), _path(MOVE, 1, follows=False))),
    "renameat": Call(264, 38, (_in_folder(WRITE, follows=False), _in_folder(MOVE, 2, follows=False))),
    "renameat2": Call(316, 276, (_in_folder(WRITE, follows=False), _in_folder(MOVE, 2, follows=False))),
    "link": Call(86, None, (_path(READ), _path(WRITE, 1, follows=False))),
    "linkat": Call(265, 37, (_in_folder(READ), _in_folder(WRITE, 2, follows=False))),
    "symlink": Call(88, None, (_path(NEW_LINK, 1, follows=False),)),
    "symlinkat": Call(266, 36, (_in_folder(NEW_LINK, 1, follows=False),)),
    "connect": Call(42, 203, (_path(CONNECT),)),
    "rt_sigaction": Call(13, 134, (_path(ON_SIGCHLD),), only_for=_SIGCHLD),
    "io_uring_setup": Call(425, 425, ()),
}


def calls_of(machine: str) -> dict[int, Call]:
    """The calls of one of the `ARCHITECTURES`, by number."""
    return {number: call for call in CALLS.values() if (number := getattr(call, machine)) is not None}


def executing_calls(machine: str) -> set[int]:
    return {getattr(CALLS[name], machine) for name in ("execve", "execveat")}


def filter_for(machine: str) -> bytes:
    """The BPF program. It reports every call of another architecture, since its numbers are not known."""
    notify = _RETURN, 0, 0, _NOTIFY
    allow = _RETURN, 0, 0, _ALLOW
    program = [
        (_LOAD, 0, 0, _ARCHITECTURE_AT),
        (_JUMP_IF_EQUAL, 1, 0, ARCHITECTURES[machine]),
        notify,
        (_LOAD, 0, 0, _NUMBER_AT),
        (_JUMP_IF_AT_LEAST, 0, 1, _X32_CALLS),
        notify,
    ]
    for number, call in calls_of(machine).items():
        steps = [notify]
        if flags := call.passes_with:
            load = _LOAD, 0, 0, _ARGUMENTS_AT + 8 * call.operands[0][3]
            steps = [load, (_AND, 0, 0, flags), (_JUMP_IF_EQUAL, 0, 1, flags), allow, notify]
        elif call.only_for is not None:
            steps = [(_LOAD, 0, 0, _ARGUMENTS_AT), (_JUMP_IF_EQUAL, 1, 0, call.only_for), allow, notify]
        program += [(_JUMP_IF_EQUAL, 0, len(steps), number), *steps]
    return b"".join(INSTRUCTION.pack(*instruction) for instruction in (*program, allow))
