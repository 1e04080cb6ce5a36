"""Defers the program's signal handlers, such as that of Ctrl-C, while they could corrupt the runtime's tables.

Role: shell. A user thread runs runtime code (it submits, and reads while it waits), so a signal handler that raises, as
Python's SIGINT handler does, could leave a table half updated. During a session, each user handler is therefore wrapped
in a `DeferredHandler`. If the main thread is in user code, or only waits for a lock, the wrapper calls the handler at
once. Inside the runtime, it defers the call. A thread that waits as the reactor's reader first gives up that place.

The main thread runs deferred handlers itself before each sleep in a blocking call, before `get` and `wait` end, after
`put` and `remote` have pickled, and when the program sets a handler. For the other ways out of the runtime, a thread
keeps sending it `RETRY_SIGNAL`.

The program does not see the wrappers: `signal.signal` and `signal.getsignal` still return its own handlers. asyncio and
trio need this, because they handle Ctrl-C only if they find `signal.default_int_handler`.

Rejected: a flag set around each entry (60 ns per fast-path call, and a check after each); blocking signals around
entries (two system calls); any handler of ours that the program can see (asyncio and trio leave it in place, and Ctrl-C
then breaks into any of their tasks); relying on the retries alone (they only sample the main thread, and may miss all
the waits of a busy `get`).
"""

from __future__ import annotations

import _thread
import dis
import functools
import importlib
import signal
import sys
import time
from collections.abc import Callable
from types import FrameType, FunctionType, MethodType
from typing import Any

from ftray.base import system
from ftray.base.portability.platforms import IS_LINUX
from ftray.base.wire import user_signals
from ftray.base.wire.background import poll_once
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.signals import RETRY_SIGNAL
from ftray.base.wire.user_signals import Handler, deferred, is_uninterrupted, run_deferred, run_handler
from ftray.owner.shell.runtime.waiting import SignalPending, block, wait_events, wait_lock

_CODEC_MODULE = "ftray.base.serialization.codec"
USER_FACING_MODULES = (_CODEC_MODULE, "ftray.worker.diagnostics.debugging", "ftray.owner.shell.runtime.user_calls")
"""Runtime modules that run user code or wait for user input."""
CALLER_MODULES = (
    __name__,
    *(f"ftray.worker.actor_host.{name}" for name in ("startup", "modes", "event_loops", "asyncio_mode", "trio_mode")),
    *(
        f"ftray.worker.execution.{name}"
        for name in ("executor", "task_runner", "generators", "environment", "shutdown", "task_interrupts")
    ),
)
"""Modules that call tasks, methods, hooks and exit functions, or run an actor's event loop."""
WAIT_SITES = {wait_events.__code__, wait_lock.__code__}
_RETRY_S = 0.001
_OWN_MODULES = (__name__, user_signals.__name__)
_HANDLER_MODULES = ("ftray.owner.", "ftray.worker.")
_WEAK_CONTAINER_CALLBACKS = {("weakref", "remove"), ("_weakrefset", "_remove")}
_PICKLING_MODULES = ("copyreg", "cloudpickle")
_DIAGNOSTICS_MODULE = "ftray.base.serialization.diagnostics"
RUNTIME_MODULES = (
    "ftray.owner.", "ftray.worker.", "ftray.gcs.", "ftray.base.wire.", "ftray.base.serialization.",
    "ftray.features.durable.", "ftray.features.succession.", "ftray.raylet.memory.",
    "ftray.util.call_engine", "ftray.util.multiprocessing.engine", "ftray.util.multiprocessing.waiting",
    "ftray.api.task_function", "ftray.api.actor_handles", "ftray.api.generators", "ftray.operations.client.program.",
)  # fmt: skip
"""Prefixes of the modules in which the main thread may be in the middle of a table update, or hold a count for a
reference that it has yet to build."""


def _inside_runtime(frame: FrameType | None) -> bool:
    """Whether raising here could leave the runtime's tables half updated."""
    if _holds_lock() or is_uninterrupted(frame):
        return True
    while frame is not None:
        if frame.f_code in WAIT_SITES:
            return False
        if frame.f_code is Reactor.poll.__code__:  # This is an idle worker, or under gevent the background loop.
            return frame.f_back is not None and frame.f_back.f_code is poll_once.__code__
        name = frame.f_globals.get("__name__", "")
        # A signal may interrupt the handling of another one. What counts then is where the first one arrived.
        if name.startswith(RUNTIME_MODULES) and (name not in _OWN_MODULES or frame.f_code is WRAPPER_CODE):
            return name not in CALLER_MODULES and name not in USER_FACING_MODULES
        frame = frame.f_back
    return False


