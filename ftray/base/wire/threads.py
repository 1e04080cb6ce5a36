"""Starts threads, with a clear error when the system has none left.

Role: shell. A control group (`pids.max`), a user (`ulimit -u`) and the machine each limit threads and processes. The
shortage ends when others exit, so a caller that fails to start a thread does the work itself, retries later, or
notifies the waiters.
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.exceptions import FtrayError

NONE_LEFT = (
    "all the threads and processes are in use that this control group, user or machine may have (pids.max, ulimit -u), "
    "or memory is short"
)


class NoThreadError(FtrayError, RuntimeError):
    """The system cannot start a thread now."""


def start(thread: system.Thread) -> system.Thread:
    """Starts a thread. Raises NoThreadError, which may be retried, or a plain RuntimeError at interpreter shutdown."""
    try:
        thread.start()
    except RuntimeError:
        if sys.is_finalizing():
            raise
        raise NoThreadError(f"the thread {thread.name!r} can't be started: {NONE_LEFT}") from None
    return thread


def start_thread(name: str, target: Callable[..., object], *args: Any) -> system.Thread:
    """Creates a daemon thread and starts it with `start`."""
    return start(system.Thread(target=target, args=args, name=name, daemon=True))


def explained(error: OSError) -> str:
    """The error's text, with the reason if a process could not be started."""
    text = str(error) if error.filename or not error.strerror else error.strerror
    return f"{text}: {NONE_LEFT}" if error.errno == errno.EAGAIN else text
