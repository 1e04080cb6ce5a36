"""The worker side of an executor call: runs the initializer, loads the function once, and calls it.

Role: runs inside tasks, and defines the names that both sides share. A function is sent as its pickle and cached by
those bytes, so only the arguments are new in each call. A stateful callable (a bound method, a closure, a callable
object) is sent as a value with every call.

Rules:
- All caches are bounded, because a worker may serve many executors. It then undoes what a call has inherited.
- An executor has workers of its own (`own_workers.py`), except joblib's without an initializer.
- `call` and `call_chunk` serve checkpointed calls, which are named by their arguments and so inherit nothing.

Rejected: exporting each function as its own remote function (a program that submits closures would fill the GCS, and an
initializer would have no place to run).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from ftray.base import caller_settings, system
from ftray.base.serialization.reductions import SCALARS
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.shell.runtime.current_directory import current_directory
from ftray.owner.shell.runtime.user_calls import SeparateCalls, run_separately
from ftray.util.batches import name_of
from ftray.util.inheritance import Heir, Share
from ftray.util.own_workers import reserve_worker
from ftray.util.pool_values import Packed, load_function, sent, unpack, writable

FUNCTIONS_MAX = 512
"""Size of a worker's function cache."""
EXECUTORS_MAX = 8
"""Number of executors whose state a worker remembers."""

_load_cached = lru_cache(FUNCTIONS_MAX)(load_function)


class _Served:
    """What a worker keeps for one executor."""

    def __init__(self) -> None:
        self.heir = Heir()
        self._is_initialized = False
        self._failure: BaseException | None = None
        self._directory = ""
        """The directory that the initializer has entered, if any. The worker leaves it before each task."""
        self._settings = b""
        """The same for the decimal context and the locale."""

    def initialize(self, initializer: Packed, share: Share) -> None:
        """Runs the initializer, unless it has run. Raises InitializerFailed."""
        if not self._is_initialized:
            reserve_worker()
            directory, settings = current_directory(), caller_settings.for_call()
            try:
                self.heir.enter(share, lambda: _run_initializer(*unpack(initializer)))
            except (Exception, SystemExit) as error:
                self._failure = error
            self._is_initialized = True
            self._directory = "" if current_directory() == directory else current_directory()
            self._settings = b"" if caller_settings.for_call() == settings else caller_settings.for_call()
        elif self._directory:
            system.chdir(self._directory)
        if self._settings:
            caller_settings.enter(self._settings)
        if self._failure is not None:
            raise InitializerFailed("the executor's initializer failed in this worker") from self._failure


_served: OrderedDict[bytes, _Served] = OrderedDict()


class InitializerFailed(Exception):
    """An executor's initializer raised in this worker. Its exception is the cause."""


def call(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Runs one call. An array that is itself an argument arrives as that of a task does."""
    if kwargs or not SCALARS.issuperset(map(type, args)):
        args, kwargs = tuple(map(writable, args)), {name: writable(each) for name, each in kwargs.items()}
    return _prepared(function)(*args, **kwargs)


def call_chunk(function: Any, chunk: list[tuple[Any, ...]], /) -> list[Any]:
    """Runs several calls of one function in one task. Returns the results or raises the first error."""
    function = _prepared(function)
    with SeparateCalls(chunk) as calls:
        return [function(*args) for args in calls]


def call_inheriting(key: bytes, setup: Any, share: Share, is_chunk: bool, /, *args: Any, **kwargs: Any) -> Any:
    """Runs `call` or `call_chunk` for the executor `key`. `setup` is None in a shared worker. Else it begins with the
    initializer and the share of that."""
    if (served := _served.get(key)) is None:
        served = _served[key] = _Served()
        if len(_served) > EXECUTORS_MAX:
            _served.popitem(last=False)
    try:
        if setup is not None:
            served.initialize(*setup[:2])
        served.heir.enter(share)
        result = call_chunk(*args) if is_chunk else call(*args, **kwargs)
        return result if type(result) in SCALARS else sent(result)
    finally:
        if setup is None:
            served.heir.leave()


def _run_initializer(function: Callable[..., Any] | None, args: tuple[Any, ...]) -> None:
    if function is not None:
        run_separately("initializer", _prepared(function), *args)


def _prepared(function: Any) -> Any:
    """Loads a function that is a pickle. Makes errors and logs name it rather than the wrapper."""
    if type(function) is bytes:
        function = _load_cached(function)
    context = current_task.get()
    if context is not None:
        context.function_name = name_of(function)
    return function
