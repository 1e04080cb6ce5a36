"""The trace: a shared append-only file that records when and in which process each task attempt ran.

Role: shell (writer and reader) around the pure `History`. Workloads and the demo's job write it. Progress, retry counts
and recovery times are derived from it.

Rules: each line is one append-mode `write`, so lines never interleave and survive a kill. Times come from the machine's
monotonic clock, which all processes share.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

CONSTRUCTOR = "constructor"


def clock_ms() -> float:
    """The machine's monotonic clock."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC) / 1e6


@contextmanager
def traced(path: str, task: str) -> Iterator[None]:
    """Records the start of a task and, if it finishes, its end. `task` has no spaces."""
    with _lines(path, task) as write:
        write("begin")
        yield
        write("end")


def mark_resumed(path: str, name: str) -> None:
    """Records a restart of something whose start and end are not traced."""
    with _lines(path, name) as write:
        write("again")


@contextmanager
def _lines(path: str, name: str) -> Iterator[Callable[[str], object]]:
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        yield lambda kind: os.write(fd, f"{kind} {name} {os.getpid()} {clock_ms():.3f}\n".encode())
    finally:
        os.close(fd)


class GrowingFile:
    """Reads a file of lines while other processes append to it."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = path
        self._offset = 0

    def new_lines(self) -> list[bytes]:
        """The complete lines that no earlier call has returned. A missing file has none."""
        try:
            with open(self._path, "rb") as file:
                file.seek(self._offset)
                lines = file.read().split(b"\n")[:-1]
        except FileNotFoundError:
            return []
        self._offset += sum(len(line) + 1 for line in lines)
        return lines


class TraceReader:
    """Reads the trace incrementally."""

    def __init__(self, path: str, history: History) -> None:
        self.path = path
        self._file = GrowingFile(path)
        self.history = history

    def read(self) -> None:
        """Adds new lines to the history."""
        for line in self._file.new_lines():
            kind, task, pid, at_ms = line.decode().split()
            self.history.add(kind, task, int(pid), float(at_ms))


class History:
    """The parsed trace. `add` takes the lines in file order."""

    def __init__(self) -> None:
        self.begins: dict[str, list[tuple[int, float]]] = {}
        """Task -> (pid, time) of each attempt, in order."""
        self.ended: set[str] = set()
        self.ended_count = 0
        """The number of finished tasks, including forgotten ones."""
        self._constructors: dict[int, str] = {}
        self._last: dict[int, str] = {}
        self._running: dict[int, str] = {}

    def add(self, kind: str, task: str, pid: int, at_ms: float) -> None:
        if kind == "again":
            self.begins.setdefault(task, []).append((pid, at_ms))
        elif kind == "begin":
            if task.endswith(CONSTRUCTOR):
                self._constructors[pid] = task
            self.begins.setdefault(task, []).append((pid, at_ms))
            self._last[pid] = self._running[pid] = task
        else:
            self.ended_count += task not in self.ended
            self.ended.add(task)
            if self._running.get(pid) == task:
                del self._running[pid]

    def forget(self, before_ms: float, lives: Callable[[int], bool]) -> None:
        """Drops dead processes, and tasks that started before that time unless a live process is running them. A long
        run would otherwise keep millions, and pids are reused."""
        old = {task for task, each in self.begins.items() if each[-1][1] < before_ms}
        for pid, task in list(self._last.items()):
            if (task in old or task not in self.begins) and not lives(pid):
                for table in (self._last, self._running, self._constructors):
                    table.pop(pid, None)
        for task in old.difference(self._running.values()):
            del self.begins[task]
            self.ended.discard(task)

    def running(self) -> dict[int, str]:
        """Pid -> the task it is in. A killed process stays in its last one."""
        return dict(self._running)

    def constructor_in(self, pid: int) -> str:
        """The last constructor that a process ran. Workloads end such names with `CONSTRUCTOR`."""
        return self._constructors.get(pid, "")

    def attempts(self) -> int:
        """Executions begun."""
        return sum(len(each) for each in self.begins.values())

    def repeated(self, prefix: str = "") -> int:
        """The number of retries of tasks whose names start with `prefix`."""
        return sum(len(each) - 1 for task, each in self.begins.items() if task.startswith(prefix))

    def interrupted(self, pid: int) -> str:
        """The task that a killed process was running or had started last; empty if none."""
        return self._running.get(pid) or self._last.get(pid, "")

    def retried_at(self, task: str, after_ms: float, killed_pid: int) -> float | None:
        """When another process first started the task after that time."""
        for pid, at_ms in self.begins.get(task, ()):
            if at_ms > after_ms and pid != killed_pid:
                return at_ms
        return None
