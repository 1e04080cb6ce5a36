"""Tells when a function or class of a notebook must be exported again, because what it uses has changed.

Role: shell, on the user's thread. Within a cell, each call checks that the globals which the code reads are still the
same objects. A change inside an object cannot be seen so cheaply, so the first call in each cell pickles the code
again. Outside a notebook there is no `Watch`, and calls pay nothing.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

from ftray import system
from ftray.config import Config
from ftray.serialization.reached_code import functions_of, globals_read_by

_UNBOUND = object()


class Watch:
    """The notebook's globals that some code reads, as they were when it was exported."""

    def __init__(self, bindings: list[tuple[dict[str, Any], str, object]]) -> None:
        self.bindings: list[tuple[dict[str, Any], str, object]] | None = bindings
        """None once the cell has ended, so that the values can be freed."""

    def is_current(self) -> bool:
        bindings = self.bindings
        return bindings is not None and all(scope.get(name, _UNBOUND) is value for scope, name, value in bindings)


class _Cell:
    watches: WeakSet[Watch] | None = None
    """None outside a notebook."""


_cell = system.process_local(_Cell)


def begin_cell() -> None:
    """Ends the watches of the previous cell."""
    ended = list(_cell.watches or ())
    _cell.watches = WeakSet()
    for watch in ended:
        watch.bindings = None


def watch_of(code: Any, config: Config) -> Watch | None:
    """Starts to watch a function or class. None unless it has code that a notebook has defined."""
    if _cell.watches is None or not config.follow_redefinitions:
        return None
    functions = [each for each in functions_of(code) if each.__globals__.get("__name__") == "__main__"]
    if not functions:
        return None
    scopes = {name: each.__globals__ for each in functions for name in globals_read_by(each)}
    watch = Watch([(scope, name, scope.get(name, _UNBOUND)) for name, scope in scopes.items()])
    _cell.watches.add(watch)
    return watch
