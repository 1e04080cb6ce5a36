"""Ray's progress bars. These are tqdm's own; without that package they count and show nothing.

A worker's output reaches the driver as lines, which cannot be redrawn. So there a bar prints a line now and then.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any

from ftray.compat.ray_only._private.worker import WORKER_MODE, global_worker

__all__ = ["safe_print", "tqdm"]

LINE_INTERVAL_S = 5.0


class _SilentBar:
    def __init__(
        self, iterable: Iterable[Any] = (), desc: str | None = None, total: float | None = None, **options: Any
    ) -> None:
        self.iterable = iterable
        self.desc = desc
        self.total = total
        self.n: float = 0

    def __iter__(self) -> Iterator[Any]:
        for item in self.iterable:
            yield item
            self.n += 1

    def __enter__(self) -> _SilentBar:
        return self

    def __exit__(self, *failure: object) -> None:
        self.close()

    def update(self, n: float = 1) -> None:
        self.n += n

    def set_description(self, desc: str | None = None, refresh: bool = True) -> None:
        self.desc = desc

    def refresh(self) -> None:
        """Nothing is shown."""

    def close(self) -> None:
        """Nothing is shown."""


try:
    _Bar: Any = import_module("tqdm").tqdm
except ImportError:
    _Bar = _SilentBar


class tqdm(_Bar):  # type: ignore[misc]
    """A progress bar. Ray's option `flush_interval_s` is tqdm's `mininterval`."""

    def __init__(self, *args: Any, flush_interval_s: float | None = None, **options: Any) -> None:
        if flush_interval_s is not None:
            options.setdefault("mininterval", flush_interval_s)
        self._next_line_s = None
        if global_worker.mode == WORKER_MODE:
            self._next_line_s = time.monotonic() + LINE_INTERVAL_S
            options["leave"] = False
        super().__init__(*args, **{name: value for name, value in options.items() if value is not None})

    def __bool__(self) -> bool:
        """Always true, because Ray Data tests whether it has a bar. tqdm's own answer depends on the total, and
        raises without one."""
        return True

    def display(self, msg: str | None = None, pos: int | None = None) -> bool:
        """tqdm calls this to draw the bar, or with an empty `msg` to erase it. Returns whether the cursor has moved."""
        if self._next_line_s is None:
            return bool(super().display(msg, pos))
        if msg is None and time.monotonic() >= self._next_line_s:
            self._next_line_s = time.monotonic() + LINE_INTERVAL_S
            print(self, file=self.fp, flush=True)
        return False


def safe_print(*args: Any, **kwargs: Any) -> None:
    """Prints without breaking the bars that are shown."""
    if _Bar is _SilentBar:
        print(*args, **kwargs)
        return
    with _Bar.external_write_mode(file=kwargs.get("file")):
        print(*args, **kwargs)
