"""Proves that an entry of a `DurableDict` can be changed only through its key.

Role: shell, because it reads the interpreter's reference counts. It works as the garbage collector does: it follows the
references inside a value, and counts them. An object with a higher reference count is also held from outside: by an
attribute, another entry, a global or a suspended task. The entry is *shared* if that gives access to anything mutable.

Rule: in doubt an entry is shared, which only costs time.

Rejected: proxies that record writes (they change `type` and `is`, and miss the writes of C code); copying values in and
out, as `shelve` does (a write through an alias would be lost).
"""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Callable, Iterable
from types import FunctionType
from typing import Any, NamedTuple

from ftray.base.serialization.reductions import SCALARS
from ftray.features.durable.pickling.entries import Entries, Entry

_CONSTANTS = {
    "asyncio": ("AbstractEventLoop",),
    "builtins": ("type", "module", "code", "range", "ellipsis", "method_descriptor", "wrapper_descriptor"),
    "datetime": ("date", "time", "timedelta", "tzinfo"),
    "decimal": ("Decimal",),
    "enum": ("Enum",),
    "fractions": ("Fraction",),
    "ftray": ("ObjectRef", "ActorHandle", "ActorMethod", "RemoteFunction", "PlacementGroup"),
    "ipaddress": ("_IPAddressBase",),
    "logging": ("Logger",),
    "numpy": ("dtype", "number", "bool", "bool_", "character", "datetime64", "ufunc"),
    "pandas": ("Index", "ExtensionDtype", "NAType", "BaseOffset", "Period"),
    "pathlib": ("PurePath",),
    "pyarrow": ("Array", "ChunkedArray", "RecordBatch", "Table", "Schema", "DataType", "Scalar"),
    "re": ("Pattern",),
    "uuid": ("UUID",),
}
"""By package: the classes whose instances do not change, or whose content is not saved."""
_TRANSPARENT_PACKAGES = sys.stdlib_module_names | {"numpy", "pandas", "polars"}
"""The packages whose types are known to hide no mutable object from the garbage collector, apart from arrays."""
_HAS_GC = 1 << 14
_CONTAINERS = frozenset((list, dict, set, tuple, frozenset))


class _OpaqueError(Exception):
    """An object may share memory in a way that reference counts do not show."""


class _Kind(NamedTuple):
    is_mutable: bool
    parts: Callable[[Any], Iterable[Any]]
    """Returns one item for each reference that an object holds."""


class Unshared(NamedTuple):
    """What is known about an entry that is not shared."""

    is_plain: bool
    """Whether the entry has only scalars and built-in containers."""
    nested: tuple[Entries, ...] = ()
    """The entries of the `DurableDict`s in the value, which have not been looked into."""


_PLAIN = Unshared(True)


def _opaque(value: Any) -> Iterable[Any]:
    raise _OpaqueError


def _parts_of_array(array: Any) -> list[Any]:
    parts = gc.get_referents(array)
    base = array.base
    if base is not None:
        is_received = type(base) is memoryview and base.readonly  # One message's arrays share a buffer.
        return parts if is_received else [*parts, base]
    if not array.dtype.hasobject:
        return parts
    if array.dtype.kind != "O":
        raise _OpaqueError
    return [*parts, *array.flat]


def _parts_of_function(function: FunctionType) -> list[Any]:
    named = [*(function.__kwdefaults__ or {}).values(), *vars(function).values()]
    return [function.__closure__, function.__defaults__, *named]


def _hides_references(cls: type) -> bool:
    """Whether a class has fields that the garbage collector does not see. A subclass does not reveal them."""
    is_transparent = str(cls.__module__).partition(".")[0] in _TRANSPARENT_PACKAGES
    return not (cls.__flags__ & _HAS_GC or is_transparent) and cls.__basicsize__ > object.__basicsize__


def _kind_of(cls: type) -> _Kind | None:
    """How to look into the instances of a class. None if they are constants."""
    names = [(str(base.__module__).partition(".")[0], base.__name__) for base in cls.__mro__]
    if any(name in _CONSTANTS.get(package, ()) for package, name in names):
        return None
    if cls is Entries:
        return _Kind(True, lambda _: ())
    if cls is FunctionType:
        return _Kind(False, _parts_of_function)
    if ("numpy", "ndarray") in names or ("numpy", "void") in names:
        return _Kind(True, _parts_of_array)
    if ("torch", "Tensor") in names or any(map(_hides_references, cls.__mro__)):
        return _Kind(True, _opaque)
    parameters = vars(cls).get("__dataclass_params__")
    is_record = parameters is not None and parameters.frozen and parameters.eq
    if not cls.__dictoffset__:
        return _Kind(not (is_record or issubclass(cls, (tuple, frozenset, slice, type(len)))), gc.get_referents)
    if is_record and not any("__new__" in vars(base) or vars(base).get("__slots__") for base in cls.__mro__[:-1]):
        return _Kind(False, lambda record: list(vars(record).values()))
    return _Kind(True, gc.get_referents)


