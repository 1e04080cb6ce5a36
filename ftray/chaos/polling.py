"""Waits for leaks to go away, since a cluster frees things a moment after their last use.

Role: shell.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from ftray.base import system

POLL_S = 0.02


def waited(look: Callable[[], list[str]], timeout_s: float) -> list[str]:
    """Polls `look` until it finds nothing or the timeout expires, and returns its last result."""
    deadline = system.monotonic() + timeout_s
    while (found := look()) and system.monotonic() < deadline:
        time.sleep(POLL_S)
    return found
