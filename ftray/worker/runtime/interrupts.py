"""Keeps interrupts from corrupting the runtime's tables: Ctrl-C and other signals, and task cancellation.

Role: shell. A user thread runs runtime code (it submits, and reads while it waits), so a signal handler that raises, as
Python's SIGINT handler does, could leave a table half updated. During a session, each user handler is therefore wrapped
in a `Patient`. If the main thread is in user code, or in one of the two functions that only wait, the wrapper calls the
handler at once. Inside the runtime, it defers the call until the main thread has left or is waiting.

The program does not see the wrappers: `signal.signal` and `signal.getsignal` still return its own handlers. asyncio and
trio need this, because they handle Ctrl-C only if they find `signal.default_int_handler`.

In a worker, `TaskInterrupts` interrupts only the cancelled task. A dedicated signal wakes the main thread from
`time.sleep`, a lock or a system call. If the task is still running and the main thread is in its code, the handler acts
like Ctrl-C: it calls the program's SIGINT handler (asyncio's and trio's end their runs gracefully) or raises
KeyboardInterrupt. A thread resends the signal until then. Nothing else uses this signal, so a late one is recognised
and ignored. Imports may finish first: an interrupted C module (numpy's) cannot be imported again in that process.

Rejected: a flag set around each entry (60 ns per fast-path call, and a check after each); blocking signals around
entries (two system calls); any handler of ours that the program can see (asyncio and trio leave it in place, and Ctrl-C
then breaks into any of their tasks); an asynchronous exception (`PyThreadState_SetAsyncExc` wakes nothing that blocks,
and may hit the next task); SIGINT for tasks (a late one looks like one that the task sends to itself).
"""

from __future__ import annotations

import functools
import signal
from collections.abc import Callable
from types import CodeType, FrameType, FunctionType, MethodType
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.wire.reactor import Reactor
from ftray.wire.threads import start_thread
from ftray.worker.execution.generators import Generators
from ftray.worker.runtime.waiting import wait_events, wait_lock

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

_FOR_USERS = (".codec", ".debugging")
"""Runtime modules that run user code or wait for user input."""
_CALLERS = (
    ".executor", ".startup", ".modes", ".event_loops", ".asyncio_mode", ".trio_mode", ".generators", ".environment",
    ".shutdown", ".interrupts",
)  # fmt: skip
"""Modules that call tasks, methods, hooks and exit functions, or run an actor's event loop."""
_INTERRUPTIBLE = {wait_events.__code__, wait_lock.__code__}
_RETRY_S = 0.001
_RETRY_MAX_S = 0.02
_AGAIN_MS = 50.0
CANCEL_SIGNAL = signal.SIGRTMIN + 8
REMINDER_SIGNAL = signal.SIGRTMIN + 10
Handler = Callable[[int, FrameType | None], Any]
_RUNTIME = (
    "ftray.worker.", "ftray.wire.", "ftray.ownership.", "ftray.gcs.", "ftray.serialization.", "ftray.util.arrivals",
    "ftray.util.multiprocessing.engine",
)  # fmt: skip
"""Modules in which the main thread may be in the middle of a table update."""


def _inside_runtime(frame: FrameType | None) -> bool:
    """Whether raising here could leave the runtime's tables half updated."""
    if _holds_lock():
        return True
    while frame is not None:
        if frame.f_code in _INTERRUPTIBLE or frame.f_code is Reactor.poll.__code__:  # the latter: an idle worker
            return False
        name = frame.f_globals.get("__name__", "")
        if name.startswith(_RUNTIME):
            return not name.endswith((*_CALLERS, *_FOR_USERS))
        frame = frame.f_back
    return False


class Patient:
    """Defers a user signal handler until the main thread is at a safe point."""

    __slots__ = ("handler",)

    def __init__(self, handler: Handler) -> None:
        self.handler = handler

    def __call__(self, signum: int, frame: FrameType | None) -> Any:
        if not _inside_runtime(frame):
            return self.handler(signum, frame)
        _put_off.add(signum)
        if _remind_soon():
            return None
        _put_off.discard(signum)
        return self.handler(signum, frame)


_put_off: set[int] = set()
"""Signals that wait for the main thread to leave the runtime."""
AskLoop = Callable[[Callable[[], object]], bool]
"""Runs a function in an existing thread; False if there is none."""


def _no_loop(errand: Callable[[], object]) -> bool:
    return False


_ask_loop: AskLoop = _no_loop
"""The session's loop, used when no thread can be started."""
_holds_lock: Callable[[], bool] = bool
"""Whether the current thread holds a lock of the runtime."""


def _remind_soon() -> bool:
    try:
        # Not `threading`: the main thread may be in the middle of starting a thread, and hold its locks.
        system.start_new_thread(_remind, ())
    except RuntimeError:
        return _ask_loop(_remind)
    return True


def _remind() -> None:
    system.sleep(_RETRY_S)
    main = system.main_thread()
    if main.is_alive() and main.ident is not None:
        # Not the same signal: an event loop that watches signals would see it twice.
        system.pthread_kill(main.ident, REMINDER_SIGNAL)


def _on_reminder(signum: int, frame: FrameType | None) -> None:
    while _put_off:
        number = _put_off.pop()
        handler = _getsignal(number)
        if callable(handler):
            if _put_off:
                _remind_soon()  # this one may raise
            handler(number, frame)
            return


_signal, _getsignal = signal.signal, signal.getsignal


