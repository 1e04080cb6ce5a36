"""Measures memory usage against its limits, and the size of workers with their subprocesses.

Role: shell. Besides the machine's and control groups' limits (`machine.py`), a session may set `memory_limit_bytes` on
its workers' private memory. The tightest limit counts.

Subprocesses are found by listing `/proc`, only after the machine has started a process, and only new entries are read.
A process belongs to a worker if its parent does, or if it is in the worker's process group. Forked processes share
pages. Finding out how many is slow, so that is done only for workers with subprocesses or preloaded libraries, and the
result is reused.

Rejected: `/proc/PID/task/TID/children` (many kernels lack it, and it loses orphans); a control group for each worker
(it needs rights that few sessions have).
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Collection, Mapping

import msgspec

from ftray.base import system
from ftray.raylet.memory.logic.control_groups import Group, dies_whole
from ftray.raylet.memory.logic.victims import MIB, Usage
from ftray.raylet.session.machine import memory_groups, memory_readings

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
SHARED_BYTES_MIN = 16 * MIB
"""Smaller subprocesses are not checked for shared pages."""
SHARED_KEPT_S = 0.5
SHARED_COST = 50
"""A count of shared pages is also kept for this many times as long as the counting took."""


def process_bytes(pid: int) -> int:
    """A process's private resident memory, without the object store; 0 if it is gone. Raises OSError."""
    fields = (system.read_kernel_file(f"/proc/{pid}/statm") or "").split()
    return max(0, int(fields[1]) - int(fields[2])) * PAGE_BYTES if fields else 0


def cpu_seconds(pid: int, waited_for: bool = True) -> float:
    """A process's CPU time, with that of the children that it has `waited_for`; 0 if it is gone. Raises OSError."""
    fields = (system.read_kernel_file(f"/proc/{pid}/stat") or "").rpartition(")")[2].split()
    return sum(map(int, fields[11 : 15 if waited_for else 13])) / TICKS_PER_S


def _shared_bytes(pid: int, size_bytes: int) -> int:
    """The part of a process's size that is charged to other processes which have the same pages. That is all of it if
    the process has ended since `process_bytes` gave the size."""
    rows = (line.split() for line in (system.read_kernel_file(f"/proc/{pid}/smaps_rollup") or "").splitlines()[1:])
    kib = {row[0]: int(row[1]) for row in rows if len(row) == 3}
    if not kib.get("Anonymous:") and not process_bytes(pid):
        return size_bytes
    return max(0, kib.get("Anonymous:", 0) - kib.get("Pss_Anon:", kib.get("Pss:", 0))) << 10


class _Stat(msgspec.Struct, frozen=True):
    parent: int
    group: int
    started: str
    """The start time, which tells the process from a later one with the same pid."""


def _stat(pid: int) -> _Stat | None:
    fields = (system.read_kernel_file(f"/proc/{pid}/stat") or "").rpartition(")")[2].split()
    return _Stat(int(fields[1]), int(fields[2]), fields[19]) if len(fields) > 19 else None


class _Shared(msgspec.Struct, frozen=True):
    pids: tuple[int, ...]
    size_bytes: int
    until_s: float


