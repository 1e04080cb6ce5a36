"""Gives each of the calls that Dask has joined into one task its own progress.

Role: rewrites the worker's copy of a task. Dask joins calls by nesting tasks, by putting a graph into a task, and by
applying a function to each item of a bag's partition. A call is named by its path in the task, because the order in
which Dask runs an inner graph may differ between processes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import filterfalse
from types import BuiltinFunctionType
from typing import Any

from dask.base import tokenize
from dask.core import istask
from msgspec import Struct

from ftray.owner.shell.runtime.user_calls import each_separately, run_separately
from ftray.util.dask.graph import HAS_GRAPH_NODES, OldTask

if HAS_GRAPH_NODES:
    from dask._task_spec import GraphNode, Task

Path = tuple[Any, ...]
_FOR_EACH_ITEM = frozenset(("map_chunk", "starmap_chunk", "filter", "remove"))
"""The functions of `_PACKAGES` that apply their first argument to each item of a partition."""
_PACKAGES = frozenset(("dask", "builtins", "toolz", "cytoolz"))


class _RepeatedLabel(Struct):
    """Names one of several calls of a function. It includes the arguments, since a partition that was computed again
    may have its items in another order."""

    path: Path
    number: int
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.path} {self.number} {tokenize(self.args, self.kwargs)}"


class _Step:
    """Stands for the function of an inner task."""

    __slots__ = ("function", "path")

    def __init__(self, function: Callable[..., Any], path: Path) -> None:
        self.function = function
        self.path = path

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return run_separately(self.path, self.function, *args, **kwargs)


def with_separate_calls(run: Any) -> Any:
    """A node's `run` whose inner calls are told apart. The outermost function remains the node's own call."""
    if isinstance(run, OldTask):
        return OldTask(_separate_old(run.task, ()))
    if HAS_GRAPH_NODES:
        _separate_new(run, ())
    return run


def is_lazy_partition(value: Any) -> bool:
    """Whether a value is an iterator that may still call a separated function, which cannot leave its task."""
    kind = type(value)
    return kind in (filter, filterfalse) or (_package(kind) == "dask" and isinstance(value, Iterator))


def _with_separate_items(function: Any, args: tuple[Any, ...], path: Path) -> tuple[Any, ...]:
    if getattr(function, "__name__", None) not in _FOR_EACH_ITEM or _package(function) not in _PACKAGES or not args:
        return args
    applied = args[0]
    if not callable(applied) or type(applied) is BuiltinFunctionType or _package(type(applied)) == "dask":
        return args
    return (each_separately(_RepeatedLabel, path, applied), *args[1:])


def _package(value: Any) -> str:
    return str(getattr(value, "__module__", "")).partition(".")[0]


def _separate_new(part: Any, path: Path) -> None:
    if isinstance(part, Task):
        for name, each in (*enumerate(part.args), *part.kwargs.items()):
            _separate_new(each, (*path, name))
        function = part.func
        if type(function) is _Step:  # The same object is at several places of the task.
            if function.path:
                part.func = _Step(each_separately(_RepeatedLabel, function.path, function.function), ())
        elif type(part) is Task:  # Its subclasses only build containers.
            part.args = _with_separate_items(function, part.args, path)
            if path:
                part.func = _Step(_separate_subgraph(function), path)
            else:
                part.func = _separate_subgraph(function)
    elif type(part) is dict and part and isinstance(next(iter(part.values())), GraphNode):
        for key, each in part.items():
            _separate_new(each, (*path, key))


def _separate_old(part: Any, path: Path) -> Any:
    if type(part) is list:
        return [_separate_old(each, (*path, index)) for index, each in enumerate(part)]
    if type(part) is not tuple or not istask(part):
        return part
    function = _separate_subgraph(part[0])
    args = _with_separate_items(function, tuple(_separate_old(list(part[1:]), path)), path)
    return (_Step(function, path) if path else function, *args)


def _separate_subgraph(function: Any) -> Any:
    """Applies the separation to the steps inside a `SubgraphCallable`. Before 2025, Dask makes one callable of the
    steps of a block."""
    kind = type(function)
    if kind.__name__ != "SubgraphCallable" or _package(kind) != "dask":
        return function
    graph = {key: _separate_old(each, (key,)) for key, each in function.dsk.items()}
    return kind(graph, function.outkey, function.inkeys, function.name)