def _is_reader(frame: FrameType | None) -> bool:
    """Whether the main thread waits in `wait_events`, where a handler that calls ftray would get no reply."""
    while frame is not None:
        name = frame.f_globals.get("__name__", "")
        if name.startswith(RUNTIME_MODULES) and name not in _OWN_MODULES:
            return frame.f_code is wait_events.__code__
        frame = frame.f_back
    return False


def _in_finaliser(frame: FrameType | None, module_prefix: str) -> bool:
    """Whether Python would ignore an exception here: in a `__del__` of those modules, or in a weak container."""
    while frame is not None and frame.f_code not in WAIT_SITES:
        module = frame.f_globals.get("__name__", "")
        function = frame.f_code.co_name
        if function == "__del__" and module.startswith(module_prefix):
            return True
        if (module, function) in _WEAK_CONTAINER_CALLBACKS:
            return True
        frame = frame.f_back
    return False


def _would_be_caught(frame: FrameType | None) -> bool:
    """Whether ftray's pickling might discard an exception here. The helpers of the picklers catch all exceptions in
    places, and so does the search for the part of a value that cannot be pickled."""
    callers = []
    while frame is not None and frame.f_code not in WAIT_SITES:
        if (module := frame.f_globals.get("__name__", "")) not in _OWN_MODULES:
            callers.append((module, frame.f_code.co_name))
        frame = frame.f_back
    modules = [module for module, _ in callers]
    if _CODEC_MODULE not in modules:
        return False
    module, function = callers[0]
    return _DIAGNOSTICS_MODULE in modules or (module.startswith(_PICKLING_MODULES) and function != "dump")


class DeferredHandler:
    """Defers a user signal handler until the main thread is at a safe point."""

    __slots__ = ("handler",)

    def __init__(self, handler: Handler) -> None:
        self.handler = handler

    def __call__(self, signum: int, frame: FrameType | None) -> Any:
        # The program's own finalisers stay interruptible, as they are without ftray.
        if _inside_runtime(frame) or _is_reader(frame) or _in_finaliser(frame, "ftray.") or _would_be_caught(frame):
            is_first = not deferred
            deferred[signum] = self.handler
            if not is_first or _schedule_retry():
                return deliver_signals(frame)
            deferred.pop(signum, None)
        return run_handler(self.handler, signum, frame)


def deliver_signals(frame: FrameType | None = None) -> None:
    """Runs the deferred handlers if `frame`, or else the caller, is a safe point. Propagates their exceptions."""
    frame = frame or sys._getframe(1)
    if deferred and not _inside_runtime(frame) and not _in_finaliser(frame, "") and not _would_be_caught(frame):
        if _is_reader(frame):
            raise SignalPending
        run_deferred(frame)


def deliver_after_pickling() -> None:
    """Like `deliver_signals`, for a caller that is prepared for any exception because it has just pickled a value."""
    frame = sys._getframe(1)
    if not _holds_lock() and not _in_finaliser(frame, "") and not is_uninterrupted(frame):
        run_deferred(frame)


AskLoop = Callable[[Callable[[], object]], bool]
"""Runs a function in an existing thread; False if there is none."""


def _no_loop(callback: Callable[[], object]) -> bool:
    return False


_ask_loop: AskLoop = _no_loop
"""The session's loop, used when no thread can be started."""
_holds_lock: Callable[[], bool] = bool
"""Whether the current thread holds a lock of the runtime."""
_lacks_thread = False
"""The latest retry was left to the session's loop, which sends only one signal."""


def _schedule_retry() -> bool:
    global _lacks_thread
    _lacks_thread = False
    try:
        # Not `threading`: the main thread may be in the middle of starting a thread, and hold its locks.
        system.start_new_thread(_keep_retrying, ())
    except RuntimeError:
        _lacks_thread = True
        return _ask_loop(_send_retry)
    return True


def _keep_retrying() -> None:
    """One signal is not enough: if it arrives just before a system call blocks, Python handles it only afterwards."""
    while deferred and system.main_thread().is_alive():
        _send_retry()


def _send_retry() -> None:
    system.sleep(_RETRY_S)
    main = system.main_thread()
    # `deferred` is read last. Python prints an error if a needless signal arrives while trio closes its wakeup socket.
    if main.is_alive() and (ident := main.ident) is not None and deferred:
        # Not the same signal: an event loop that watches signals would see it twice.
        system.pthread_kill(ident, RETRY_SIGNAL)


_errands: list[Callable[[], None]] = []
"""The function that was last given to `run_in_main`, until the main thread has seen it."""
_RESUMING_MODULES = ("threading", "selectors", "trio._core._run", Reactor.__module__)
"""The waits in these modules resume after a signal. Other native code might fail with EINTR."""


