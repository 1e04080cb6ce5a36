"""Adds the private names of Ray's core that only RLlib uses. Wiring, done before RLlib is loaded."""

from __future__ import annotations

from importlib import import_module
from typing import Any, NoReturn

from ftray.compat.raylibs.private_names import add


def _mode() -> Any:
    return import_module("ray._private.worker").global_worker.mode


def _refuse_leak_search(*args: Any, **kwargs: Any) -> NoReturn:
    raise NotImplementedError("RLlib's search for memory leaks is a tool of Ray's core: use tracemalloc, or Ray")


class Suspect:
    """Exists for the type annotations of that search."""


def add_all() -> None:
    add(
        {},
        {
            "ray._private.worker": {"_mode": _mode},
            "ray.util.debug": {"Suspect": Suspect, "_test_some_code_for_memory_leaks": _refuse_leak_search},
        },
    )
