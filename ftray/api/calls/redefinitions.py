"""Tells when a function or class must be pickled again, because something that it reads has changed.

Role: shell, on the user's thread. A `Watch` walks what the pickle of the code would contain, and remembers which object
each variable, attribute and item is. Each call then compares identities, which runs none of the user's code.

Rule: the cost of a call is bounded for each variable. Beyond `ITEMS_MAX` items, only a container's length and a sample
are compared. An object of a library is not looked into. A notebook also expires all watches at the end of each cell.

Rejected: pickling at each call (ten times the cost of a submission); watchers of dicts (they need C, and Python 3.12).
"""

from __future__ import annotations

import functools
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from enum import Enum
from itertools import islice
from operator import is_
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType, NoneType, SimpleNamespace
from typing import Any
from weakref import WeakSet

from ftray import system
from ftray.config import Config
from ftray.serialization.pickler import is_ndarray
from ftray.serialization.reached_code import globals_read_by, is_of_library, is_sent_by_value, names_assigned_by

log = logging.getLogger("ftray.worker")

ITEMS_MAX = 256
"""How many items and attributes inside one variable are compared."""
SAMPLE_ITEMS = 16
BUFFER_BYTES_MAX = 16 << 10
"""An array up to this size is compared whole."""
RESIZES_MAX = 100
"""A large container is followed through this many changes of length. Sending a list that grows with each call would
take quadratic time."""
_UNBOUND = object()
_WITHOUT_PARTS = frozenset((NoneType, bool, int, float, complex, ModuleType, object))
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)


