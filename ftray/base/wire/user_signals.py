"""Calls the program's signal handlers, and recognises their exceptions.

Role: shell. `owner/shell/runtime/interrupts.py` decides when a handler is deferred. This part is in a lower layer
because the code that waits runs deferred handlers, and the code that unpickles must not take their exceptions for its
own.
"""

from __future__ import annotations

from collections.abc import Callable
from signal import SIGINT
from types import CodeType, FrameType
from typing import Any

from ftray.base import system

Handler = Callable[[int, FrameType | None], Any]

deferred: dict[int, Handler] = {}
"""The signals that wait for a safe point of the main thread, each with the handler that it had when it arrived."""
_deferring: dict[CodeType, bool] = {}
"""By the code of each marked function: whether signals wait during it."""
_handled: set[int] = set()
_awaiting_handler: list[Callable[[], None]] = []


def on_handler(signum: int) -> None:
    """The program has set a handler. That of Ctrl-C does not count, since every event loop sets one."""
    _handled.add(signum)
    while _awaiting_handler and _handled - {SIGINT}:
        _awaiting_handler.pop()()


def when_program_has_handler(callback: Callable[[], None]) -> None:
    _awaiting_handler.append(callback)
    on_handler(SIGINT)


def in_main_thread() -> bool:
    return system.owns_interpreter and system.get_ident() == system.main_thread().ident


def run_handler(handler: Handler, signum: int, frame: FrameType | None) -> Any:
    return handler(signum, frame)


def uninterrupted[F: Callable[..., Any]](function: F) -> F:
    """Marks a short function during which signal handlers and a task's cancellation are deferred."""
    _deferring[function.__code__] = True
    return function


def waits_interruptibly[F: Callable[..., Any]](function: F) -> F:
    """Marks a function that may wait for long, although an `uninterrupted` one calls it."""
    _deferring[function.__code__] = False
    return function


def is_uninterrupted(frame: FrameType | None) -> bool:
    while frame is not None and frame.f_code not in _deferring:
        frame = frame.f_back
    return frame is not None and _deferring[frame.f_code]


def run_deferred(frame: FrameType | None) -> None:
    """Runs the deferred handlers if this is the main thread, which is at a safe point. Propagates their exceptions."""
    if in_main_thread():
        for signum in list(deferred):
            if (handler := deferred.pop(signum, None)) is not None:  # A nested call may have run it.
                run_handler(handler, signum, frame)


def raised_by_handler(error: BaseException) -> bool:
    """Whether the exception comes from one of the program's signal handlers."""
    entry = object.__getattribute__(error, "__traceback__")  # A user's class may override attribute access.
    while entry is not None and entry.tb_frame.f_code is not run_handler.__code__:
        entry = entry.tb_next
    return entry is not None or issubclass(type(error), KeyboardInterrupt)  # asyncio and trio raise that themselves
