"""Finds the innermost part of a value that can't be pickled, and builds an error that names it.

Role: called after pickling fails (`explain`) or on request (`culprits`), with a function that tries to pickle a part.
The search descends into containers, attributes, closures, globals and constructor arguments, always into a part that
fails alone, until all of a part's children succeed. Parts are bisected, so a level costs about two pickles of it.

Rules: bounded (depth, tries, bytes), safe against cycles, and never raises because of user code. If the search gives
up, the path found so far is still correct.

Rejected: observing the pickler (the C pickler does not report when an object ends, so the path is unknown); the pure
Python pickler (it does, but cloudpickle is not built on it); the first failing attribute by name (it blames a back link
to a parent).
"""

from __future__ import annotations

import copyreg
import functools
import pickle
import reprlib
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

from ftray.base.serialization.by_value import TABLE
from ftray.base.serialization.class_skeletons import remedy_for
from ftray.base.serialization.deferred_names import annotations_of
from ftray.base.serialization.instructions import uses_of_globals
from ftray.base.serialization.pickler import registered
from ftray.base.serialization.reached_code import WRAPPED
from ftray.base.serialization.reductions import WithReducer
from ftray.exceptions import SerializationError, has_own_reducer

Part = tuple[str, Any]
"""What to append to the path, and the value there."""
Trail = tuple[Part, ...]
"""The parts from the outermost inwards. Their names form the path."""
Attempt = Callable[[Any], tuple[Exception | None, int]]
"""Tries to pickle. Returns the error or None, and the bytes produced."""

DEPTH_MAX = 40
TRIES_MAX = 3_000
TRIED_BYTES_MAX = 1 << 29
ITEMS_MAX = 1_000_000

_REMEDY = "Leave it out, create it inside the task, or give its class a `__reduce__` or `__getstate__`."


def explain(parts: list[Part], error: Exception, attempt: Attempt) -> SerializationError:
    """The error to raise when pickling `parts` (names and values, one or more) together failed with `error`."""
    parts = [(name, value.value if type(value) is WithReducer else value) for name, value in parts]
    names = ", ".join(name for name, _ in parts[:3])
    if _is_recursion(error):
        names = next((name for name, value in parts if _is_recursion(attempt(value)[0])), names)
        return SerializationError(
            f"{names}: nests too deeply to be pickled, or a `__reduce__` in it recurses infinitely. Flatten it (into a "
            f"list, say), or raise `sys.setrecursionlimit()`, which is {sys.getrecursionlimit()}.",
            names,
        )
    search = _Search(attempt, DEPTH_MAX)
    # If no part fails alone, the failure did not recur: report the original error.
    trail: Trail = ((names, None),)
    try:
        trail, error = search.among(parts, (), 0) or search.best or (trail, error)
    except _SearchLimitError:
        trail, error = search.best or (trail, error)
    except Exception:  # a search must not replace the error it is to explain
        trail = search.best[0] if search.best else trail
    path = "".join(name for name, _ in trail)
    return SerializationError(f"{path}: {describe_error(error)}. {_remedy(trail)}", path)


def _remedy(trail: Trail) -> str:
    """A class on the path is sent by value, since its parts would not be pickled otherwise."""
    kind = next((value for _, value in trail if issubclass(type(value), type)), None)
    if kind is None:
        return _REMEDY
    otherwise = "" if kind is trail[-1][1] else " Or leave that part out, and create it inside the task."
    return remedy_for(kind.__name__) + otherwise


def culprits(value: Any, name: str, attempt: Attempt, depth_max: int) -> list[tuple[Trail, Exception]]:
    """Each unpicklable part of a value, at most `depth_max` levels deep, and its error.

    Empty if the value can be pickled. Never raises.
    """
    error, _ = attempt(value)
    if error is None:
        return []
    search = _Search(attempt, depth_max)
    trail: Trail = ((name, value),)
    found: list[tuple[Trail, Exception]] = []
    if depth_max > 0 and not _is_recursion(error):
        try:
            for part in list(islice(parts_of(value), ITEMS_MAX)):
                found += filter(None, [search.among([part], trail, 1)])
        except _SearchLimitError:
            found += filter(None, [search.best])
        except Exception:
            pass  # what was found so far is right
    return found or [(trail, error)]


