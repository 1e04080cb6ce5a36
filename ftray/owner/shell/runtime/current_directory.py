"""Tells the current directory of this process for each task, without a system call for each of a burst.

Role: shell, on any thread. `getcwd` would add a tenth to the cost of an empty task. So it is skipped for a task that
follows another within `BURST_S`, unless `os.chdir` was called. Only native code that changes the directory in so short
a time goes unseen, until the burst ends.

Rejected: an audit hook (it slows the whole program, and misses native code too).
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from ftray.base import system
from ftray.base.portability.chdir_calls import chdir_calls
from ftray.base.wire.paths import encode_path

BURST_S = 25e-6


def current_directory() -> str:
    """Empty if the directory has been deleted."""
    try:
        return system.getcwd()
    except OSError:
        return ""


class CurrentDirectory:
    __slots__ = ("_asked_s", "_burst_s", "_calls", "_count", "_named", "home")

    def __init__(self) -> None:
        self.home = ""
        """The directory of the calls that name none: where the driver was at `init`, or a worker after its setup."""
        self._calls: Any = chdir_calls() if system.owns_interpreter else SimpleNamespace(count=0, is_complete=False)
        self._burst_s = BURST_S if self._calls.is_complete else 0.0
        self._asked_s = 0.0
        self._count = -1
        self._named: str | None = ""

    def for_call(self, now_s: float) -> str | None:
        """The encoded directory; empty for the home, and None if it has been deleted. A hot path."""
        if self._count == self._calls.count and 0.0 <= now_s - self._asked_s < self._burst_s:
            self._asked_s = now_s
            return self._named
        count = self._calls.count
        path = current_directory()
        named = "" if path == self.home else encode_path(path) or None
        self._named, self._count, self._asked_s = named, count, now_s
        return named
