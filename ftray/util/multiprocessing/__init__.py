"""`Pool`: the interface of `multiprocessing.Pool`, on the workers of a cluster.

from ftray.util.multiprocessing import Pool
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from multiprocessing import TimeoutError

    from ftray.util.multiprocessing.pool import Pool
    from ftray.util.multiprocessing.results import AsyncResult

__all__ = ["AsyncResult", "Pool", "TimeoutError"]

# Names are loaded on first use, because each new worker imports this package, and needs none of them.
_WHERE = {"AsyncResult": f"{__name__}.results", "Pool": f"{__name__}.pool", "TimeoutError": "multiprocessing"}


def __getattr__(name: str) -> Any:
    if name in _WHERE:
        return getattr(importlib.import_module(_WHERE[name]), name)
    if name in ("pool", "results"):
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted([*globals(), *_WHERE])
