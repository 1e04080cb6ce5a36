"""stdout and stderr of a worker: what is printed, and by whom.

Role: shell. The node reads both from pipes (`raylet/logs.py`). Whole lines are written at once. One that has no end
yet, as of `print(..., end="")`, is written after `FLUSH_S` by a thread, which sleeps while there is none.

A marker in the stream says whose output follows: an actor's, all of it, or that of a task. Python code finds out itself
when it prints. Native code and subprocesses cannot, so a marker is written too when another function begins to run; no
more than `MARKS_MAX` at once and one each `MARK_EVERY_S` on average, since it costs as much as a small task.

Rejected: writing through (`print` calls `write` for each word and for the end of the line: a system call for each).
"""

from __future__ import annotations

import io
import sys
from types import WrapperDescriptorType
from typing import Any

from ftray import system
from ftray.wire.text import visible
from ftray.worker.core import current_task

MARKER = "\x01ftray-task:"
"""A line that begins so names whose output follows in the stream; the raylet takes it out."""
NAME_CHARS_MAX = 100
FLUSH_S = 0.05
MARKS_MAX, MARK_EVERY_S = 50, 0.01


class Prints:
    """What this process prints: whose it is, and when it is written."""

    def __init__(self) -> None:
        self.streams: list[TaskStream] = []
        self.actor = ""
        """The name of the actor that this process is."""
        self.task = ""
        """The name of the task that the main thread has begun last."""
        self.asleep = True
        self._bell: Any = None
        self._marks_left: float = MARKS_MAX
        self._marked_s = 0.0

    # --- whose it is -------------------------------------------------------------------------------------------------

    def begin(self, task: str, now_s: float) -> None:
        """Another task than before begins in the main thread."""
        self.task = task
        self._marks_left = min(MARKS_MAX, self._marks_left + (now_s - self._marked_s) / MARK_EVERY_S)
        self._marked_s = now_s
        if self._marks_left >= 1:
            self._marks_left -= 1
            self._mark(task)

    def become(self, actor: str) -> None:
        """The process is this actor from now on."""
        self.actor = actor
        self._mark(actor)

    def _mark(self, name: str) -> None:
        for stream in self.streams:
            try:
                stream.mark(name)
            except (OSError, RuntimeError, ValueError):
                pass  # closed by the user's code, or in the middle of a write

    # --- lines without an end ----------------------------------------------------------------------------------------

    def wake(self) -> None:
        self.asleep = False
        if self._bell is None:
            self._bell = system.Lock()
            try:
                system.start_new_thread(self._run, ())
            except RuntimeError:  # there is no thread to be had: it is written now, and the next line tries again
                self._bell, self.asleep = None, True
                self.flush()
        else:
            try:
                self._bell.release()
            except RuntimeError:
                pass  # another thread has printed at the same moment

    def _run(self) -> None:
        self._bell.acquire()
        while True:
            system.sleep(FLUSH_S)
            self.asleep = True  # first: what is printed from here on wakes it anew
            self.flush()
            self._bell.acquire()

    def flush(self) -> None:
        """Writes what stands in the buffers."""
        for stream in self.streams:
            if stream.partial:
                stream.partial = False
                try:
                    stream.flush()
                except (OSError, RuntimeError, ValueError):
                    pass  # closed by the user's code, or in the middle of a write


class TaskStream(io.TextIOWrapper):
    """One of both: says whose output it is whenever that changes."""

    _name = ""
    partial = False
    """The last line has no end yet, and is in the buffer."""
    prints: Prints

    def write(self, text: str) -> int:
        prints = self.prints
        name = prints.actor
        if not name:
            context = current_task.get()
            name = context.function_name if context is not None else prints.task
        if name != self._name:
            self.mark(name)
        written = super().write(text)
        if text.endswith("\n"):
            self.partial = False
        else:
            self.partial = True
            if prints.asleep:
                prints.wake()
        return written

    def mark(self, name: str) -> None:
        """What follows is this one's."""
        if name != self._name:
            self._name = name
            super().write(f"{MARKER}{visible(name, NAME_CHARS_MAX)}\n")


def wrap_streams() -> Prints:
    """Makes them this process's."""
    prints = Prints()
    for number, attribute in ((1, "stdout"), (2, "stderr")):
        raw = system.raw_output(number)
        stream = TaskStream(io.BufferedWriter(raw), encoding="utf-8", errors="backslashreplace", line_buffering=True)
        stream.prints = prints
        setattr(sys, attribute, stream)
        prints.streams.append(stream)
    return prints


def name_of_actor(instance: Any, class_name: str) -> str:
    """What a class says by a `__repr__` of its own, or else its name."""
    if isinstance(type(instance).__repr__, WrapperDescriptorType):  # of object, dict, ...
        return class_name
    try:
        said = repr(instance)
    except Exception:
        return class_name
    return said or class_name
