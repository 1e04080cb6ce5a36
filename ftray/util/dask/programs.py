"""The form in which a Dask task travels and runs: a flat list of calls.

Role: the worker's side; `compiler.py` makes programs. A program consists of tuples, so the pickler needs no Python code
for it. Dask's own nodes take several times as long to pickle, and sort their inner graph again for each block.

A value is named by its *slot*: n for the result of call n, and -1 - n for input n.

Rules:
- Each call has its own progress (`run_separately`), under its number.
- A value is dropped after its last reader.
- The user's code may change a block in place. So up to the last such call, a reader gets a copy of a value that has
  later readers, as it would in a task of its own.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import lru_cache
from itertools import filterfalse
from types import CoroutineType, GeneratorType
from typing import Any

from dask.base import tokenize
from msgspec import Struct

from ftray.base.serialization.codec import deserialize
from ftray.base.serialization.pickler import is_ndarray
from ftray.base.serialization.reductions import SCALARS
from ftray.owner.shell.runtime.user_calls import each_separately, run_separately
from ftray.util.dask.shards import MemoryStore

Call = tuple[Any, tuple[Any, ...], tuple[tuple[int, int], ...], tuple[str, ...]]
"""A function, its arguments, the positions among them that take a slot's value, and the names of the last arguments.
The function may also be the pickle of an importable one, a slot, or a program with one output."""
Program = tuple[Hashable, list[Call], tuple[int, ...], int]
"""The key that errors name, the calls, the slots of the outputs, and the number of calls up to the last that may run
the user's code."""

NOTE = "in the Dask task "
FUNCTIONS_MAX = 4096

load_importable = lru_cache(FUNCTIONS_MAX)(deserialize)


def run_program(program: Program, inputs: Sequence[Any]) -> list[Any]:
    """Returns the outputs. A call's error gets a note that names the key."""
    key, calls, outputs, user_calls_end = program
    values: list[Any] = [None] * len(calls)
    values += reversed(inputs)
    last_reader = {slot: number for number, call in enumerate(calls) for _, slot in call[2]}
    last_reader.update(dict.fromkeys(outputs, len(calls)))
    try:
        for number, (function, constants, holes, names) in enumerate(calls):
            args = list(constants)
            for position, slot in holes:
                value = values[slot]
                if number < user_calls_end:
                    is_twice = type(function) is tuple and any(each is value for each in args)
                    if is_twice or last_reader[slot] != number or _is_broadcast(value):
                        value = own_copy(value)
                args[position] = value
            for _, slot in holes:
                if last_reader[slot] == number:
                    values[slot] = None
            function = values[function] if type(function) is int else function
            values[number] = run_separately(number, _call, function, args, names)
        return [_storable(values[slot]) for slot in outputs]
    except Exception as error:
        if key is not None:
            name_task(error, key)
        raise


def _call(function: Any, args: list[Any], names: tuple[str, ...]) -> Any:
    if type(function) is bytes:
        function = load_importable(function)
    elif type(function) is tuple:
        return run_program(function, args)[0]
    if names:
        return function(*args[: -len(names)], **dict(zip(names, args[-len(names) :])))
    return function(*args)


def name_task(error: BaseException, key: Hashable) -> None:
    """Adds a note with the key, unless the error names a task already."""
    if not any(str(note).startswith(NOTE) for note in getattr(error, "__notes__", ())):
        error.add_note(f"{NOTE}{key!r}")


def _is_broadcast(value: Any) -> bool:
    """Dask's `ones` and `zeros` give such read-only blocks."""
    return is_ndarray(type(value)) and not value.flags.writeable and 0 in value.strides


def own_copy(value: Any) -> Any:
    """The store of a shuffle is no block: its readers must see each other's writes."""
    is_store = type(value) is MemoryStore or str(type(value).__module__).startswith("partd.")
    if is_store or type(value) in SCALARS or callable(value) or isinstance(value, Iterator):
        return value
    return copy.copy(value) if type(value).__name__ in ("ndarray", "DataFrame", "Series") else copy.deepcopy(value)


def _storable(value: Any) -> Any:
    """Runs a coroutine or a lazy partition to its end. Neither can be pickled."""
    kind = type(value)
    if kind is CoroutineType:
        import asyncio

        return asyncio.run(value)
    is_lazy = kind in (GeneratorType, filter, filterfalse)
    if is_lazy or (str(kind.__module__).startswith("dask.") and isinstance(value, Iterator)):
        return iter(list(value))
    return value


# --- functions that the compiler puts into programs -------------------------------------------------------------------


class _ItemLabel(Struct):
    """Names the call for one item of a partition. It includes the arguments, since a partition that was computed again
    may have its items in another order."""

    name: object
    number: int
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.number} {tokenize(self.args, self.kwargs)}"


def for_each_item(function: Callable[..., Any]) -> Any:
    """Gives each call of a function that a bag applies its own progress."""
    return each_separately(_ItemLabel, None, function)


def with_values(run: Callable[[dict[Any, Any]], Any], keys: tuple[Hashable, ...], /, *values: Any) -> Any:
    """Calls a node that takes its inputs by key."""
    return run(dict(zip(keys, values)))


def as_list(*items: Any) -> list[Any]:
    return list(map(_storable, items))


def fetch(ref: Any) -> Any:
    """Stands for a persisted result in a graph, so that any scheduler gets its value. ftray's passes the reference."""
    from ftray.api.objects import get
    from ftray.util.pool_values import writable

    return writable(get(ref))
