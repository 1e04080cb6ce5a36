"""Threads, and what to say when the system has none left.

Role: shell. A control group (`pids.max`), a user (`ulimit -u`) and the machine may have so many threads and processes
at a time, and no more. That passes when others end, so whoever starts a thread does one of three things if it fails:
the work itself, the same again later, or it tells whoever waits.
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable
from typing import Any

from ftray import system
from ftray.exceptions import FtrayError

NONE_LEFT = (
    "all the threads and processes are in use that this control group, user or machine may have (pids.max, ulimit -u), "
    "or memory is short"
)


class NoThreadError(FtrayError, RuntimeError):
    """The system has no thread for us now."""


def start(thread: system.Thread) -> system.Thread:
    """Starts a thread. Raises RuntimeError, which is a NoThreadError unless the interpreter ends: then nothing has been
    started, and it may be tried again."""
    try:
        thread.start()
    except RuntimeError:
        if sys.is_finalizing():
            raise
        raise NoThreadError(f"the thread {thread.name!r} can't be started: {NONE_LEFT}") from None
    return thread


def start_thread(name: str, target: Callable[..., object], *args: Any) -> system.Thread:
    """The same for a new daemon thread."""
    return start(system.Thread(target=target, args=args, name=name, daemon=True))


def explained(error: OSError) -> str:
    """What an error says, if need be with the reason why a process could not be started."""
    text = str(error) if error.filename or not error.strerror else error.strerror
    return f"{text}: {NONE_LEFT}" if error.errno == errno.EAGAIN else text