class ProcessTrees:
    """The subprocesses of workers. All methods raise OSError if this process cannot open files now."""

    def __init__(self) -> None:
        self._last_pid = ""
        self._worker_of: dict[int, int] = {}
        """The worker to which each process of the machine belongs, or 0."""
        self._members: dict[int, dict[int, _Stat]] = {}
        """The subprocesses of each worker."""
        self._shared: dict[int, _Shared] = {}

    def refresh(self, workers: Collection[int]) -> None:
        """Finds the new subprocesses of these workers, and forgets those of others."""
        for worker in [worker for worker in (*self._members, *self._shared) if worker not in workers]:
            self._members.pop(worker, None)
            self._shared.pop(worker, None)
        for members in self._members.values():  # A library server's child may be found before it is known as a worker.
            for pid in [pid for pid in members if pid in workers]:
                del members[pid]
        load = system.read_kernel_file("/proc/loadavg")
        if not load or (last_pid := load.split()[-1]) == self._last_pid != "0":  # Some sandboxes always show 0.
            return
        self._scan(workers, last_pid)

    def _scan(self, workers: Collection[int], last_pid: str) -> None:
        """Assigns each new process of the machine to its worker, if it has one, and drops the ended processes."""
        pids = [int(name) for name in system.listdir("/proc") if name.isdigit()]
        new = {pid: stat for pid in pids if pid not in self._worker_of and (stat := _stat(pid)) is not None}
        known = self._worker_of = {pid: self._worker_of[pid] for pid in pids if pid in self._worker_of}
        self._last_pid = last_pid
        for pid, stat in sorted(new.items(), key=lambda each: int(each[1].started)):  # parents first
            found = [x for x in (stat.group, stat.parent, known.get(stat.parent, 0)) if x in workers]
            if not found or pid in workers:
                known[pid] = 0
            elif self._is_in_vfork(pid, stat):
                self._last_pid = ""
            else:
                known[pid] = found[0]
                self._members.setdefault(found[0], {})[pid] = stat
        for worker, members in self._members.items():
            self._members[worker] = {pid: stat for pid, stat in members.items() if pid in known}

    @staticmethod
    def _is_in_vfork(pid: int, stat: _Stat) -> bool:
        """Whether a process is between `vfork` and `exec`. Until it executes its program, such a child shows all its
        parent's memory as its own."""
        return system.read_kernel_file(f"/proc/{pid}/statm") == system.read_kernel_file(f"/proc/{stat.parent}/statm")

    def subprocesses(self, worker: int) -> tuple[int, ...]:
        return tuple(self._members.get(worker, ()))

    def size_of(self, worker: int) -> int:
        """The private memory of a worker and its known subprocesses. Pages that they share count once."""
        own = process_bytes(worker)
        members = self._members.get(worker)
        if not members:
            return own
        sizes = {pid: size for pid in members if (size := process_bytes(pid))}
        total = sum(sizes.values())
        if total < SHARED_BYTES_MIN:
            return own + total
        return max(own + total - self._shared_among({worker: own, **sizes}), own, *sizes.values())

    def share_of(self, worker: int) -> int:
        """A worker's memory as in `size_of`, except that pages that it shares with a library server or other workers
        are divided among them."""
        sizes = {pid: size for pid in (worker, *self._members.get(worker, ())) if (size := process_bytes(pid))}
        return max(0, sum(sizes.values()) - self._shared_among(sizes)) if worker in sizes else 0

    def forget_shares(self) -> None:
        self._shared.clear()

    def _shared_among(self, sizes: Mapping[int, int]) -> int:
        pids = tuple(sizes)
        worker = pids[0]
        shared = self._shared.get(worker)
        now_s = system.monotonic()
        if shared is None or shared.pids != pids or shared.until_s <= now_s:
            size = sum(map(_shared_bytes, pids, sizes.values()))
            kept_s = max(SHARED_KEPT_S, SHARED_COST * (system.monotonic() - now_s))
            shared = self._shared[worker] = _Shared(pids, size, now_s + kept_s)
        return shared.size_bytes

    def kill_subprocesses(self, worker: int) -> None:
        """Kills the subprocesses that have left the worker's process group. The fork server kills the group."""
        for pid, stat in self._members.get(worker, {}).items():
            now = _stat(pid)
            if now is not None and now.started == stat.started and now.group != worker:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    system.kill(pid, signal.SIGKILL)


class MemoryGauge:
    def __init__(self, limit_bytes: int) -> None:
        """`limit_bytes` applies to the sum of all workers; 0 for no limit."""
        self.limit_bytes = limit_bytes
        self.trees = ProcessTrees()
        self.readings: list[Usage] = []
        """The usage of each limit, as last read."""
        self.dies_whole = False
        """Whether the kernel would kill the node together with a worker that exceeds a limit."""
        self._groups: tuple[Group, ...] | None = None
        """The node's control groups. They are looked up once, but their limits may change."""
        self._preloaded: Collection[int] = ()

    def read(self, pids: Collection[int], preloaded: Collection[int] = ()) -> Usage:
        """The usage that is nearest to its limit. `pids` are those of the workers and library servers, and `preloaded`
        those among them that share libraries. Raises OSError."""
        if self._groups is None:
            groups = memory_groups()
            self._groups = groups
            self.dies_whole = dies_whole(system.read_kernel_file, groups)
        readings = memory_readings(self._groups)
        if self.limit_bytes:
            self.trees.refresh(pids)
            if preloaded != self._preloaded:  # Each fork makes the shares of the others smaller.
                self._preloaded = preloaded
                self.trees.forget_shares()
            sizes = [self.trees.share_of(pid) if pid in preloaded else self.trees.size_of(pid) for pid in pids]
            readings.append(Usage(sum(sizes), self.limit_bytes, "this session's memory limit"))
        self.readings = readings
        return max(readings, key=lambda usage: usage.used_bytes / max(1, usage.limit_bytes))
