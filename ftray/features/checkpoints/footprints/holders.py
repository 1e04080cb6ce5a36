"""Notices which *holders* a call has changed: the globals of the user's code, closures, variables, and an actor's
attributes.

Role: shell; it inspects objects, and runs none of their code. It keeps only the identities of objects, so it delays no
finaliser. A change that is made by a call without files is noticed with the next call that has some.
"""

from __future__ import annotations

import enum
import gc
import os
import sys
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, ModuleType, NoneType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from xxhash import xxh3_64_intdigest

from ftray.base.origins import file_of, is_users_file, is_users_module, namespace_of
from ftray.base.serialization.pickler import is_ndarray
from ftray.base.serialization.reached_code import CACHED_FUNCTION, container_type

OF_ACTOR = "self."
"""Begins the names of an actor's attributes."""
OBJECTS_MAX = 300
ITEMS_MAX = 64
"""The items of a larger container are compared only by identity."""
IDENTITIES_MAX = 4_000
"""How many such items of one holder are compared. Further containers count by their length and newest key."""
ARRAY_BYTES_MAX = 1 << 20
"""How many bytes of one holder's arrays are compared."""
_UNCHANGING = frozenset(
    "ftray logging loguru pathlib pandas re threading concurrent asyncio typing _io _abc".split()  # noqa: SIM905
)
"""The packages whose objects change only for their own bookkeeping."""
_OF_PYTHON = frozenset(("__builtins__", "__loader__", "__spec__", "__warningregistry__", "__annotations__"))
_WITHOUT_PARTS = frozenset((str, bytes, bool, NoneType, ModuleType, BuiltinFunctionType, CodeType, FrameType))

Shape = tuple[list[int], list[float]]
"""The identities and lengths of the first objects that a value refers to, and the numbers among them."""


class How(enum.Enum):
    NUMBERS = "only numbers in the holder differ"
    REPLACED = "the holder has another value"
    MUTATED = "something inside its value differs"


ALL_PLACES = frozenset(range(2 * OBJECTS_MAX))


class Change(NamedTuple):
    holder: str
    how: How
    places: frozenset[int] = ALL_PLACES
    """Which of the holder's numbers may differ."""


Changes = dict[Change, list[Any]]
"""The new values of the changed holders. Several modules may have one of the same name."""


class Holders:
    def __init__(self) -> None:
        self._modules: dict[str, dict[str, Shape]] = {}
        self._functions: WeakKeyDictionary[FunctionType, dict[str, Shape]] = WeakKeyDictionary()
        self.assigned: Set[str] = frozenset()
        """The environment variables that the user's code has set."""
        self._variables: dict[str, str | None] = {}
        self._module_count = 0
        self._attributes: dict[str, Shape] = {}
        self._instance: Any = None

    def add_module(self, name: str) -> None:
        self._modules[name] = _shapes(namespace_of(sys.modules.get(name)), {})

    def add_loaded_modules(self) -> None:
        """Adds the user's modules that were imported unwatched, as by the program itself in local mode."""
        if self._module_count != len(sys.modules):
            self._module_count = len(sys.modules)
            for name, module in list(sys.modules.items()):
                if name not in self._modules and (path := file_of(module)) and is_users_file(path):
                    self.add_module(name)

    def add_functions(self, functions: Iterable[FunctionType]) -> None:
        """Adds functions that have arrived by value, and so have globals of their own."""
        known: dict[int, Shape] = {}
        for function in functions:
            self._functions[function] = _shapes(_variables_of(function), known)

    def add_actor(self, instance: object) -> None:
        """Begins anew after the constructor, whose files count for all calls."""
        self._instance = instance
        self.changes([None])

    def is_library_object_of_actor(self, holder: str) -> bool:
        if not holder.startswith(OF_ACTOR):
            return False
        module = str(type(namespace_of(self._instance).get(holder.removeprefix(OF_ACTOR))).__module__)
        return module.partition(".")[0] not in (*sys.stdlib_module_names, "ftray") and not is_users_module(module)

    def changes(self, reached: Sequence[Set[str] | None]) -> Changes:
        """The holders that differ from the last time. Of modules, it compares only the names that some function has
        `reached`, unless these are not known."""
        known: dict[int, Shape] = {}
        found: Changes = {}
        for module, shapes in list(self._modules.items()):
            variables = namespace_of(sys.modules.get(module)).copy()
            if None not in reached:
                variables = {name: variables[name] for names in reached for name in variables.keys() & (names or ())}
            _update(shapes, variables, known, found)
        for function, shapes in list(self._functions.items()):
            _update(shapes, _variables_of(function), known, found)
        if self.assigned and self._variables != (
            values := {name: os.environ.get(name) for name in list(self.assigned)}
        ):
            self._variables = values
            found |= {Change(name, How.MUTATED): [] for name in ("environ", "getenv")}
        if (instance := self._instance) is not None:
            attributes = {**(namespace_of(instance) or {"": instance}), "class": type(instance)}
            _update(self._attributes, attributes, known, found, OF_ACTOR)
        return found