def run_in_main(function: Callable[[], None]) -> None:
    """Makes one attempt to have the main thread call a function, between two bytecodes outside of the runtime."""
    if not (system.owns_interpreter and IS_LINUX) or _getsignal(RETRY_SIGNAL) is not _on_retry:
        return
    _errands[:] = [function]
    main = system.main_thread().ident or 0
    frame = sys._current_frames().get(main)
    if frame is not None and (frame.f_globals.get("__name__") in _RESUMING_MODULES or _is_sleeping(frame)):
        system.pthread_kill(main, RETRY_SIGNAL)
    else:
        _thread.interrupt_main(RETRY_SIGNAL)  # type: ignore[arg-type]  # This interrupts no system call.


def _is_sleeping(frame: FrameType) -> bool:
    """Whether a frame is in a call of `time.sleep`, which resumes after a signal too."""
    done = [(each.positions[::2], each) for each in dis.get_instructions(frame.f_code) if each.positions]
    done = [(start, each) for start, each in done if each.offset <= frame.f_lasti]
    names = [each.argval for start, each in done if start == done[-1][0] and each.opname.startswith("LOAD_")]
    return names == ["time", "sleep"] or (names == ["sleep"] and frame.f_globals.get("sleep") is time.sleep)


def _is_blocked(frame: FrameType | None) -> bool:
    while frame is not None and frame.f_code is not block.__code__:
        frame = frame.f_back
    return frame is not None


def _on_retry(signum: int, frame: FrameType | None) -> None:
    if _errands:
        errand = _errands.pop()
        if not _inside_runtime(frame) and not _is_blocked(frame):
            errand()
    try:
        deliver_signals(frame)
    finally:
        if deferred and _lacks_thread:
            _schedule_retry()


_native: Any = importlib.import_module("_signal")
"""`signal.signal` looks up this module's function on each call, also if the program has imported it by name."""
_signal = _native.signal
_getsignal = _native.getsignal


def _unwrap(handler: Any) -> Any:
    return handler.handler if isinstance(handler, DeferredHandler) else handler


def _wrap(signum: int, handler: Any) -> Any:
    """Wraps a user handler. The runtime's own handlers check for a safe point themselves."""
    ours = isinstance(handler, MethodType) and type(handler.__self__).__module__.startswith(_HANDLER_MODULES)
    if ours or not callable(handler):
        return handler
    user_signals.on_handler(signum)
    return DeferredHandler(handler)


@functools.wraps(_signal)
def _set_handler(signalnum: int, handler: Any) -> Any:
    previous = _signal(signalnum, _wrap(signalnum, handler))
    if signalnum in deferred:
        deliver_signals()
    return _unwrap(previous)


@functools.wraps(_getsignal)
def _get_handler(signalnum: int) -> Any:
    return _unwrap(_getsignal(signalnum))


def install(run_in_loop: AskLoop = _no_loop, holds_lock: Callable[[], bool] = bool) -> None:
    """Starts deferring the program's signal handlers. Wraps them only if called in the main thread."""
    global _ask_loop, _holds_lock
    if not (system.owns_interpreter and IS_LINUX):  # The retries need a real-time signal.
        return
    _ask_loop = run_in_loop
    _holds_lock = holds_lock
    if system.current_thread() is system.main_thread() and _native.signal is _signal:
        _signal(RETRY_SIGNAL, _on_retry)
        _native.signal = _set_handler
        _native.getsignal = _get_handler
        for number in signal.valid_signals() - {RETRY_SIGNAL}:
            handler = _getsignal(number)
            if callable(handler):
                _signal(number, _wrap(number, handler))


def uninstall() -> None:
    """Undoes `install`, in the main thread, unless other code has replaced the same functions. A leftover wrapper is
    harmless: without a session it calls the handler at once."""
    global _ask_loop, _holds_lock
    _ask_loop = _no_loop
    _holds_lock = bool
    if system.current_thread() is system.main_thread() and _native.signal is _set_handler:
        _native.signal = _signal
        _native.getsignal = _getsignal
        for number in signal.valid_signals():
            handler = _getsignal(number)
            if isinstance(handler, DeferredHandler):
                _signal(number, handler.handler)


def interruptible(function: Any) -> Any:
    """Wraps a callable if needed, so that it has a Python frame in which a task can be interrupted."""
    if isinstance(function, FunctionType | type):
        return function

    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    try:
        functools.update_wrapper(call, function)
    except AttributeError, TypeError:
        pass  # a callable object without function attributes
    return call


WRAPPER_CODE = interruptible(print).__code__
"""The code of that wrapper, by which signal handlers recognise its frames."""
