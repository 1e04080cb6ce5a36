"""Supervises and cleans up all of a benchmark's processes, and measures CPU time.

Role: shell, standard library only. `keep` forks: the child runs the benchmark, and the parent adopts all orphans below
it (PR_SET_CHILD_SUBREAPER). So even daemonized processes stay its descendants. It ends them when the child exits or its
own stdin closes; the launcher closes that to stop it, or by dying.

Rejected: the process group (a system's own processes leave it); a mark in the environment (overwritten by processes
that change their title).
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

CPUS = 2
"""The number of CPUs that a whole program gets, on every system."""
FTRAY_RUN = [sys.executable, "-m", "ftray.cli", "run"]
"""The command that runs a script under the alias `ray`."""
_PR_SET_CHILD_SUBREAPER = 36
_CPUCLOCK_SCHED = 2
"""Linux makes the id of a process's CPU clock from this number and the process's id."""
POLL_MS = 50
"""The poll period for the child: not every system has a descriptor that signals its exit."""
GRACE_S = 3.0
"""How long leftover processes may take to exit after the benchmark."""
_NS_PER_TICK = 1_000_000_000 // os.sysconf("SC_CLK_TCK")


def pin_to_cpus() -> None:
    """Restricts this process, and all that it starts, to `CPUS` processors."""
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CPUS])


def keep(work: Callable[[], None]) -> int:
    """Runs `work` in a child, ends its leftover processes, and returns its exit code (1 if it was stopped)."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    child = os.fork()
    if child == 0:
        nowhere = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nowhere, 0)
        os.close(nowhere)
        work()
        return 0
    stopped = _wait_for(child)
    if stopped:
        os.kill(child, signal.SIGKILL)
    _, status = os.waitpid(child, 0)
    end_descendants(os.getpid(), GRACE_S)
    return 1 if stopped else os.waitstatus_to_exitcode(status) & 0xFF


def _wait_for(child: int) -> bool:
    """Waits until the child exits or stdin closes; True for the latter."""
    poller = select.poll()
    poller.register(0, select.POLLIN | select.POLLHUP)
    while os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        if poller.poll(POLL_MS):
            return True
    return False


def end_descendants(root: int, grace_s: float) -> None:
    """Waits until no process below `root` is left; those that still run after `grace_s` are killed."""
    deadline = time.monotonic() + grace_s
    pause_s = 0.001
    while left := descendants(root):
        if time.monotonic() >= deadline:
            for pid in left:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.05)


def descendants(root: int) -> list[int]:
    """The descendants of `root`, including zombies."""
    children: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdecimal():
            stat = _stat(int(name))
            if stat:
                children.setdefault(int(stat[1]), []).append(int(name))
    found: list[int] = []
    unseen = [root]
    while unseen:
        below = children.get(unseen.pop(), [])
        found += below
        unseen += below
    return found


def cpu_ns(pid: int) -> int:
    """Processor time that the threads of a process have used; 0 if it is gone."""
    total = 0
    try:
        for thread in os.listdir(f"/proc/{pid}/task"):
            total += int(Path(f"/proc/{pid}/task/{thread}/schedstat").read_bytes().split()[0])
    except FileNotFoundError, ProcessLookupError:  # gone, or a kernel without schedstat
        stat = _stat(pid)
        return (int(stat[11]) + int(stat[12])) * _NS_PER_TICK if stat else 0
    return total


def family_cpu_s(root: int) -> float:
    """Processor time that the descendants of `root` have used, including the threads and children that have ended."""
    total_ns = 0
    for pid in descendants(root):
        if stat := _stat(pid):
            with suppress(OSError):  # The process has just been reaped.
                total_ns += time.clock_gettime_ns(~pid << 3 | _CPUCLOCK_SCHED)
                total_ns += (int(stat[13]) + int(stat[14])) * _NS_PER_TICK
    return total_ns / 1e9


def cpu_percent(pids: Iterable[int], wait: Callable[[], object]) -> float:
    """The CPU that the processes use together while `wait` runs, in percent of a core."""
    before = {pid: cpu_ns(pid) for pid in pids}
    began_s = time.monotonic()
    wait()
    elapsed_s = time.monotonic() - began_s
    return sum(max(0, cpu_ns(pid) - used) for pid, used in before.items()) / 1e9 / elapsed_s * 100


def process_name(pid: int) -> str:
    """The process's name; empty if it is gone."""
    try:
        return Path(f"/proc/{pid}/comm").read_text(encoding="utf-8", errors="replace").strip()
    except FileNotFoundError, ProcessLookupError:
        return ""


def _stat(pid: int) -> list[bytes]:
    """The fields of `/proc/<pid>/stat` from the state on; empty if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return []
