"""Counts the program's calls of `os.chdir` and `os.fchdir`, by wrapping them. The kernel announces no such change."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from typing import Any


class ChdirCalls:
    def __init__(self) -> None:
        self.count = 0
        self.is_complete = all([self._wrap(name) for name in ("chdir", "fchdir") if hasattr(os, name)])  # noqa: C419
        """False if Python code can avoid the wrappers, as after an earlier `from os import chdir`."""

    def _wrap(self, name: str) -> bool:
        modules = os, sys.modules[os.name]
        original: list[Callable[..., None]] = [getattr(sys.modules[os.name], name)]

        @functools.wraps(original[0])
        def counted(*args: Any, **kwargs: Any) -> None:
            try:
                original[0](*args, **kwargs)
            finally:
                self.count += 1

        for module in modules:
            if getattr(module, name) is original[0]:
                setattr(module, name, counted)
        if original[0] in os.supports_fd:
            os.supports_fd.remove(original[0])
            os.supports_fd.add(counted)
        return sys.getrefcount(original[0]) <= 3  # the list, `__wrapped__` and the argument


@functools.cache
def chdir_calls() -> ChdirCalls:
    """Starts to count at the first call, for the life of the process."""
    return ChdirCalls()
