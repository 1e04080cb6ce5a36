"""The worker side of an executor call: runs the initializer, loads the function once, and calls it.

Role: runs inside tasks, and defines the names that both sides share. A function is sent as its pickle and cached by
those bytes, so only the arguments are new in each call. A stateful callable (a bound method, a closure, a callable
object) is sent as a value with every call.

Rules: all caches are bounded, because a worker serves many executors.

Rejected: exporting each function as its own remote function (a program that submits closures would fill the GCS, and an
initializer would have no place to run).
"""

from __future__ import annotations

import functools
from collections import OrderedDict
from collections.abc import Callable, Iterable
from types import FunctionType, MethodType
from typing import Any

from ftray.base import system
from ftray.base.serialization.by_value import arrivals_of
from ftray.base.serialization.codec import deserialize
from ftray.features.core import get_core
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.shell.runtime.current_directory import current_directory
from ftray.owner.shell.runtime.user_calls import SeparateCalls, run_separately

FUNCTIONS_MAX = 512
"""Size of a worker's function cache."""
EXECUTORS_MAX = 64
"""Number of executors whose initializer run a worker remembers."""

_functions: OrderedDict[tuple[bytes, bytes], Callable[..., Any]] = OrderedDict()
_initialized: OrderedDict[bytes, Callable[..., Any] | BaseException] = OrderedDict()
"""Each executor's initializer, once it has run here, or the exception that it raised."""


class _InitializedClass:
    """What an initializer has assigned to a class of the main script. Each pickle with that class overwrites it."""

    def __init__(self, cls: type, before: dict[str, Any]) -> None:
        self._cls = cls
        self._arrivals = arrivals_of(cls)
        self._assigned = {name: value for name, value in vars(cls).items() if before.get(name, value) is not value}

    def restore(self) -> None:
        if self._arrivals != arrivals_of(self._cls):
            self._arrivals = arrivals_of(self._cls)
            for name, value in self._assigned.items():
                setattr(self._cls, name, value)


_classes: dict[bytes, list[_InitializedClass]] = {}
"""The classes that each initializer in `_initialized` uses."""
_directories: dict[bytes, str] = {}
"""The directory that each initializer has entered, if any. The worker leaves it before each task."""


class InitializerFailed(Exception):
    """An executor's initializer raised in this worker. Its exception is the cause."""


def call(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Runs one call of an executor that has no initializer."""
    return _prepared(b"", function)(*args, **kwargs)


def call_chunk(function: Any, chunk: list[tuple[Any, ...]], /) -> list[Any]:
    """Runs several calls of one function in one task. Returns the results or raises the first error."""
    function = _prepared(b"", function)
    with SeparateCalls(chunk) as calls:
        return [function(*args) for args in calls]


def call_initialized(key: bytes, initializer: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Runs one call of an executor that has an initializer. `initializer` is the pickled function and arguments, or a
    list with a reference to that pickle."""
    initialized = _initialize(key, initializer)
    _share_globals(initialized, (function, *args, *kwargs.values()))
    return _prepared(key, function)(*args, **kwargs)


def call_chunk_initialized(key: bytes, initializer: Any, function: Any, chunk: list[tuple[Any, ...]], /) -> list[Any]:
    """Like `call_chunk`, for an executor that has an initializer."""
    initialized = _initialize(key, initializer)
    _share_globals(initialized, (function, *(each for args in chunk for each in args)))
    function = _prepared(key, function)
    with SeparateCalls(chunk) as calls:
        return [function(*args) for args in calls]


def _prepared(key: bytes, function: Any) -> Any:
    """Loads a function that is a pickle. Makes errors and logs name it rather than the wrapper."""
    if type(function) is bytes:
        function = _loaded(key, function)
    for each in _classes.get(key, ()):
        each.restore()
    context = current_task.get()
    if context is not None:
        context.function_name = name_of(function)
    return function


def name_of(function: Any) -> str:
    """Returns a non-empty name for a callable, for use in errors."""
    while isinstance(function, functools.partial):
        function = function.func
    name = getattr(function, "__name__", None)
    return name if isinstance(name, str) and name else type(function).__name__


def _loaded(key: bytes, data: bytes) -> Callable[..., Any]:
    function = _functions.get((key, data))
    if function is None:
        made: Callable[..., Any] = deserialize(data)
        get_core().functions.versions.on_loaded(made, data)
        initializer = _initialized.get(key)
        if callable(initializer):
            _share_globals(initializer, (made,))
        function = _functions[key, data] = made
        if len(_functions) > FUNCTIONS_MAX:
            _functions.popitem(last=False)
    return function


def _initialize(key: bytes, initializer: Any) -> Callable[..., Any]:
    """Runs the executor's initializer once in this worker, and returns it. Raises InitializerFailed."""
    done = _initialized.get(key)
    if done is None:
        if type(initializer) is list:
            import ftray

            initializer = ftray.get(initializer[0])
        function: Any = None
        try:
            function, args = deserialize(initializer)
            before = {cls: dict(vars(cls)) for cls in _classes_of(function)}
            directory = current_directory()
            run_separately("initializer", _prepared(key, function), *args)
            if current_directory() not in (directory, ""):
                _directories[key] = current_directory()
            _classes[key] = [_InitializedClass(*each) for each in before.items()]
            done = function
        except (Exception, SystemExit) as error:
            done = error
        _initialized[key] = done
        if len(_initialized) > EXECUTORS_MAX:
            oldest = _initialized.popitem(last=False)[0]
            _classes.pop(oldest, None)
            _directories.pop(oldest, None)
    elif key in _directories:
        system.chdir(_directories[key])
    if isinstance(done, BaseException):
        raise InitializerFailed("the executor's initializer failed in this worker") from done
    return done


def _classes_of(initializer: Any) -> list[type]:
    """The classes that an initializer names or is a method of, as far as they were sent by value."""
    used: list[Any] = [getattr(initializer, "__self__", None)]
    used += [value for variables in _globals_of(initializer, "") for value in variables.values()]
    return [each for each in used if issubclass(type(each), type) and arrivals_of(each)]


def _share_globals(initializer: Any, things: Iterable[Any]) -> None:
    """Copies the initializer's globals to functions and methods from the same script.

    Functions and classes of the main script are pickled by value, each with a copy of the globals that it uses. All
    others are pickled by reference and share their module's globals.
    """
    for ours in _globals_of(initializer, ""):
        module = ours.get("__name__")
        for thing in things:
            if type(thing) not in _DATA:
                for theirs in _globals_of(thing, module):
                    if ours is not theirs and theirs.get("__name__") == module:
                        theirs.update({name: value for name, value in ours.items() if name[:2] != "__"})


def _globals_of(thing: Any, module: Any) -> list[dict[str, Any]]:
    """The global variables of a function, or of the methods of an object whose class is from `module`."""
    while isinstance(thing, functools.partial):
        thing = thing.func
    if isinstance(thing, MethodType):
        thing = thing.__func__
    if type(thing) is _CACHED_FUNCTION:
        thing = thing.__wrapped__
    if isinstance(thing, FunctionType):
        return [thing.__globals__]
    kind = thing if isinstance(thing, type) else type(thing)
    if kind.__module__ != module:
        return []
    methods = [each for base in kind.__mro__ for each in vars(base).values() if isinstance(each, FunctionType)]
    return list({id(each.__globals__): each.__globals__ for each in methods}.values())


_CACHED_FUNCTION: Any = type(functools.cache(name_of))
_DATA = frozenset((type(None), bool, int, float, str, bytes, list, tuple, dict, set))
