"""Folder locks, which show whether a folder's process is alive, across containers and machines.

Role: shell. A process claims a folder by locking the file `holder` in it, which identifies the process. The kernel
releases the lock on any exit. Other processes query the folder's `State`:

| holder | lock | state |
| --- | --- | --- |
| in this pid namespace | not checked | HERE if the process is alive, else OVER |
| in another one | held | ELSEWHERE |
| in another one | free, on a local disk | OVER |
| in another one | free or unsupported, on a share | ELSEWHERE; OVER after `SILENCE_S` without a heartbeat |

Rules: a folder appears with its lock already held. Forked children do not hold it. The folder itself is locked too,
because `systemd-tmpfiles` skips folders that it cannot `flock`. Ages use the file system's clock, since machine clocks
differ.

Rejected: pids alone (meaningless in another container); `fcntl` locks (lost when the process closes any descriptor of
the file, such as after querying its own state); locks alone (many shares lock per machine).
"""

from __future__ import annotations

import enum
import errno
import json
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ftray.base.portability.platforms import IS_LINUX

if IS_LINUX:  # Clients on other systems import this module, and never reach these calls.
    import fcntl

HOLDER = "holder"
HEARTBEAT_PERIOD_S = 300
"""The holder's heartbeat period, for processes that cannot see its lock."""
SILENCE_S = 3600
NEW = ".new-"
"""The name prefix of folders under construction."""
_LOCAL = frozenset((
    0xEF53, 0x58465342, 0x9123683E, 0xF2F52010, 0x2FC12FC1, 0xCA451A4E, 0x3153464A,  # ext, XFS, btrfs, F2FS, ZFS, ...
    0x01021994, 0x858458F6, 0x794C7630,  # tmpfs, ramfs, overlay
))  # fmt: skip
"""Magic numbers of file systems that no other kernel shares."""

_held: dict[str, list[int]] = {}
"""Folder -> the descriptors that hold its locks."""


class State(enum.Enum):
    """The state of a folder's holder."""

    HERE = "alive, in this PID namespace"
    ELSEWHERE = "possibly alive, in another container or on another machine"
    OVER = "dead"


# --- the holder -------------------------------------------------------------------------------------------------------


def make(root: str, name: str) -> str:
    """Creates a folder, held until exit or `release`. Returns its path, numbered if the name is taken. Raises
    OSError."""
    new = os.path.join(root, NEW + os.urandom(8).hex())
    os.mkdir(new, 0o700)
    fds: list[int] = []
    try:
        fds = _lock(new)
        for attempt in range(100):
            path = os.path.join(root, f"{name}.{attempt}" if attempt else name)
            try:
                os.rename(new, path)
            except OSError as error:
                if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
                    raise
            else:
                _hold(path, fds)
                return path
        raise FileExistsError(errno.EEXIST, f"no unused name for {name} was found in 100 attempts", root)
    except BaseException:
        _close(fds)
        for remove, path in ((os.unlink, os.path.join(new, HOLDER)), (os.rmdir, new)):
            with suppress(OSError):
                remove(path)
        raise


