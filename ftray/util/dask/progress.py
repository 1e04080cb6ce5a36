"""A progress bar for Dask on ftray.

Role: shell: counts the results that arrive in this process, and draws them.
"""

from __future__ import annotations

import sys
import time
from typing import Any

from ftray.util.dask.callbacks import RayDaskCallback

WIDTH = 40
DRAW_AGAIN_S = 0.1


class ProgressBarCallback(RayDaskCallback):
    """`with ProgressBarCallback(): x.compute()` shows the number of finished tasks on one updating line.

    `result()` returns the submitted and finished counts, and may be called from another thread.
    """

    def __init__(self) -> None:
        super().__init__()
        self._count = self._submitted = self._finished = 0
        self._began_s = self._drawn_s = 0.0

    def result(self) -> tuple[int, int]:
        """Returns the (submitted, finished) task counts of the current or last computation."""
        return self._submitted, self._finished

    def _start_state(self, dsk: Any, state: dict[str, Any]) -> None:
        self._count = len(state["waiting"])
        self._submitted = 0
        self._finished = 0
        self._began_s = self._drawn_s = time.monotonic()
        self._draw()

    def _pretask(self, key: Any, dsk: Any, state: Any) -> None:
        self._submitted += 1

    def _posttask(self, key: Any, result: Any, dsk: Any, state: Any, worker_id: Any) -> None:
        self._finished += 1
        if time.monotonic() - self._drawn_s >= DRAW_AGAIN_S:
            self._drawn_s = time.monotonic()
            self._draw()

    def _finish(self, dsk: Any, state: Any, errored: bool) -> None:
        self._draw()
        print(" (failed)" if errored else "", flush=True)

    def _draw(self) -> None:
        done = self._finished * WIDTH // self._count if self._count else WIDTH
        bar = "#" * done + " " * (WIDTH - done)
        took_s = time.monotonic() - self._began_s
        sys.stdout.write(f"\r[{bar}] {self._finished} of {self._count} tasks, {took_s:.1f} s")
        sys.stdout.flush()
