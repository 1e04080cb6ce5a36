"""Tells which of the variables that a function or class reads have changed.

Role: shell, on the user's thread. A `Watch` walks what the pickle of the code would contain, and remembers which object
each variable, attribute and item is. Each call then compares identities.

Rule: the cost of a call is bounded for each variable. Beyond `ITEMS_MAX` items, each call compares only a container's
length and a sample. The rest, and the objects of libraries, are left to `contents.py`. A notebook also expires all
watches at the end of each cell.

Rejected: pickling at each call (ten times the cost of a submission); watchers of dicts (they need C).
"""

from __future__ import annotations

import copyreg
import functools
from collections import ChainMap, OrderedDict, UserDict, UserList, deque
from collections.abc import Callable, Iterable
from enum import Enum
from itertools import islice
from operator import is_
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType, NoneType, SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from ftray.api.calls.contents import CHANGES_MAX, Contents, may_change, warn_of_changes
from ftray.base import system
from ftray.base.config import Config
from ftray.base.origins import loaded_attribute, namespace_of
from ftray.base.serialization.class_skeletons import is_importable
from ftray.base.serialization.instructions import names_changed_by, reads_to_fill, uses_of_globals
from ftray.base.serialization.pickler import is_ndarray, registered
from ftray.base.serialization.reached_code import (
    CACHED_FUNCTION,
    UNBOUND,
    WRAPPED,
    container_type,
    is_of_library,
    space_of,
)

ITEMS_MAX = 256
"""How many items and attributes inside one variable are compared."""
SAMPLE_ITEMS = 16
BUFFER_BYTES_MAX = 16 << 10
"""An array up to this size is compared whole."""
_WITHOUT_PARTS = frozenset((NoneType, bool, int, float, complex, ModuleType))
_IMMUTABLE_TYPE = 1 << 8
_PLAIN_WRAPPERS = frozenset((SimpleNamespace, ChainMap, UserDict, UserList))


