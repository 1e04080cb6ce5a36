"""Which attempt of which task ran in which process, and when: a file that every process appends a line to.

Role: shell (the writer and the file's reader) around `History`, which is pure. Workloads and the demo's job write it to
be watched; the progress, the number of repeated tasks and the recovery times are read from it.

Rules: a line is one `write` to a file opened for appending, so lines of several processes never mix, and what a
process has written stays when it is killed. Times are the machine's monotonic clock, one for all its processes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

CONSTRUCTOR = "constructor"
OWNER = "owner"
"""An actor that owns what tasks `NAME/...` read has the constructor `NAME/owner/constructor`; when they have heard of
its death, `owner/PID` goes on."""


def clock_ms() -> float:
    """The machine's monotonic clock."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC) / 1e6


@contextmanager
def traced(path: str, task: str) -> Iterator[None]:
    """Writes when the task begins and, if it does, ends here. `task` has no blanks."""
    with _lines(path, task) as write:
        write("begin")
        yield
        write("end")


def goes_on(path: str, name: str) -> None:
    """Writes that something begins again here, of which the trace has neither the beginning nor the end."""
    with _lines(path, name) as write:
        write("again")


@contextmanager
def _lines(path: str, name: str) -> Iterator[Callable[[str], object]]:
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        yield lambda kind: os.write(fd, f"{kind} {name} {os.getpid()} {clock_ms():.3f}\n".encode())
    finally:
        os.close(fd)


class TraceReader:
    """Reads what has been added to the file since it was last asked."""

    def __init__(self, path: str, history: History) -> None:
        self.path = path
        self._offset = 0
        self._rest = b""
        self.history = history

    def read(self) -> None:
        """Takes new lines into the history."""
        try:
            with open(self.path, "rb") as file:
                file.seek(self._offset)
                data = file.read()
        except FileNotFoundError:
            return
        self._offset += len(data)
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            kind, task, pid, at_ms = line.decode().split()
            self.history.add(kind, task, int(pid), float(at_ms))


class History:
    """What the lines say. `add` takes them in the order of the file."""

    def __init__(self) -> None:
        self.begins: dict[str, list[tuple[int, float]]] = {}
        """Task -> (pid, time) of each attempt, in order."""
        self.ended: set[str] = set()
        self.ended_count = 0
        """How many tasks have, forgotten ones included."""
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
        """Lets go of tasks that began before that time, unless a process that lives is in them, and of dead processes:
        a long run would keep millions, and process ids come again."""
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
        """The constructor that a process has run, the last one; workloads call it so at the end of its name."""
        return self._constructors.get(pid, "")

    def attempts(self) -> int:
        """Executions begun."""
        return sum(len(each) for each in self.begins.values())

    def repeated(self, prefix: str = "") -> int:
        """Executions beyond the first of each task whose name begins so."""
        return sum(len(each) - 1 for task, each in self.begins.items() if task.startswith(prefix))

    def interrupted(self, pid: int) -> str:
        """The task that a killed process was in, or was the last to begin; empty if it never began one."""
        return self._running.get(pid) or self._last.get(pid, "")

    def began_again(self, task: str, after_ms: float, killed_pid: int) -> float | None:
        """When another process than the killed one first began the task after that time."""
        for pid, at_ms in self.begins.get(task, ()):
            if at_ms > after_ms and pid != killed_pid:
                return at_ms
        return None
