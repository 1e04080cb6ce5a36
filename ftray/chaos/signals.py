"""Signals that are faults: the one place from which the harness, test clusters, the demo and benchmarks send them.

Role: shell, of the standard library alone, so that benchmarks can use it in interpreters that have nothing else.

Rules
- Only processes below given roots are hit, the nodes of one's own cluster say: an id alone may be another's by now.
- What is stopped is written down first, in the run's folder. Who is killed while something is stopped can't have it go
  on, and a stopped node does not see that its starter is gone: `sweep` of the next run ends what is in such lists.

Rejected: process groups (a driver's node is in one of its own).
"""

from __future__ import annotations

import contextlib
import ctypes
import glob
import json
import os
import signal
import time
from collections.abc import Callable, Iterable

from ftray.raylet import claims
from ftray.raylet.claims import State

STOPPED = "stopped"
"""The list in a run's folder, a line for each process."""
_PREFIX = "program_"
_PR_SET_PDEATHSIG = 1
_STILL_S = 2.0
"""How long a stop is waited for. A thread that waits for a disk takes no signal meanwhile."""


def send(pid: int, signum: int, below: Iterable[int] = ()) -> bool:
    """Sends the signal to a process that is one of `below`, or a descendant of one; whether there was one. Without
    `below`, the caller must be its parent, and not have waited for it."""
    roots = set(below)
    try:
        pidfd = os.pidfd_open(pid)  # from here on the id can't come to mean another process
    except ProcessLookupError:
        return False
    except (AttributeError, OSError):  # some kernels, security profiles and Pythons have none
        pidfd = -1
    try:
        if (roots and not is_below(pid, roots)) or not claims.start_ticks(pid):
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


def is_below(pid: int, roots: set[int]) -> bool:
    """Whether a process is one of these, or comes from one."""
    while pid > 1:
        if pid in roots:
            return True
        try:
            with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
                pid = int(file.read().rpartition(")")[2].split()[1])
        except OSError:
            return False
    return False


def kill(pid: int, below: Iterable[int] = ()) -> bool:
    """SIGKILL; see `send`."""
    return send(pid, signal.SIGKILL, below)


def stop(pid: int, folder: str, below: Iterable[int] = ()) -> bool:
    """SIGSTOP; see `send`. `folder` is the run's. Returns when the process stands still: the signal goes to one of its
    threads, and the others work on until that one has had a processor."""
    with open(os.path.join(folder, STOPPED), "a", encoding="utf-8") as file:
        print(json.dumps({"pid": pid, "start_ticks": claims.start_ticks(pid)}), file=file)
    if not send(pid, signal.SIGSTOP, below):
        return False
    deadline = time.monotonic() + _STILL_S
    while not stands_still(pid) and time.monotonic() < deadline:
        time.sleep(0.0002)
    return True


def stands_still(pid: int) -> bool:
    """Whether each thread of a process is stopped, or has ended."""
    for path in glob.glob(f"/proc/{pid}/task/*/stat"):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            if file.read().rpartition(b")")[2].split()[0] not in b"TtZX":
                return False
    return True


def go_on(pid: int, below: Iterable[int] = ()) -> bool:
    """SIGCONT; see `send`."""
    return send(pid, signal.SIGCONT, below)


def tied(signum: int) -> Callable[[], None]:
    """For `preexec_fn`: the process gets this signal when the thread is gone that has started it."""
    libc, parent = ctypes.CDLL(None), os.getpid()

    def tie() -> None:
        libc.prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)
        if os.getppid() != parent:
            os._exit(1)

    return tie


def sweep() -> list[int]:
    """Ends what runs that are dead had stopped, and nothing else; returns the processes' ids. Their folders are then
    swept as any program's."""
    from ftray.raylet import session

    ended = []
    for folder in session.folders(session.default_root(), _PREFIX):
        if claims.state_of(folder) is not State.OVER:
            continue
        try:
            with open(os.path.join(folder, STOPPED), encoding="utf-8") as file:
                lines = file.read().splitlines()
        except OSError:
            continue
        for line in lines:
            try:
                process = json.loads(line)
            except ValueError:  # it was killed in the middle of it
                continue
            if process.get("start_ticks") and claims.lives(process) and send(process["pid"], signal.SIGKILL):
                ended.append(process["pid"])
    return ended