def _is_recursion(error: BaseException | None) -> bool:
    return isinstance(error, RecursionError) or (error is not None and isinstance(error.__cause__, RecursionError))


def text_of(error: BaseException) -> str:
    """`str(error)`, or nothing when its `__str__` raises."""
    try:
        return str(error)
    except Exception:
        return ""


def describe_error(error: BaseException) -> str:
    """An error's text, with its type name unless that adds nothing."""
    text = text_of(error).rstrip(".")
    if text and isinstance(error, (TypeError, pickle.PicklingError)):
        return text
    return type(error).__name__ + (f": {text}" if text else "")


class _SearchLimitError(Exception):
    """The bounds are reached."""


class _Search:
    __slots__ = ("_attempt", "_bytes", "_depth_max", "_seen", "_tries", "best")

    def __init__(self, attempt: Attempt, depth_max: int) -> None:
        self._attempt = attempt
        self._depth_max = depth_max
        self._tries = TRIES_MAX
        self._bytes = TRIED_BYTES_MAX
        self._seen: dict[int, Any] = {}  # keeps visited objects alive, so that their ids are not reused
        self.best: tuple[Trail, Exception] | None = None

    def _why(self, value: Any) -> Exception | None:
        if self._tries <= 0 or self._bytes <= 0:
            raise _SearchLimitError
        error, size = self._attempt(value)
        self._tries -= 1
        self._bytes -= size
        return error

    def _first_failing(self, parts: list[Part], start: int) -> int | None:
        """The index of the first failing part from `start` on, by bisection; None if they pickle together."""
        low = start
        high = len(parts)
        if low == high or self._why([value for _, value in parts[low:high]]) is None:
            return None
        while high - low > 1:
            middle = (low + high) // 2
            if self._why([value for _, value in parts[low:middle]]) is not None:
                high = middle
            else:
                low = middle
        return low

    def among(self, parts: list[Part], trail: Trail, depth: int) -> tuple[Trail, Exception] | None:
        """The innermost culprit in these parts; None if there is none that was not already visited."""
        start = 0
        while (index := self._first_failing(parts, start)) is not None:
            start = index + 1
            value = parts[index][1]
            error = self._why(value)
            if error is None or id(value) in self._seen:
                continue
            self._seen[id(value)] = value
            way = (*trail, parts[index])
            if _is_recursion(error):
                return way, error
            found = self._inside(value, way, error, depth)
            if found is not None:
                return found
        return None

    def _inside(self, value: Any, trail: Trail, error: Exception, depth: int) -> tuple[Trail, Exception] | None:
        self.best = trail, error
        if depth >= self._depth_max:
            return trail, error
        parts = list(islice(parts_of(value), ITEMS_MAX))
        found = self.among(parts, trail, depth + 1)
        if found is None and self._first_failing(parts, 0) is None:
            return trail, error  # all its parts pickle, so it is the culprit
        return found


def parts_of(value: Any) -> Iterator[Part]:
    """The parts that pickling a value visits, as far as known. Ends early if the value's code raises."""
    try:
        yield from _parts(value)
    except Exception:  # its own __reduce__ or __iter__ raised, so it is the culprit
        return