class Leaf:
    """A value whose items are not all compared. The next watch takes it over if the value seems unchanged."""

    def __init__(self, value: Any, resizes: int) -> None:
        self.value = value
        self.resizes = resizes
        self.part: Any = None
        """The value's pickle, if that is large (`versions.py`)."""
        self._kind = _container_type(value)
        self._size = self._kind.__len__(value) if self._kind else 0
        self.sample = self._sample()
        self._contents = _contents(value)
        self.is_opaque = self._contents is None and self._kind is None and type(value) not in (str, bytes)
        """Whether a change inside the value would go unseen."""
        self.may_change = self._contents is not None or self._kind not in (None, tuple, frozenset)

    def _sample(self) -> list[Any]:
        if self._kind is list:
            return list.__getitem__(self.value, slice(None, None, -(self._size // SAMPLE_ITEMS + 1)))
        return list(islice(_items(self._kind, self.value), SAMPLE_ITEMS)) if self._kind else []

    def is_resized(self) -> bool:
        return self._kind is not None and self._kind.__len__(self.value) != self._size

    def is_same(self) -> bool:
        if self._kind is None:
            return bool(_contents(self.value) == self._contents)
        if self.resizes >= RESIZES_MAX:
            return True
        try:
            return not self.is_resized() and all(map(is_, self._sample(), self.sample))
        except RuntimeError:  # Another thread is changing it.
            return False


def _container_type(value: Any) -> Any:
    """The built-in base of a container, whose methods are used in place of a subclass's."""
    kind = type(value)
    return next(each for each in _CONTAINERS if issubclass(kind, each)) if issubclass(kind, _CONTAINERS) else None


def _items(kind: Any, value: Any) -> Iterable[Any]:
    items: Iterable[Any] = dict.values(value) if kind is dict else kind.__iter__(value)
    return items


def _contents(value: Any) -> Any:
    """The bytes of an array, or of a sample of a large one. None for any other value."""
    if type(value) is bytearray:
        return len(value), value[:: 1 if len(value) <= BUFFER_BYTES_MAX else len(value) // ITEMS_MAX]
    if not is_ndarray(type(value)):
        return None
    if value.nbytes <= BUFFER_BYTES_MAX:
        return value.shape, value.tobytes()
    return value.shape, value.flat[:: value.size // ITEMS_MAX | 1].tobytes()  # An odd step meets more columns.


class Watch:
    """What some code reads, as it was when the code was pickled. `earlier` is the watch that this one replaces."""

    def __init__(self, code: Any, earlier: Watch | None = None) -> None:
        self._bindings: list[tuple[Mapping[Any, Any], Any, object]] = []
        self._checks: list[Callable[[], bool]] = []
        self.leaves: dict[int, Leaf] = {}
        """By the id of their values."""
        self._assigned: set[str] = set()
        """The names of the globals and attributes to which the code assigns."""
        self._former_leaves = earlier.leaves if earlier is not None else {}
        self._seen: dict[Any, Any] = {}
        self._variables = deque([("", code)])
        while self._variables:
            self._walk(*self._variables.popleft())
        self._former_leaves = {}
        self._seen = {}

    def is_current(self) -> bool:
        """A hot path."""
        for space, name, value in self._bindings:
            if space.get(name, _UNBOUND) is not value:
                return False
        for check in self._checks:
            if not check():
                return False
        return True

    def is_empty(self) -> bool:
        return not (self._bindings or self._checks or self.leaves)

    def expire(self) -> None:
        """Makes the next call pickle the code again, and frees the values."""
        self._checks = [lambda: False]
        self._bindings = []
        self.leaves = {}

    def ignore_caches(self) -> bool:
        """Stops following the variables that were None and that the code itself assigns, as a lazy cache does. Returns
        whether nothing else has changed."""
        self._bindings = [each for each in self._bindings if each[2] is not None or each[1] not in self._assigned]
        return self.is_current()

    # --- the walk -----------------------------------------------------------------------------------------------------

    def _walk(self, name: str, root: Any) -> None:
        """Watches the inside of one variable, breadth first."""
        room = ITEMS_MAX
        ahead = [root]
        for value in ahead:
            kind = type(value)
            if kind in _WITHOUT_PARTS or id(value) in self._seen or (kind is str and len(value) < BUFFER_BYTES_MAX):
                continue
            self._seen[id(value)] = value
            if kind is FunctionType:
                self._add_function(value)
            elif issubclass(kind, type):
                self._add_class(value)
            elif (wrapped := _wrapped_by(value)) is not None:
                ahead += wrapped
            elif room > 0:
                inner = self._add_object(name, value, room)
                room -= len(inner)
                ahead += inner
            else:
                self._add_code_of([value])

    def _add_code_of(self, values: Iterable[Any]) -> None:
        for value in values:
            self._variables.append(("", value if issubclass(type(value), FunctionType | type) else type(value)))

    def _add_variable(self, space: Mapping[str, Any], name: str, key: Any) -> None:
        if key not in self._seen:
            value = self._seen[key] = space.get(name, _UNBOUND)
            self._bindings.append((space, name, value))
            self._variables.append((name, value))

    def _add_function(self, function: FunctionType) -> None:
        if not is_sent_by_value(function):
            return
        scope = function.__globals__
        if str(scope.get("__name__")).startswith("ftray."):  # Its own variables are no part of the program.
            self._add_code_of(map(_value_in, function.__closure__ or ()))
            return
        self._assigned.update(names_assigned_by(function))
        for name in globals_read_by(function):
            self._add_variable(scope, name, (id(scope), name))
        for name in list(vars(function)):
            self._add_variable(vars(function), name, (id(function), name))
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
            self._add_variable(_Cell(cell), name, id(cell))  # type: ignore[arg-type]
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self._variables.append((f"a default of {function.__name__}", default))

    def _add_class(self, cls: type) -> None:
        if not is_sent_by_value(cls):
            return
        space = vars(cls)
        size = len(space)
        names = _own_names(space)
        for name in names:
            self._add_variable(space, name, (id(cls), name))
        self._checks.append(lambda: len(space) == size or _own_names(space) == names)
        self._add_code_of((*cls.__bases__, type(cls)))

    def _add_object(self, name: str, value: Any, room: int) -> list[Any]:
        """Watches a container or an instance, and returns the values in it."""
        kind = type(value)
        self._add_code_of([kind])
        base = _container_type(value)
        if base is None and _is_record(kind):
            return [] if issubclass(kind, Enum) else self._add_attributes(value)
        if base is None or base.__len__(value) > room or (base is dict and kind.get is not dict.get):
            self._add_leaf(name, value)
            return []
        if base is dict:
            return self._add_items(value)
        items = list(_items(base, value))
        if base is not tuple and base is not frozenset:
            self._checks.append(functools.partial(_has_items, base, value, items))
        return items

    def _add_items(self, space: dict[Any, Any]) -> list[Any]:
        items = list(dict.items(space))
        keys = list(space)
        self._bindings += [(space, key, item) for key, item in items]
        self._checks.append(lambda: list(space) == keys)
        return [item for _, item in items]

    def _add_attributes(self, value: Any) -> list[Any]:
        found = []
        with suppress(AttributeError):
            found = self._add_items(object.__getattribute__(value, "__dict__"))
        for base in type(value).__mro__:
            for name, member in list(vars(base).items()):
                if type(member) is MemberDescriptorType and not _is_special(name):
                    slot = _Slot(member, value)
                    found.append(slot.get(name, _UNBOUND))
                    self._bindings.append((slot, name, found[-1]))  # type: ignore[arg-type]
        return found

    def _add_leaf(self, name: str, value: Any) -> None:
        leaf = self._former_leaves.get(id(value))
        if leaf is None or not leaf.is_same():
            leaf = Leaf(value, 0 if leaf is None else leaf.resizes + leaf.is_resized())
            if leaf.resizes == RESIZES_MAX:
                log.warning(
                    "remote code uses %s, a large %s whose length has changed %d times between calls. Later calls do "
                    "not see further changes inside it, which would send it again each time: pass what a call needs "
                    "as an argument",
                    name,
                    type(value).__name__,
                    RESIZES_MAX,
                )
        self.leaves[id(value)] = leaf
        if leaf.may_change:
            self._checks.append(leaf.is_same)
        self._add_code_of(leaf.sample)


class _Cell:
    """A closure variable, read like a global."""

    __slots__ = ("_cell",)

    def __init__(self, cell: CellType) -> None:
        self._cell = cell

    def get(self, name: str, default: object) -> Any:
        try:
            return self._cell.cell_contents
        except ValueError:
            return default


def _value_in(cell: CellType) -> Any:
    return _Cell(cell).get("", None)


class _Slot:
    """An attribute in `__slots__`, read like a global."""

    __slots__ = ("_instance", "_member")

    def __init__(self, member: MemberDescriptorType, instance: object) -> None:
        self._member = member
        self._instance = instance

    def get(self, name: str, default: object) -> Any:
        try:
            return self._member.__get__(self._instance)
        except AttributeError:
            return default


def _has_items(kind: Any, container: Any, items: list[Any]) -> bool:
    try:
        return kind.__len__(container) == len(items) and all(map(is_, kind.__iter__(container), items))
    except RuntimeError:  # Another thread is changing it.
        return False


def _is_special(name: str) -> bool:
    return name.startswith("_") and name.endswith("_")


def _own_names(space: Mapping[str, Any]) -> list[str]:
    """A class's attributes, without those that Python and libraries keep there, and may add at any time."""
    return [name for name, value in list(space.items()) if not _is_special(name) or _is_method(value)]


def _is_method(value: Any) -> bool:
    return type(value) in (FunctionType, staticmethod, classmethod)


def _is_record(kind: type) -> bool:
    """Whether the attributes of the instances are the program's data, and not the state of a library."""
    argparse = sys.modules.get("argparse")
    return kind is SimpleNamespace or (argparse is not None and kind is argparse.Namespace) or not is_of_library(kind)


def _wrapped_by(value: Any) -> list[Any] | None:
    """What a wrapper of code contains, such as a method or a remote function. None for any other value."""
    kind = type(value)
    if kind is MethodType:
        return [value.__func__, value.__self__]
    if kind is staticmethod or kind is classmethod:
        return [value.__func__]
    if kind is functools.partial:
        return [value.func, *value.args, *value.keywords.values()]
    if kind is functools.cached_property:
        return [value.func]
    if kind is property:
        return [value.fget, value.fset, value.fdel]
    if callable(value):
        with suppress(AttributeError, KeyError):
            return [object.__getattribute__(value, "__dict__")["__wrapped__"]]
    return None


# --- notebooks --------------------------------------------------------------------------------------------------------


class _Notebook:
    watches: WeakSet[Watch] | None = None
    """The watches of the running cell; None outside a notebook."""


_notebook = system.process_local(_Notebook)


def begin_cell() -> None:
    """Expires the watches of the previous cell."""
    ended = list(_notebook.watches or ())
    _notebook.watches = WeakSet()
    for watch in ended:
        watch.expire()


def watch_of(code: Any, config: Config, earlier: Watch | None = None) -> Watch | None:
    """Starts to watch a function or class. None if it reads nothing that can change, or the setting is off."""
    if not config.follow_redefinitions:
        return None
    watch = Watch(code, earlier)
    if watch.is_empty():
        return None
    if _notebook.watches is not None:
        _notebook.watches.add(watch)
    return watch
