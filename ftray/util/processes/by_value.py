"""Pickles what the standard library cannot send to a process worker: lambdas, closures and late definitions.

Role: shell, imported on first use. A function that is sent by value uses the globals of its module in the worker, like
one that is sent by name. It brings only the main program's variables that the worker lacks, or that the program has
rebound since. They never replace a value that the worker's own code has assigned, such as its initializer.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Mapping
from functools import reduce
from importlib import import_module
from types import FunctionType
from typing import Any

from cloudpickle import cloudpickle

from ftray.base.serialization import by_value
from ftray.base.serialization.pickler import Pickler
from ftray.base.serialization.reductions import Call
from ftray.util.processes.inheritance import DEFINITIONS, MAIN_NAMES, Inheritance, has_own_module, main_globals, own


class ValuePickler(Pickler):
    def __init__(self, file: Any, on_buffer: Any, reducers: Mapping[type, Any], inheritance: Inheritance) -> None:
        super().__init__(file, on_buffer)
        self.dispatch_table |= reducers
        self._inheritance = inheritance

    def reducer_override(self, obj: Any) -> Any:
        inheritance = self._inheritance
        if inheritance.names is None or not issubclass(type(obj), FunctionType | type):
            return super().reducer_override(obj)
        is_main = obj.__module__ in MAIN_NAMES
        if is_main and (path := inheritance.name_of(obj)) and _find(path) is obj:
            space = main_globals()
            late = {name: space[name] for name in inheritance.late_globals(obj) if _is_picklable(space.get(name))}
            is_standard = path == obj.__qualname__ and not late
            return NotImplemented if is_standard else (_find, (path,), late, None, None, _add_globals)
        parts = super().reducer_override(obj)
        if parts is NotImplemented and obj.__module__ == "__mp_main__":  # cloudpickle takes it for a module.
            reducer = self._dynamic_function_reduce if type(obj) is FunctionType else cloudpickle._class_reduce
            parts = by_value.reduced(reducer(obj), obj)
        if parts is NotImplemented or type(obj) is not FunctionType:
            return parts
        module = obj.__globals__.get("__name__", "")
        if module not in MAIN_NAMES and not has_own_module(obj):
            return parts
        make, (code, _, *arguments), state, *_ = parts
        used, state[1]["__globals__"] = state[1]["__globals__"], {}
        sent = used.items() if module in MAIN_NAMES and not inheritance.is_worker else ()
        variables = {name: value for name, value in sent if not inheritance.has(name, value)}
        return make, (code, Call(_globals_of, module), *arguments), (state, variables), None, None, _set_function_state


def _is_picklable(value: object) -> bool:
    """Whether a late global can be sent. One that cannot is left out, since the initializer may provide it."""
    try:
        cloudpickle.Pickler(_Sink(), buffer_callback=lambda buffer: None).dump(value)
    except pickle.PicklingError, TypeError, RuntimeError:
        return False
    return True


class _Sink:
    def write(self, data: object) -> None:
        pass


def _globals_of(module: str) -> dict[str, Any]:
    """The globals of a module in the reader."""
    if own.inheritance is not None:
        by_value.share_globals()  # A class that arrives again then keeps what the worker has assigned to it.
    return main_globals() if module in MAIN_NAMES else vars(import_module(module))


def _find(name: str) -> Any:
    first, *others = name.split(".")
    return reduce(getattr, others, main_globals()[first])


def _add_globals(definition: object, variables: dict[str, Any]) -> None:
    for name, value in variables.items():
        if name not in main_globals():
            _assign(name, value)


def _set_function_state(function: FunctionType, state: tuple[Any, dict[str, Any]]) -> None:
    by_value.set_function_state(function, state[0])
    space = main_globals()
    given = own.inheritance
    for name, value in state[1].items():
        if name not in space or issubclass(type(value), DEFINITIONS) or (given and given.has(name, space[name])):
            _assign(name, value)


def _assign(name: str, value: object) -> None:
    main_globals()[name] = vars(sys.modules["__main__"])[name] = value
    if own.inheritance is not None:
        own.inheritance.note(name, value)