def _parts(value: Any) -> Iterator[Part]:
    kind = type(value)
    if kind in registered:
        yield from _reduced_parts(value)
    elif kind in (dict, list, tuple, set, frozenset):
        yield from _container_parts(value)
    elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
        yield from ((f".{name}", item) for name, item in zip(kind._fields, value))
    elif kind is FunctionType:
        yield from _function_parts(value)
    elif kind is MethodType:
        yield from ((".__self__", value.__self__), (".__func__", value.__func__))
    elif kind is CellType:
        yield "", value.cell_contents
    elif kind is functools.partial:
        yield ".func", value.func
        yield from ((f".args[{i}]", item) for i, item in enumerate(value.args))
        yield from ((f".keywords[{name!r}]", item) for name, item in value.keywords.items())
    elif kind in WRAPPED and kind is not functools.cached_property:  # That one has a reducer.
        yield from (("", getattr(value, name)) for name in WRAPPED[kind])
    elif issubclass(kind, type):
        yield from ((f": attribute {name!r}", item) for name, item in vars(value).items() if name not in _OF_CLASSES)
        yield from ((f": base {base.__name__}", base) for base in value.__bases__)
    elif kind is not ModuleType:
        yield from _reduced_parts(value)


def _container_parts(value: Any) -> Iterator[Part]:
    if isinstance(value, dict):
        yield from ((f"[{_short(key)}]", item) for key, item in value.items())
        yield from ((f": key {_short(key)}", key) for key in value)
    elif isinstance(value, list | tuple):
        yield from ((f"[{i}]", item) for i, item in enumerate(value))
    else:
        yield from ((f": element {_short(item)}", item) for item in value)


_OF_CLASSES = frozenset(("__dict__", "__weakref__", "__doc__", "__module__", "__qualname__", "_abc_impl"))


def _function_parts(function: FunctionType) -> Iterator[Part]:
    code = function.__code__
    for name, cell in zip(code.co_freevars, function.__closure__ or ()):
        try:
            yield f": closure variable {name!r}", cell.cell_contents
        except ValueError:
            pass  # not assigned yet
    for name in dict(uses_of_globals(function)):
        if name in function.__globals__:
            yield f": global {name!r}", function.__globals__[name]
    defaults = function.__defaults__ or ()
    names = code.co_varnames[code.co_argcount - len(defaults) : code.co_argcount]
    for name, default in [*zip(names, defaults), *(function.__kwdefaults__ or {}).items()]:
        yield f": default of {name!r}", default
    yield from ((f".{name}", item) for name, item in vars(function).items())
    yield from ((f": annotation of {name!r}", item) for name, item in annotations_of(function).items())


def _reduced_parts(value: Any) -> Iterator[Part]:
    kind = type(value)
    reducer = registered.get(kind) or TABLE.get(kind)
    if reducer is None and (not issubclass(kind, BaseException) or has_own_reducer(kind)):
        reducer = copyreg.dispatch_table.get(kind)
    reduced = reducer(value) if reducer is not None else value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if not isinstance(reduced, tuple):
        return
    function, args, *optional = reduced
    state, items, pairs = (*optional, None, None, None)[:3]
    yield from _state_parts(state)
    yield from ((f"[{i}]", item) for i, item in enumerate(items or ()))
    for key, item in pairs or ():
        yield f"[{_short(key)}]", item
        yield f": key {_short(key)}", key
    own = args[1:] if getattr(function, "__name__", "") in ("__newobj__", "__newobj_ex__") else args
    yield from ((f": constructor argument {i + 1}", item) for i, item in enumerate(own))
    yield f": class {type(value).__name__}", type(value)
    yield ": the function that rebuilds it", function


def _state_parts(state: Any) -> Iterator[Part]:
    """The parts of an object's pickled state: a dict of attributes, a pair of them (with slots), or any other value."""
    if isinstance(state, dict):
        yield from (_attribute(name, item) for name, item in state.items())
    elif isinstance(state, tuple) and len(state) == 2 and all(isinstance(half, dict | None) for half in state):
        yield from (_attribute(name, item) for half in state if half for name, item in half.items())
    elif state is not None:
        yield ": state", state


def _attribute(name: str, value: Any) -> Part:
    """Leaves the attribute out of the path if its value is the internal storage of one of ftray's containers."""
    return "" if "__ftray_internal__" in vars(type(value)) else f".{name}", value


def _short(value: Any) -> str:
    try:
        return reprlib.repr(value)
    except Exception:
        return f"<{type(value).__name__}>"
