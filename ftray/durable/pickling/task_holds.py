"""Finds the locks, permits and queue items that suspended asyncio tasks have taken and would give back.

Role: shell. asyncio records no owner, so the evidence is in each coroutine: the exits of its open `async with` blocks,
and a call of `release` or `task_done` that lies ahead of it.

Rejected: taking every lock for a task's (one method may acquire it, and a later call release it); wrapping asyncio's
`acquire` (it would slow every library in the process, and miss a permit that a method hands to a task).
"""

from __future__ import annotations

import asyncio
import dis
import gc
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack
from functools import lru_cache
from inspect import getattr_static
from itertools import pairwise
from types import AsyncGeneratorType, CodeType, CoroutineType, FunctionType, MethodType
from typing import Any, NamedTuple

from ftray.durable.pickling.background import all_tasks

_TAKING = ("acquire", "get", "get_nowait")
_GIVING = ("release", "task_done")

Path = tuple[Any, ...]
"""A local variable or a `_Constant`, then what is read from it: names of attributes, and paths of subscripts."""


class _Constant(NamedTuple):
    value: str | int


class _Use(NamedTuple):
    offset: int
    line: int | None
    gives: bool


def holds_of_tasks() -> Counter[int]:
    """Counts, by the identity of each primitive, how often the tasks of this thread's loop hold it."""
    holds: Counter[int] = Counter()
    for task in all_tasks():
        own: Counter[int] = Counter()
        _count(task.get_coro(), own)
        holds.update(+own)
    return holds


def _count(coroutine: Any, holds: Counter[int]) -> None:
    """Counts the holds of a coroutine or async generator, and of those that it awaits."""
    if isinstance(coroutine, CoroutineType):
        frame, awaited = coroutine.cr_frame, coroutine.cr_await
    elif isinstance(coroutine, AsyncGeneratorType):
        frame, awaited = coroutine.ag_frame, coroutine.ag_await
    else:
        return
    if frame is None:
        return
    if frame.f_code in (asyncio.Lock.__aenter__.__code__, asyncio.Condition.wait.__code__):
        holds[_identity(frame.f_locals["self"])] -= 1  # Its block is open, but it waits for the lock.
        return
    for manager in _open_managers(coroutine):
        _count_manager(manager, holds)
    for path in _owed(frame.f_code, frame.f_lasti, frame.f_lineno):
        holds[_identity(_follow(path, frame.f_locals))] += 1
    _count(awaited, holds)


def _count_manager(manager: Any, holds: Counter[int]) -> None:
    holds[_identity(manager)] += 1
    _count(getattr_static(manager, "gen", None), holds)  # from `asynccontextmanager`
    if isinstance(manager, AsyncExitStack):
        for _, callback in vars(manager)["_exit_callbacks"]:
            if type(callback) is MethodType:
                _count_manager(callback.__self__, holds)


def _follow(path: Path, variables: Mapping[str, Any]) -> Any:
    """The value at the end of a path, or None. Properties are not called, and missing entries are not created."""
    start, *steps = path
    value: Any = start.value if isinstance(start, _Constant) else variables.get(start)
    for step in steps:
        if isinstance(step, str):
            value = getattr_static(value, step, None)
            continue
        key = _follow(step, variables)
        try:
            value = value[key] if type(value) in (list, tuple) else dict.get(value, key)
        except (IndexError, TypeError):
            return None
    return value


def _identity(primitive: Any) -> int:
    return id(vars(primitive)["_lock"] if isinstance(primitive, asyncio.Condition) else primitive)


def _open_managers(coroutine: Any) -> Iterator[Any]:
    """Yields the managers whose `__aexit__` is on the stack: as a method, or since Python 3.14 before its instance."""
    for value, following in pairwise([*gc.get_referents(coroutine), None]):
        if type(value) is MethodType and getattr(value, "__name__", "") == "__aexit__":
            yield value.__self__
        elif type(value) is FunctionType and getattr(type(following), "__aexit__", None) is value:
            yield following


@lru_cache(maxsize=1024)
def _owed(code: CodeType, offset: int, line: int) -> list[Path]:
    """Returns what code that is suspended here gives back next, having taken it or in a `finally` block."""
    owed = []
    for path, uses in _uses_in(code).items():
        before = [use for use in uses if use.offset < offset]
        ahead = uses[len(before) :]
        if not ahead or not ahead[0].gives:
            continue
        if before:
            is_owed = not before[-1].gives and before[-1].line != line
        else:  # A `finally` block is compiled twice.
            is_owed = any(use.line == ahead[0].line for use in ahead[1:])
        if is_owed:
            owed.append(path)
    return owed


def _uses_in(code: CodeType) -> dict[Path, list[_Use]]:
    uses: dict[Path, list[_Use]] = {}
    path: Path = ()
    below: Path = ()  # the value under that of `path` on the stack
    for step in dis.get_instructions(code):
        if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
            for name in step.argval if type(step.argval) is tuple else (step.argval,):
                below, path = path, (name,)
        elif step.opname in ("LOAD_CONST", "LOAD_SMALL_INT") and type(step.argval) in (str, int):
            below, path = path, (_Constant(step.argval),)
        elif below and path and (step.opname == "BINARY_SUBSCR" or step.argrepr == "[]"):
            below, path = (), (*below, path)
        elif path and step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            if step.argval in (*_TAKING, *_GIVING):
                line = step.positions.lineno if step.positions else None
                uses.setdefault(path, []).append(_Use(step.offset, line, step.argval in _GIVING))
            path += (step.argval,)
        elif step.opname != "EXTENDED_ARG":
            path = ()
    return uses