class Leaf:
    """A value whose items are not all compared. The next watch takes it over if the value seems unchanged."""

    def __init__(self, value: Any, resizes: int) -> None:
        self.value = value
        self.resizes = resizes
        self._kind = container_type(value)
        self._size = self._kind.__len__(value) if self._kind else 0
        self.sample = self._sample()
        self._contents = _contents(value)
        self.may_change = self._contents is not None or self._kind not in (None, tuple, frozenset)
        self.is_whole = is_ndarray(type(value)) and value.nbytes <= BUFFER_BYTES_MAX and not value.dtype.hasobject

    def _sample(self) -> list[Any]:
        if self._kind is list:
            return list.__getitem__(self.value, slice(None, None, -(self._size // SAMPLE_ITEMS + 1)))
        return list(islice(_items(self._kind, self.value), SAMPLE_ITEMS)) if self._kind else []

    def is_resized(self) -> bool:
        return self._kind is not None and self._kind.__len__(self.value) != self._size

    def is_same(self) -> bool:
        if self._kind is None:
            return bool(_contents(self.value) == self._contents)
        if self.resizes >= CHANGES_MAX:
            return True
        try:
            return not self.is_resized() and all(map(is_, self._sample(), self.sample))
        except RuntimeError:  # Another thread is changing it.
            return False


def _items(kind: Any, value: Any) -> Iterable[Any]:
    items: Iterable[Any] = dict.values(value) if kind is dict else kind.__iter__(value)
    return items


def _contents(value: Any) -> Any:
    """The bytes of an array, or of a sample of a large one. None for any other value."""
    if not is_ndarray(type(value)):
        return None
    if value.nbytes <= BUFFER_BYTES_MAX:
        return value.shape, value.tobytes()
    return value.shape, value.flat[:: value.size // ITEMS_MAX | 1].tobytes()  # An odd step meets more columns.


class Variable:
    """A global, closure variable, attribute or item, with the value that it had (`reached_code.py`). `names` are its
    own name and those of the variables around it."""

    def __init__(self, holder: Any, key: Any, names: tuple[Any, ...]) -> None:
        self.holder = holder
        self.key = key
        self.names = names
        self.space = space_of(holder, key)
        self.value = self.space.get(key, UNBOUND)
        self.checks: list[Callable[[], bool]] = []
        """For the contents of the value that are not variables themselves."""
        self.inner: list[int] = []
        """The ids of the dicts and instances in the value whose contents are variables."""
        self.seen: set[int] = set()
        self.room: list[int] = [ITEMS_MAX]
        """How many more items may be watched. The variables inside a value share it."""
        self.outermost = (id(holder) if names else 0), key

    @property
    def name(self) -> str:
        return ".".join(map(str, self.names))

    def is_current(self) -> bool:
        return self.space.get(self.key, UNBOUND) is self.value and all(check() for check in self.checks)


Variables = dict[tuple[int, Any], Variable]
"""By the id of the holder, and the key."""


class Watch:
    """What some code reads, as it was when the code was pickled. `earlier` is the watch that this one replaces, and
    `more_code` is what `add_pickled` has found before. A watch that `only_lists` the variables hashes no contents."""

    def __init__(
        self, code: Any, earlier: Watch | None = None, more_code: Iterable[Any] = (), only_lists: bool = False
    ) -> None:
        self._only_lists = only_lists
        self.variables: Variables = {}
        self.holders: dict[int, Any] = {}
        self.shapes: dict[int, list[Any]] = {}
        """The keys of the holders that are watched whole."""
        self.sent: Any = None
        """What the workers have (`versions.py`). It ends with the watch."""
        self.root = Variable({"": code}, "", ())
        self._bindings: list[tuple[Any, Any, object]] = []
        self._checks: list[Callable[[], bool]] = []
        self.leaves: dict[int, Leaf] = {}
        self._functions: list[FunctionType] = []
        self._ahead: deque[tuple[Variable, Any]] = deque()
        self._former_leaves = earlier.leaves if earlier else {}
        self.contents: dict[tuple[int, Any], Contents] = {}
        """By outermost variable."""
        self._former_contents = earlier.contents if earlier else {}
        outdated = [key for key, leaf in self._former_leaves.items() if not leaf.is_same()]
        for contents in self._former_contents.values():
            contents.forget(outdated)
            contents.is_same()  # `is_current` may have stopped at another change.
        self._walk(self.root)
        self._add_code(more_code)
        self._former_leaves = {}
        self._former_contents = {}

    def is_current(self) -> bool:
        """A hot path."""
        for space, name, value in self._bindings:
            if space.get(name, UNBOUND) is not value:
                return False
        for check in self._checks:
            if not check():
                return False
        return not self.contents or all(map(Contents.is_same, self.contents.values()))

    def is_empty(self) -> bool:
        return not (self._bindings or self._checks or self.leaves)

    def expire(self) -> None:
        """Makes the next call pickle the code again, and frees the values."""
        vars(self).update(vars(Watch(None)), _checks=[lambda: False])

    def is_cache(self, variable: Variable) -> bool:
        """Whether the code itself assigns or changes the variable."""
        return any(name in variable.names for each in self._functions for name in names_changed_by(each))

    def differs_only_in_caches(self, earlier: Watch) -> bool:
        """If so, this watch can take the place of the other, although the code could not be pickled."""
        self._add_code(earlier._functions)
        return bool(earlier.variables) and all(map(self.is_cache, self._changed_since(earlier.variables).values()))

    def outdates_a_cache(self, old: Variables) -> bool:
        """Whether tasks may have filled a cache that is empty here from a variable that has changed since `old`."""
        filled = {name for each in self._functions for name in names_changed_by(each)}
        caches = {
            key: each
            for key, each in self.variables.items()
            if type(each.value) is CACHED_FUNCTION or (not filled.isdisjoint(each.names) and _is_vacant(each.value))
        }
        changed = self._changed_since(old).keys() if caches else ()
        return any(self._sources_of(each).keys() & changed for key, each in caches.items() if key not in changed)

    def _changed_since(self, old: Variables) -> Variables:
        return {key: each for key, each in self.variables.items() if key not in old or not old[key].is_current()}

    def _sources_of(self, cache: Variable) -> Variables:
        sources = Watch(cache.value, only_lists=True)
        for function in self._functions:
            for name in set(cache.names).intersection(names_changed_by(function)):
                if (reads := reads_to_fill(function.__code__, name)) is None:
                    return self.variables
                uses, others = reads
                for used, step in uses:
                    sources._add_variable(function.__globals__, used, step=step)
                for each in self.variables.values():
                    if each.names[-1] in others and type(each.holder) is not dict:
                        sources._add_variable(each.holder, each.key)
        sources._add_code(())
        return sources.variables

    # --- the walk -----------------------------------------------------------------------------------------------------

    def add_pickled(self, memo: dict[int, tuple[int, Any]]) -> list[Any]:
        """Also watches the code in a pickler's memo. Returns what the walk has missed, as in an object of a library."""
        code = sorted(entry for entry in memo.values() if issubclass(type(entry[1]), FunctionType | type))
        unknown = [each for _, each in code if id(each) not in self.holders]
        self._add_code(unknown)
        return [each for each in unknown if id(each) in self.holders]

    def add_attributes(self, holder: Any, names: list[str]) -> None:
        """Also watches these attributes, which may have been deleted."""
        for name in names:
            if (id(holder), name) not in self.variables:
                self._add_variable(holder, name)
        self._add_code(())

    def _add_code(self, values: Iterable[Any]) -> None:
        self._add_code_of(values)
        while self._ahead:
            variable, step = self._ahead.popleft()
            if step is None or not self._add_part(variable, *step):
                self._walk(variable)

    def _add_variable(self, holder: Any, key: Any, outer: Variable | None = None, step: Any = None) -> None:
        variable = self.variables.get((id(holder), key))
        if variable is None:
            variable = self.variables[id(holder), key] = Variable(holder, key, (*(outer.names if outer else ()), key))
            self.holders[id(holder)] = holder
            self._bindings.append((variable.space, key, variable.value))
            if outer is not None:
                variable.room = outer.room
                variable.outermost = outer.outermost
        self._ahead.append((variable, step))

    def _add_check(self, variable: Variable, check: Callable[[], bool]) -> None:
        variable.checks.append(check)
        self._checks.append(check)

    def _add_part(self, variable: Variable, is_item: bool, key: Any) -> bool:
        """Watches only the item or attribute that some code names. False if that is not enough."""
        value = variable.value
        if is_item:
            is_enough = type(value) is dict
        else:  # A method or property may read any attribute.
            is_enough = is_plain_record(type(value)) and key in keys_of(value) and not _has_code(type(value), key)
        if is_enough:
            variable.inner.append(id(value))
            self._add_code_of([value])
            self._add_variable(value, key, variable)
        return is_enough

    def _walk(self, variable: Variable) -> None:
        """Watches the inside of one variable, breadth first."""
        ahead = [variable.value]
        for value in ahead:
            kind = type(value)
            if kind in _WITHOUT_PARTS or kind is str or value is UNBOUND or id(value) in variable.seen:
                continue
            variable.seen.add(id(value))
            self._add_code_of([value])
            if kind is FunctionType or issubclass(kind, type | Enum):
                continue
            if (wrapped := _wrapped_by(value)) is not None:
                ahead += wrapped
            elif variable.room[0] > 0 or id(value) in self.shapes:
                ahead += self._add_object(variable, value)
            else:
                self._add_contents(variable, value)

    def _add_code_of(self, values: Iterable[Any]) -> None:
        for value in values:
            code = value if issubclass(type(value), FunctionType | type) else type(value)
            if id(code) not in self.holders and _may_be_of_script(code) and not is_importable(code):
                self.holders[id(code)] = code
                if type(code) is FunctionType:
                    self._add_function(code)
                else:
                    self._add_class(code)

    def _add_function(self, function: FunctionType) -> None:
        scope = function.__globals__
        cells = range(len(function.__closure__ or ()))
        if str(scope.get("__name__")).startswith("ftray."):  # Its own variables are no part of the program.
            self._add_code_of(space_of(function, each).get(each, None) for each in cells)
            return
        self._functions.append(function)
        self.holders[id(scope)] = scope
        for name, step in uses_of_globals(function):
            self._add_variable(scope, name, step=step)
        self.shapes[id(function)] = list(vars(function))
        for name in self.shapes[id(function)]:
            self._add_variable(function, name)
        for index in cells:
            self._add_variable(function, index)
            self.variables[id(function), index].names = (function.__code__.co_freevars[index],)
        defaults = {"__defaults__": function.__defaults__, "__kwdefaults__": (function.__kwdefaults__ or {}).values()}
        for name, values in defaults.items():
            if any(type(each) not in _WITHOUT_PARTS and type(each) is not str for each in values or ()):
                self._add_variable(function, name)

    def _add_class(self, cls: type) -> None:
        space = vars(cls)
        size = len(space)
        names = self.shapes[id(cls)] = _own_names(space)
        for name in names:
            self._add_variable(cls, name)
        self._checks.append(lambda: len(space) == size or _own_names(space) == names)
        self._add_code_of((*cls.__bases__, type(cls)))

    def _add_object(self, variable: Variable, value: Any) -> list[Any]:
        """Watches a container or an instance, and returns the values in it that are not variables."""
        kind = type(value)
        base = container_type(value)
        is_large = base is not None and base.__len__(value) > variable.room[0] and id(value) not in self.shapes
        if is_large or (base is None and kind is not object and not _is_record(kind)):
            self._add_leaf(variable, value)
            return []
        if is_plain_record(kind) or (kind is dict and all(type(key) in (str, int) for key in list(value))):
            self._add_holder(variable, value)
            return []
        items = _contents_of(value)
        variable.room[0] -= len(items) // 2 if base in (dict, None) else len(items)
        if base is not tuple and base is not frozenset:
            self._add_check(variable, functools.partial(_has_contents, value, items))
        return items

    def _add_holder(self, variable: Variable, value: Any) -> None:
        variable.inner.append(id(value))
        if id(value) not in self.shapes:
            self.holders[id(value)] = value
            keys = self.shapes[id(value)] = keys_of(value)
            variable.room[0] -= len(keys)
            space = value if type(value) is dict else getattr(value, "__dict__", {})
            present = list(space)
            self._checks.append(lambda: list(space) == present)
            for key in keys:
                self._add_variable(value, key, variable)

    def _add_leaf(self, variable: Variable, value: Any) -> None:
        leaf = self.leaves.get(id(value)) or self._former_leaves.get(id(value))
        if leaf is None or not leaf.is_same():
            leaf = Leaf(value, 0 if leaf is None else leaf.resizes + leaf.is_resized())
            if leaf.resizes == CHANGES_MAX:
                warn_of_changes(variable.name, f"whose length has changed {CHANGES_MAX} times")
        self.leaves[id(value)] = leaf
        if leaf.may_change:
            self._add_check(variable, leaf.is_same)
        if leaf.resizes < CHANGES_MAX and not leaf.is_whole:
            self._add_contents(variable, value)
        self._add_code_of(leaf.sample)

    def _add_contents(self, variable: Variable, value: Any) -> None:
        if self._only_lists or not may_change(type(value)):
            return
        earlier = self._former_contents.get(variable.outermost)
        contents = self.contents.get(variable.outermost) or Contents(variable.name, earlier)
        if contents.add(value, earlier):
            variable.checks.append(lambda: id(value) not in contents.changed)
            self.contents[variable.outermost] = contents


def _is_vacant(value: Any) -> bool:
    return value is None or value is UNBOUND or (issubclass(type(value), dict | WeakKeyDictionary) and not value)


def keys_of(holder: Any) -> list[Any]:
    """The keys of a dict, or the names of an instance's attributes and slots."""
    if type(holder) is dict:
        return list(holder)
    names = list(namespace_of(holder))
    for base in type(holder).__mro__:
        if "__slots__" in vars(base):
            members = list(vars(base).items())
            names += [name for name, each in members if type(each) is MemberDescriptorType and not _is_special(name)]
    return names


def _contents_of(value: Any) -> list[Any]:
    """The items of a container, and the attributes of an instance. Keys are among them."""
    base = container_type(value)
    keys = keys_of(value) if base is None or (type(value) is not base and _is_record(type(value))) else []
    contents = [*keys, *(space_of(value, key).get(key, UNBOUND) for key in keys)]
    if base is dict:
        contents += (OrderedDict if issubclass(type(value), OrderedDict) else dict).__iter__(value)
    return [*contents, *_items(base, value)] if base else contents


def _has_contents(value: Any, items: list[Any]) -> bool:
    try:
        present = value if type(value) is list else _contents_of(value)
        return len(present) == len(items) and all(map(is_, present, items))
    except RuntimeError:  # Another thread is changing it.
        return False


def _has_code(kind: type, name: str) -> bool:
    found = [type(vars(base)[name]) for base in kind.__mro__ if name in vars(base)]
    return any(hasattr(each, "__get__") and each is not MemberDescriptorType for each in found)


def _may_be_of_script(code: Any) -> bool:
    """False for a type that is written in C."""
    return type(code) is FunctionType or not code.__flags__ & _IMMUTABLE_TYPE


def is_plain_record(kind: Any) -> bool:
    """Whether the pickle of an instance consists of its attributes, so that they can be sent one by one."""
    if kind is SimpleNamespace or kind is object:
        return True
    if kind.__hash__ not in (None, object.__hash__):  # The sets and dicts that contain it would not notice a change.
        return False
    hooks = "__reduce_ex__", "__reduce__", "__getstate__", "__getattribute__", "__new__"
    is_plain = all(getattr(kind, name) is getattr(object, name) for name in hooks) and not hasattr(kind, "__setstate__")
    return is_plain and _is_record(kind) and kind not in registered and kind not in copyreg.dispatch_table


def _is_special(name: str) -> bool:
    return name.startswith("_") and name.endswith("_")


def _own_names(space: Any) -> list[str]:
    """A class's attributes, without those that Python and libraries keep there, and may add at any time."""
    return [name for name, value in list(space.items()) if not _is_special(name) or _is_method(value)]


def _is_method(value: Any) -> bool:
    return type(value) in (FunctionType, staticmethod, classmethod)


def _is_record(kind: type) -> bool:
    """Whether the attributes of the instances are the program's data, and not the state of a library."""
    return kind in _PLAIN_WRAPPERS or kind is loaded_attribute("argparse", "Namespace") or not is_of_library(kind)


def _wrapped_by(value: Any) -> list[Any] | None:
    """What a wrapper of code contains, such as a method or a remote function. None for any other value."""
    kind = type(value)
    if kind is MethodType:
        return [value.__func__, value.__self__]
    if kind is functools.partial:
        return [value.func, *value.args, *value.keywords.values()]
    if kind in WRAPPED:
        return [getattr(value, name, None) for name in WRAPPED[kind]]
    return [namespace_of(value)["__wrapped__"]] if callable(value) and "__wrapped__" in namespace_of(value) else None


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


def watch_of(code: Any, config: Config, earlier: Watch | None = None, more_code: Iterable[Any] = ()) -> Watch | None:
    """Starts to watch a function or class. None if the setting is off."""
    if not config.follow_redefinitions:
        return None
    watch = Watch(code, earlier, more_code)
    if _notebook.watches is not None:
        _notebook.watches.add(watch)
    return watch
