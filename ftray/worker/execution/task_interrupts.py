"""Interrupts a cancelled task in a worker's main thread, and nothing else.

Role: shell. A dedicated signal wakes the main thread from `time.sleep`, a lock or a system call. If the task is still
running and the main thread is in its code, the handler acts like Ctrl-C: it calls the program's SIGINT handler
(asyncio's and trio's end their runs gracefully) or raises KeyboardInterrupt. Nothing else uses this signal, so a late
one is recognised and ignored. Imports may finish first: an interrupted C module (numpy's) cannot be imported again in
that process.

A thread resends the signal until it takes effect. A timer would not do: a main thread that waits in `get` runs the
timers itself, and would always be inside the runtime when the signal came.

Rejected: an asynchronous exception (`PyThreadState_SetAsyncExc` wakes nothing that blocks, and may hit the next task);
SIGINT (a late one looks like one that the task sends to itself).
"""

from __future__ import annotations

import signal
from collections.abc import Collection
from types import CodeType, FrameType

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.wire.signals import CANCEL_SIGNAL
from ftray.base.wire.user_signals import is_uninterrupted
from ftray.owner.shell.runtime.interrupts import RUNTIME_MODULES, USER_FACING_MODULES, WAIT_SITES, WRAPPER_CODE
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.threads import start_runtime_thread
from ftray.worker.execution.state import WorkerState

RETRY_S = Backoff(0.001, 0.02, factor=1.5)
NO_THREAD_RETRY_MS = 50.0
FTRAY_MODULES = (*RUNTIME_MODULES, "ftray.store.", "ftray.raylet.scheduling.", "ftray.api.", "ftray.driver.")


def is_importing(frame: FrameType | None, callers: Collection[CodeType] = ()) -> bool:
    """Whether a module is being imported, between `frame` and the first of `callers`."""
    while frame is not None and frame.f_code not in callers:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return True
        frame = frame.f_back
    return False


class TaskInterrupts:
    def __init__(self, runtime: Runtime, state: WorkerState, callers: Collection[CodeType]) -> None:
        self._runtime = runtime
        self._state = state
        self._callers = callers
        """Code that calls tasks. Its callees may be interrupted, but not these frames themselves."""
        self.target = b""
        """The task to interrupt; empty once it has been."""
        self._attempt = 0
        """The target may end by itself, and its next attempt may then run in this worker."""

    def install(self) -> None:
        """Installs the handler of the cancellation signal. Call it in the worker's main thread, at its start."""
        system.set_signal_handler(CANCEL_SIGNAL, self._on_signal)

    def interrupt(self, task_id: bytes, attempt: int = 0) -> None:
        """Interrupts the main thread shortly if it runs this task. From any thread, under the runtime's lock."""
        self._attempt = attempt
        self.target = task_id
        try:
            start_runtime_thread(self._runtime, "ftray-interrupt", self._send_signals, task_id)
        except RuntimeError:  # one signal nearly always suffices; the retry may get a thread
            system.pthread_kill(self._state.main_thread, CANCEL_SIGNAL)
            self._runtime.reactor.call_later(NO_THREAD_RETRY_MS, lambda: self._retry(task_id))

    def _is_due(self, task_id: bytes) -> bool:
        running = self._state.running
        if running is None or running.task_id != task_id:
            return False
        return self.target == task_id and running.attempt == self._attempt

    def _retry(self, task_id: bytes) -> None:
        if self._is_due(task_id):
            self.interrupt(task_id, self._attempt)

    def _send_signals(self, task_id: bytes) -> None:
        pause_s = RETRY_S.first
        while self._is_due(task_id):
            system.pthread_kill(self._state.main_thread, CANCEL_SIGNAL)
            system.sleep(pause_s)
            pause_s = RETRY_S.after(pause_s)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        # A late signal must change nothing: `self.target` may already name the next task.
        if not self._is_due(self.target) or not self._in_task(frame):
            return
        if is_importing(frame, self._callers) or is_uninterrupted(frame):
            return
        self.target = b""
        handler = system.get_signal_handler(signal.SIGINT)
        if callable(handler):
            handler(signal.SIGINT, frame)
        else:
            raise KeyboardInterrupt

    def _in_task(self, frame: FrameType | None) -> bool:
        """Whether the main thread is in the task's code, or waits on its behalf, so that raising is safe."""
        innermost = frame
        while frame is not None:
            code = frame.f_code
            if code in WAIT_SITES or code is WRAPPER_CODE:
                return True
            if code in self._callers:
                return frame is not innermost
            if code.co_name == "__del__":
                return False  # exceptions in finalisers are ignored
            name = frame.f_globals.get("__name__", "")
            if name.startswith(FTRAY_MODULES):
                return name in USER_FACING_MODULES
            frame = frame.f_back
        return False