def _variables_of(function: FunctionType) -> dict[str, Any]:
    return {**function.__globals__, function.__name__ + " itself": function}


def _shapes(variables: Mapping[str, Any], known: dict[int, Shape]) -> dict[str, Shape]:
    """`known` has the shapes of this pass, by identity."""
    return {
        name: ([id(value)], [])
        if type(value) in _WITHOUT_PARTS
        else known.get(id(value)) or known.setdefault(id(value), _shape([value]))
        for name, value in list(variables.items())
        if name not in _OF_PYTHON
    }


def _update(
    shapes: dict[str, Shape], variables: Mapping[str, Any], known: dict[int, Shape], found: Changes, prefix: str = ""
) -> None:
    now = _shapes(variables, known)
    if now != shapes:
        for name, shape in now.items():
            if shape != shapes.get(name) and type(variables[name]) is not ModuleType:
                found.setdefault(_change(prefix + name, shapes.get(name), shape), []).append(variables[name])
        shapes.update(now)


def _change(holder: str, before: Shape | None, now: Shape) -> Change:
    if before is None or before[0][0] != now[0][0]:
        return Change(holder, How.REPLACED)
    if before[0] != now[0]:
        return Change(holder, How.MUTATED)
    return Change(holder, How.NUMBERS, frozenset(x for x, (a, b) in enumerate(zip(before[1], now[1])) if a != b))


def _shape(ahead: list[Any]) -> Shape:
    """Returns the shape of these values, and appends the objects that it has met inside them."""
    identities = []
    numbers = []
    seen = set()
    room = IDENTITIES_MAX
    room_bytes = ARRAY_BYTES_MAX
    for value in ahead:
        kind = type(value)
        if kind is int or kind is float:
            numbers.append(hash(value) if value == value else 0.0)
            identities.append(0)
            continue
        identities.append(identity := id(value))
        if kind not in _WITHOUT_PARTS and identity not in seen:
            seen.add(identity)
            length = 0 if (base := container_type(value)) is None else int(base.__len__(value))
            identities.append(length)
            if kind is CACHED_FUNCTION:
                identities.append(value.cache_info().misses)
            elif is_ndarray(kind) and value.flags.writeable and value.nbytes <= room_bytes:
                room_bytes -= value.nbytes
                identities.append(xxh3_64_intdigest(value.tobytes("A")))
            elif base is dict:  # A full cache keeps its length, and may hold only numbers.
                identities += [key if type(key) is int else id(key) for key in _newest_keys(value, 1)]
            if length <= ITEMS_MAX and len(ahead) < OBJECTS_MAX:
                ahead += _parts(value)[:OBJECTS_MAX]
            elif ITEMS_MAX < length <= room:
                room -= length
                identities.append(sum(map(id, gc.get_referents(value))))
    return identities, numbers


def _newest_keys(table: dict[Any, Any], count: int) -> list[Any]:
    with suppress(RuntimeError):  # Another call is changing it, and will be examined too.
        return list(islice(dict.__reversed__(table), count))
    return []


def tables_in(values: list[Any], wanted: Sequence[Hashable]) -> Iterator[tuple[Any, list[Any]]]:
    """The cached functions and the other dicts in some values, each with its newest keys and its `wanted` ones."""
    _shape(objects := list(values))
    tables = {id(each): (each, each) for each in objects if container_type(each) is dict}
    for function in (each for each in objects if type(each) is CACHED_FUNCTION):
        # Its table comes after the results that it keeps.
        *_, table = (each for each in gc.get_referents(function) if type(each) is dict and each is not vars(function))
        tables[id(table)] = function, table
    for owner, table in tables.values():
        yield owner, [*_newest_keys(table, ITEMS_MAX), *(key for key in wanted if dict.__contains__(table, key))]


def _parts(value: Any) -> list[Any]:
    kind = type(value)
    if kind is FunctionType:
        return [each for each in (value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)) if each]
    if issubclass(kind, type):
        is_own = is_users_module(str(value.__module__))
        return [each for name, each in list(vars(value).items()) if not name.endswith("__")] if is_own else []
    if kind is ContextVar:
        return [value.get(None)]
    package = str(kind.__module__).partition(".")[0]
    if package == "pandas" and (manager := namespace_of(value).get("_mgr")) is not None:
        return [block.values for block in manager.blocks]  # The rest of a frame or series is bookkeeping.
    if issubclass(kind, ModuleType) or package in _UNCHANGING:
        return []
    return gc.get_referents(value)