class _Graph:
    """The objects in a value, without scalars and constants. The lists are parallel."""

    __slots__ = ("counts", "indexes", "is_plain", "objects", "parts")

    def __init__(self, value: Any) -> None:
        self.objects: list[Any] = [(value,)]
        """The first object is a box around the value. Only this list refers to it, which calibrates the counts."""
        self.counts = [0]
        """The number of references to each object from the others."""
        self.parts: list[list[int]] = []
        self.indexes: dict[int, int] = {}
        self.is_plain = True

    def held_from_outside(self) -> list[int]:
        totals = list(map(sys.getrefcount, self.objects))
        held = [index for index, count in enumerate(self.counts) if totals[index] - totals[0] != count]
        if any(map(weakref.getweakrefcount, self.objects)):
            for index, weak_refs in enumerate(map(weakref.getweakrefs, self.objects)):
                if any(id(ref) not in self.indexes for ref in weak_refs):
                    held.append(index)
        return held

    def reachable_from(self, indexes: list[int]) -> list[Any]:
        reached = dict.fromkeys(indexes)
        while indexes:
            for index in self.parts[indexes.pop()]:
                if index not in reached:
                    reached[index] = None
                    indexes.append(index)
        return [self.objects[index] for index in reached]


class SharingCheck:
    """Checks the entries of one actor. `is_named` tells whether an object is pickled by the name of its variable."""

    def __init__(self, is_named: Callable[[Any], bool]) -> None:
        self._is_named = is_named
        self._kinds: dict[type, _Kind | None] = {tuple: _kind_of(tuple)}
        self._shared_ids: set[int] = set()
        """Mutable objects that are known to be shared, so that one commit does not search them for each entry."""

    def end_commit(self) -> None:
        self._shared_ids.clear()

    def unshared(self, entry: Entry) -> Unshared | None:
        """Returns None if the entry is shared. The caller must hold no other reference to its value."""
        if type(entry.key) in SCALARS:
            return _PLAIN if type(entry.value) in SCALARS else self._check_value(entry)
        key = self._search(entry.key)
        if key is None or any(map(self._is_mutable, key.objects)):  # Iteration hands out keys without touching them.
            return None
        found = self._check_value(entry)
        return found and Unshared(found.is_plain and key.is_plain, found.nested)

    def _check_value(self, entry: Entry) -> Unshared | None:
        graph = self._search(entry.value)
        if graph is None:
            return None
        if len(graph.counts) > 1:
            graph.counts[1] += 1  # The entry refers to its value.
        if held := graph.held_from_outside():
            if shared_ids := [id(each) for each in graph.reachable_from(held) if self._is_mutable(each)]:
                self._shared_ids.update(shared_ids)
                return None
        return _PLAIN if graph.is_plain else Unshared(False, tuple(x for x in graph.objects if type(x) is Entries))

    def _is_mutable(self, value: Any) -> bool:
        if type(value) is FunctionType:  # Each pickle with a lambda or a local function would load a copy of its own.
            return "<" in value.__qualname__
        kind = self._kinds[type(value)]
        return kind is not None and kind.is_mutable and not self._is_named(value)

    def _search(self, value: Any) -> _Graph | None:
        """Returns the graph of a value, or None if it contains an object that is opaque or known to be shared."""
        graph = _Graph(value)
        try:
            for holder in graph.objects:  # The list grows meanwhile.
                kind = self._kinds[type(holder)]
                if kind is None or id(holder) in self._shared_ids:
                    return None
                graph.parts.append(self._add_parts(graph, kind.parts(holder)))
        except _OpaqueError:
            return None
        return graph

    def _add_parts(self, graph: _Graph, parts: Iterable[Any]) -> list[int]:
        indexes = []
        for part in parts:
            if (cls := type(part)) in SCALARS:
                continue
            if cls not in _CONTAINERS:
                graph.is_plain = False
            if cls not in self._kinds:
                self._kinds[cls] = _kind_of(cls)
            if self._kinds[cls] is None:
                continue
            index = graph.indexes.setdefault(id(part), len(graph.objects))
            if index == len(graph.objects):
                graph.objects.append(part)
                graph.counts.append(0)
            graph.counts[index] += 1
            indexes.append(index)
        return indexes