def _own(handler: Any) -> Any:
    return handler.handler if isinstance(handler, Patient) else handler


def _deferred(handler: Any) -> Any:
    """Wraps a user handler. The runtime's own handlers check for a safe point themselves."""
    ours = isinstance(handler, MethodType) and type(handler.__self__).__module__.startswith("ftray.worker.")
    return Patient(handler) if callable(handler) and not ours else handler


@functools.wraps(_signal)
def _set_handler(signalnum: int, handler: Any) -> Any:
    return _own(_signal(signalnum, _deferred(handler)))


@functools.wraps(_getsignal)
def _get_handler(signalnum: int) -> Any:
    return _own(_getsignal(signalnum))


def install(ask_loop: AskLoop = _no_loop, holds_lock: Callable[[], bool] = bool) -> None:
    """Starts deferring the program's signal handlers. Wraps them only if called in the main thread."""
    global _ask_loop, _holds_lock
    if not system.owns_interpreter:
        return
    _ask_loop, _holds_lock = ask_loop, holds_lock
    if system.current_thread() is system.main_thread() and signal.signal is _signal:
        _signal(REMINDER_SIGNAL, _on_reminder)
        signal.signal, signal.getsignal = _set_handler, _get_handler
        for number in signal.valid_signals() - {REMINDER_SIGNAL}:
            handler = _getsignal(number)
            if callable(handler):
                _signal(number, _deferred(handler))


def uninstall() -> None:
    """Undoes `install`, in the main thread, unless other code has replaced the same functions. A leftover wrapper is
    harmless: without a session it calls the handler at once."""
    global _ask_loop, _holds_lock
    _ask_loop, _holds_lock = _no_loop, bool
    if system.current_thread() is system.main_thread() and signal.signal is _set_handler:
        signal.signal, signal.getsignal = _signal, _getsignal
        for number in signal.valid_signals():
            handler = _getsignal(number)
            if isinstance(handler, Patient):
                _signal(number, handler.handler)


# --- workers ----------------------------------------------------------------------------------------------------------


def interruptible(function: Any) -> Any:
    """Wraps a callable if needed, so that it has its own Python frame under `Executor.execute`."""
    if isinstance(function, FunctionType | type):
        return function

    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    try:
        functools.update_wrapper(call, function)
    except (AttributeError, TypeError):
        pass  # a callable object without function attributes
    return call


_CALL_CODE: CodeType = interruptible(len).__code__
_OURS = (*_RUNTIME, "ftray.store.", "ftray.scheduling.", "ftray.api.")


class TaskInterrupts:
    """Interrupts a cancelled task in a worker's main thread."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self.wanted = b""
        """The task to interrupt; empty once it has been."""
        self.callers = frozenset((type(executor).execute.__code__, Generators.run.__code__))
        """Code that calls tasks. Its callees may be interrupted, but not these frames themselves."""

    def install(self) -> None:
        """In the worker's main thread, at its start."""
        system.set_signal_handler(CANCEL_SIGNAL, self._on_signal)

    def interrupt(self, task_id: bytes) -> None:
        """Interrupts the main thread shortly if it runs this task. From any thread, under the core's lock."""
        self.wanted = task_id
        try:
            start_thread("ftray-interrupt", self._insist, task_id)
        except RuntimeError:  # one signal nearly always suffices; the retry may get a thread
            system.pthread_kill(self.executor.main_thread, CANCEL_SIGNAL)
            self.executor.core.runtime.reactor.call_later(_AGAIN_MS, lambda: self._interrupt_again(task_id))

    def _interrupt_again(self, task_id: bytes) -> None:
        if self.wanted == task_id and (running := self.executor.running) is not None and running.task_id == task_id:
            self.interrupt(task_id)

    def _insist(self, task_id: bytes) -> None:
        executor = self.executor
        pause_s = _RETRY_S
        while self.wanted == task_id and (running := executor.running) is not None and running.task_id == task_id:
            system.pthread_kill(executor.main_thread, CANCEL_SIGNAL)
            system.sleep(pause_s)
            pause_s = min(pause_s * 1.5, _RETRY_MAX_S)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        wanted, running = self.wanted, self.executor.running
        # A late signal must change nothing: `self.wanted` may already name the next task.
        if not wanted or running is None or running.task_id != wanted or not self._in_task(frame):
            return
        if self._imports(frame):
            return
        self.wanted = b""
        handler = signal.getsignal(signal.SIGINT)
        if callable(handler):
            handler(signal.SIGINT, frame)
        else:
            raise KeyboardInterrupt

    def _imports(self, frame: FrameType | None) -> bool:
        """Whether the task is importing a module."""
        while frame is not None and frame.f_code not in self.callers:
            if frame.f_code.co_filename.startswith("<frozen importlib"):
                return True
            frame = frame.f_back
        return False

    def _in_task(self, frame: FrameType | None) -> bool:
        """Whether the main thread is in the task's code, or waits on its behalf, so that raising is safe."""
        innermost = frame
        while frame is not None:
            code = frame.f_code
            if code in _INTERRUPTIBLE or code is _CALL_CODE:
                return True
            if code in self.callers:
                return frame is not innermost
            if code.co_name == "__del__":
                return False  # exceptions in finalisers are ignored
            name = frame.f_globals.get("__name__", "")
            if name.startswith(_OURS):
                return bool(name.endswith(_FOR_USERS))
            frame = frame.f_back
        return False
