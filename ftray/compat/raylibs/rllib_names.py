"""Adds the private names of Ray's core that only RLlib uses. Wiring, done before RLlib is loaded."""

from __future__ import annotations

from typing import Any, NoReturn

from ftray.compat.raylibs.private_names import add


def _refuse_leak_search(*args: Any, **kwargs: Any) -> NoReturn:
    raise NotImplementedError("RLlib's search for memory leaks is a tool of Ray's core: use tracemalloc, or Ray")


class Suspect:
    """Exists for the type annotations of that search."""


def add_all() -> None:
    add({}, {"ray.util.debug": {"Suspect": Suspect, "_test_some_code_for_memory_leaks": _refuse_leak_search}})