def _lock(folder: str) -> list[int]:
    fd = os.open(os.path.join(folder, HOLDER), os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        holder = {"pid": os.getpid(), "start_ticks": start_ticks(os.getpid()), "processes": processes()}
        local = _try_lock(fd, fcntl.LOCK_EX) is True and is_local(folder)
        os.write(fd, json.dumps({**holder, "local": local}).encode())
        return [fd, *_spared(folder)]
    except BaseException:
        os.close(fd)
        raise


def spare(folder: str) -> None:
    """Protects the folder from temporary-file cleaners while this process lives."""
    _hold(folder, _spared(folder))


def _spared(folder: str) -> list[int]:
    try:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return []
    _try_lock(fd, fcntl.LOCK_SH)
    return [fd]


def _hold(folder: str, fds: list[int]) -> None:
    _held.setdefault(folder, []).extend(fds)


def _unlock() -> None:
    for folder in list(_held):
        release(folder)


if IS_LINUX:
    os.register_at_fork(after_in_child=_unlock)


def release(folder: str) -> None:
    _close(_held.pop(folder, []))


def _close(fds: list[int]) -> None:
    for fd in fds:
        os.close(fd)


def heartbeat() -> None:
    """The heartbeat: touches all held folders. Due every `HEARTBEAT_PERIOD_S`."""
    for fds in list(_held.values()):  # A thread may add a folder meanwhile.
        for fd in fds:
            with suppress(OSError):  # a full disk or an unreachable share: the next heartbeat may succeed
                os.utime(fd)


# --- other processes --------------------------------------------------------------------------------------------------


def state_of(folder: str) -> State | None:
    """The state of the folder's holder; None if it never had one."""
    if not IS_LINUX:  # The folder is on a share, or in a container's volume.
        return State.ELSEWHERE if os.path.exists(os.path.join(folder, HOLDER)) else None
    try:
        fd = os.open(os.path.join(folder, HOLDER), os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    except OSError:  # another user's, or unreachable
        return State.ELSEWHERE
    try:
        holder = _read(fd)
        if holder.get("processes") == processes():
            return State.HERE if lives(holder) else State.OVER
        free = _try_lock(fd, fcntl.LOCK_SH)
        if free is False:
            return State.ELSEWHERE
        if free and holder.get("local") and is_local(folder):
            return State.OVER
        return State.OVER if is_silent(os.path.join(folder, HOLDER), os.path.dirname(folder)) else State.ELSEWHERE
    finally:
        os.close(fd)


def _try_lock(fd: int, how: int) -> bool | None:
    """Tries to lock without blocking; None if locks are unsupported."""
    try:
        fcntl.flock(fd, how | fcntl.LOCK_NB)
        return True
    except BlockingIOError:
        return False
    except OSError:
        return None


def _read(fd: int) -> dict[str, Any]:
    try:
        holder = json.loads(os.pread(fd, 4096, 0))
    except OSError, ValueError:
        return {}
    return holder if isinstance(holder, dict) else {}


def is_silent(path: str, root: str) -> bool:
    """Whether `path` is untouched for `SILENCE_S`, by the clock of `root`."""
    try:
        os.utime(root)
        return os.stat(root).st_mtime - os.stat(path).st_mtime > SILENCE_S
    except OSError:
        return False


def is_local(folder: str) -> bool:
    """Whether all users of the folder share this kernel, and so see each other's locks."""
    import ctypes

    status = ctypes.create_string_buffer(512)
    if ctypes.CDLL(None).statfs(os.fsencode(folder), status):
        return False
    kind = int.from_bytes(status.raw[: ctypes.sizeof(ctypes.c_long)], sys.byteorder)
    return kind & 0xFFFFFFFF in _LOCAL


# --- processes --------------------------------------------------------------------------------------------------------


def processes() -> str:
    """Identifies this pid namespace on this boot of the machine."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            machine = file.read().strip()
    except OSError:
        machine = os.uname().nodename
    try:
        return f"{machine} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return machine


def stat_fields(path: str) -> list[str]:
    """The fields of a `stat` file in /proc, from the state on; none if the process or thread is gone."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read().rpartition(")")[2].split()  # the name before it may contain anything
    except OSError:
        return []


def start_ticks(pid: int) -> int:
    """When the process started, in clock ticks since boot; 0 if there is no such process (or it is a zombie)."""
    fields = stat_fields(f"/proc/{pid}/stat")
    return 0 if not fields or fields[0] in "ZX" else int(fields[19])


def has_exited(pid: int, ticks: int) -> bool:
    """Whether the process that started at `ticks` has released its ports and locks.

    A process shows as a zombie once its first thread has ended, but its descriptors stay open until the last one has.
    """
    fields = stat_fields(f"/proc/{pid}/stat")
    if not fields or int(fields[19]) != ticks:
        return True
    thread_count = int(fields[17])
    return fields[0] in "ZX" and thread_count <= 1


def lives(process: dict[str, Any]) -> bool:
    """Whether this same process still runs here. Also compares start times, since pids are reused."""
    pid = process.get("pid")
    if not isinstance(pid, int) or pid <= 0:
        return False
    ticks = start_ticks(pid)
    return ticks != 0 and process.get("start_ticks", ticks) == ticks


def signal_if(pid: int, signum: int, is_meant: Callable[[], bool]) -> bool:
    """Signals a process if it exists and `is_meant()`; returns whether it did. With a pidfd, a process that takes the
    pid after that check is safe."""
    try:
        pidfd = os.pidfd_open(pid)
    except ProcessLookupError:
        return False
    except AttributeError, OSError:  # some kernels, security profiles and Pythons have none
        pidfd = -1
    try:
        if not is_meant():
            return False
        if pidfd >= 0:
            signal.pidfd_send_signal(pidfd, signum)
        else:
            os.kill(pid, signum)
        return True
    except ProcessLookupError:
        return False
    finally:
        if pidfd >= 0:
            os.close(pidfd)
