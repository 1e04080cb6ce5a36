"""A worker's stdout and stderr: buffering, and attributing output to tasks and actors.

Role: shell. The node reads both from pipes (`raylet/base/logs.py`). Complete lines are written at once. A partial line,
as from `print(..., end="")`, is written after `FLUSH_S` by a thread that otherwise sleeps. The service loop
cannot do this: a write to a full pipe blocks.

A marker in the stream names the source of the following output: an actor (all of its output) or a task. Python code
writes the marker when it prints. Native code and subprocesses cannot, so one is also written when a different function
starts. These are limited to bursts of `MARKS_MAX` and one per `MARK_EVERY_S` on average, since each costs as much as a
small task.

A detached actor's marker also names the job of the caller, so that its driver gets the output. Output from outside a
call counts as the latest caller's.

Rejected: unbuffered writes (`print` calls `write` for each argument and the newline: a system call each).
"""

from __future__ import annotations

import io
import sys
from types import WrapperDescriptorType
from typing import Any

from ftray.base import system
from ftray.base.wire.text import visible
from ftray.owner.shell.runtime.context import TaskContext, current_task

MARKER = "\x01ftray-task:"
"""Prefix of a line that names the source of the following output. The raylet strips it."""
NAME_CHARS_MAX = 100
FLUSH_S = 0.05
MARKS_MAX = 50
MARK_EVERY_S = 0.01


class OutputCapture:
    """Tracks the source of this process's output, and flushes partial lines."""

    def __init__(self) -> None:
        self.streams: list[TaskStream] = []
        self.actor = ""
        """The name of the actor hosted here."""
        self.task = ""
        """The name of the task that the main thread started last."""
        self.caller = b""
        """The job of a detached actor's latest caller; empty for the actor's own job."""
        self.shared: Any = None
        """A lock, once another job has called: threads must not write between a marker and its text."""
        self.asleep = True
        self._wakeup: Any = None
        self._marks_left: float = MARKS_MAX
        self._marked_s = 0.0

    # --- attribution -------------------------------------------------------------------------------------------------

    def on_task_started(self, task: str, now_s: float) -> None:
        """A different task starts in the main thread."""
        self.task = task
        self._mark_if_affordable(task, now_s)

    def on_detached_call(self, context: TaskContext, caller: bytes, now_s: float) -> None:
        """A detached actor starts a call of the job `caller`, which is empty for its own job."""
        context.caller = caller
        if caller != self.caller:
            self.caller = caller
            if self.shared is None:
                self._new_lock()
                system.register_at_fork(after_in_child=self._new_lock)
            with self.shared:
                self._mark_if_affordable(self.actor, now_s)

    def _new_lock(self) -> None:
        self.shared = system.RLock()

    def _mark_if_affordable(self, name: str, now_s: float) -> None:
        self._marks_left = min(MARKS_MAX, self._marks_left + (now_s - self._marked_s) / MARK_EVERY_S)
        self._marked_s = now_s
        if self._marks_left >= 1:
            self._marks_left -= 1
            self._mark(name)

    def set_actor(self, actor: str) -> None:
        """Attributes all further output to this actor."""
        self.actor = actor
        self._mark(actor)

    def _mark(self, name: str) -> None:
        for stream in self.streams:
            try:
                stream.mark(name, self.caller)
            except OSError, RuntimeError, ValueError:
                pass  # closed by user code, or in the middle of a write

    # --- partial lines -----------------------------------------------------------------------------------------------

    def wake(self) -> None:
        self.asleep = False
        if self._wakeup is None:
            self._wakeup = system.Lock()
            try:
                system.start_new_thread(self._run, ())
            except RuntimeError:  # no thread could be started: write now, and retry on the next line
                self._wakeup = None
                self.asleep = True
                self.flush()
        else:
            try:
                self._wakeup.release()
            except RuntimeError:
                pass  # another thread has printed at the same moment

    def _run(self) -> None:
        self._wakeup.acquire()
        while True:
            system.sleep(FLUSH_S)
            self.asleep = True  # set first, so that later output wakes the thread again
            self.flush()
            self._wakeup.acquire()

    def flush(self) -> None:
        """Writes buffered partial lines."""
        for stream in self.streams:
            if stream.partial:
                stream.partial = False
                try:
                    stream.flush()
                except OSError, RuntimeError, ValueError:
                    pass  # closed by user code, or in the middle of a write


class TaskStream(io.TextIOWrapper):
    """stdout or stderr. Writes a marker whenever the source of the output changes."""

    _name = ""
    _caller = b""
    partial = False
    """The buffer holds a partial line."""
    capture: OutputCapture

    def write(self, text: str) -> int:
        capture = self.capture
        name = capture.actor
        if not name:
            context = current_task.get()
            name = context.function_name if context is not None else capture.task
        if capture.shared is not None:
            context = current_task.get()
            with capture.shared:
                self.mark(name, getattr(context, "caller", capture.caller))
                written = super().write(text)
        else:
            if name != self._name:
                self.mark(name)
            written = super().write(text)
        if text.endswith("\n"):
            self.partial = False
        else:
            self.partial = True
            if capture.asleep:
                capture.wake()
        return written

    def mark(self, name: str, caller: bytes = b"") -> None:
        """Attributes the following output to `name`, and to the job `caller` if given."""
        if name != self._name or caller != self._caller:
            self._name = name
            self._caller = caller
            job = f"\t{caller.hex()}" if caller else ""
            super().write(f"{MARKER}{visible(name, NAME_CHARS_MAX)}{job}\n")


def wrap_streams() -> OutputCapture:
    """Replaces `sys.stdout` and `sys.stderr` with `TaskStream`s."""
    capture = OutputCapture()
    for number, attribute in ((1, "stdout"), (2, "stderr")):
        raw = system.raw_output(number)
        stream = TaskStream(io.BufferedWriter(raw), encoding="utf-8", errors="backslashreplace", line_buffering=True)
        stream.capture = capture
        setattr(sys, attribute, stream)
        capture.streams.append(stream)
    return capture


def actor_display_name(instance: Any, class_name: str) -> str:
    """The instance's custom `__repr__`, or else its class name."""
    if isinstance(type(instance).__repr__, WrapperDescriptorType):  # of object, dict, ...
        return class_name
    try:
        text = repr(instance)
    except Exception:
        return class_name
    return text or class_name
