"""Sends the signals that inject faults, for the harness, test clusters, the demo and benchmarks.

Role: shell. It needs only the standard library, so benchmarks can use it in bare interpreters.

Rules
- Only descendants of the given roots, such as the cluster's nodes, are signalled, because a pid may have been reused.
- A process is recorded in the run's folder before it is stopped. A killed harness cannot resume it, and a stopped node
  cannot notice that its parent is gone, so the next run's `sweep` kills the recorded processes.

Rejected: process groups (a driver's node has its own).
"""

from __future__ import annotations

import ctypes
import glob
import json
import os
import signal
import time
from collections.abc import Callable, Iterable

from ftray.raylet.session import dir_lock
from ftray.raylet.session.dir_lock import State

STOPPED = "stopped"
"""The file in a run's folder that lists the stopped processes, one per line."""
_PR_SET_PDEATHSIG = 1
_STOP_TIMEOUT_S = 2.0
"""How long to wait for a process to stop. A thread in disk I/O handles no signals."""


def send(pid: int, signum: int, below: Iterable[int] = ()) -> bool:
    """Signals a process that is in `below` or descends from one; returns whether it existed. Without `below`, the
    caller must be its parent and must not have reaped it."""
    roots = set(below)

    def is_meant() -> bool:
        return (not roots or is_descendant(pid, roots)) and dir_lock.start_ticks(pid) != 0

    return dir_lock.signal_if(pid, signum, is_meant)


def is_descendant(pid: int, roots: set[int]) -> bool:
    """Whether a process is one of `roots` or a descendant."""
    while pid > 1:
        if pid in roots:
            return True
        fields = dir_lock.stat_fields(f"/proc/{pid}/stat")
        pid = int(fields[1]) if fields else 0
    return False


def kill(pid: int, below: Iterable[int] = ()) -> bool:
    """SIGKILL; see `send`."""
    return send(pid, signal.SIGKILL, below)


def stop(pid: int, folder: str, below: Iterable[int] = ()) -> bool:
    """SIGSTOP; see `send`. `folder` is the run's. Waits until the process has stopped: one thread receives the signal,
    and the others keep running until that thread is scheduled."""
    with open(os.path.join(folder, STOPPED), "a", encoding="utf-8") as file:
        print(json.dumps({"pid": pid, "start_ticks": dir_lock.start_ticks(pid)}), file=file)
    if not send(pid, signal.SIGSTOP, below):
        return False
    deadline = time.monotonic() + _STOP_TIMEOUT_S
    while not is_stopped(pid) and time.monotonic() < deadline:
        time.sleep(0.0002)
    return True


def is_stopped(pid: int) -> bool:
    """Whether each thread of a process is stopped, or has ended."""
    threads = map(dir_lock.stat_fields, glob.glob(f"/proc/{pid}/task/*/stat"))
    return all(fields[0] in "TtZX" for fields in threads if fields)


def resume(pid: int, below: Iterable[int] = ()) -> bool:
    """SIGCONT; see `send`."""
    return send(pid, signal.SIGCONT, below)


def tied(signum: int) -> Callable[[], None]:
    """Returns a `preexec_fn` with which the child receives this signal when the thread that started it exits."""
    libc = ctypes.CDLL(None)
    parent = os.getpid()

    def tie() -> None:
        libc.prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)
        if os.getppid() != parent:
            os._exit(1)

    return tie


def sweep() -> list[int]:
    """Kills only the processes that dead runs left stopped, and returns their pids. Their folders are then cleaned up
    like any driver's."""
    from ftray.raylet.session import scratch

    ended = []
    for folder in scratch.existing():
        if dir_lock.state_of(folder) is not State.OVER:
            continue
        try:
            with open(os.path.join(folder, STOPPED), encoding="utf-8") as file:
                lines = file.read().splitlines()
        except OSError:
            continue
        for line in lines:
            try:
                process = json.loads(line)
            except ValueError:  # the run was killed while writing
                continue
            if process.get("start_ticks") and dir_lock.lives(process) and send(process["pid"], signal.SIGKILL):
                ended.append(process["pid"])
    return ended
