"""Lets an import finder wait for another thread.

Python calls finders under its global import lock. A finder that waits, or that imports a module which another thread
has begun to import, must release that lock, because the other thread needs it for each import of its own.

Every aliased process imports this module as it starts, so it does without `contextlib`.
"""

from __future__ import annotations

import _imp


class ImportLockReleased:
    """A context manager that releases the global import lock, however often this thread holds it."""

    def __enter__(self) -> None:
        self._depth = 0
        while True:
            try:
                _imp.release_lock()
            except RuntimeError:  # This thread holds it no more.
                return
            self._depth += 1

    def __exit__(self, *exc_info: object) -> None:
        for _ in range(self._depth):
            _imp.acquire_lock()
