"""Ray's copy of cloudpickle, which is the installed one here."""

from __future__ import annotations

from typing import Any

from cloudpickle import cloudpickle as _installed


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return getattr(_installed, name)
