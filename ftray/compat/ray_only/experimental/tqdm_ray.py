"""Ray's progress bars. These are tqdm's own; without that package they count and show nothing."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any

__all__ = ["safe_print", "tqdm"]


class _SilentBar:
    def __init__(
        self, iterable: Iterable[Any] = (), desc: str | None = None, total: float | None = None, **options: Any
    ) -> None:
        self.iterable, self.desc, self.total = iterable, desc, total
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
        super().__init__(*args, **{name: value for name, value in options.items() if value is not None})


def safe_print(*args: Any, **kwargs: Any) -> None:
    """Prints without breaking the bars that are shown."""
    if _Bar is _SilentBar:
        print(*args, **kwargs)
        return
    with _Bar.external_write_mode(file=kwargs.get("file")):
        print(*args, **kwargs)
