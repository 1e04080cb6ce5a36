"""Turns the tasks of a Dask graph into programs (`programs.py`).

Role: the program's side. Nested tasks and the inner graphs of fused tasks become one list of calls. A reference among
the arguments becomes a dependency. Each function is pickled once for the whole graph.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import BuiltinFunctionType, FunctionType
from typing import Any

from dask._task_spec import Alias, DataNode, GraphNode, Task, TaskRef

from ftray.base.origins import is_users_module
from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.reductions import SCALARS, WithReducer
from ftray.exceptions import SerializationError
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util.dask.graph import Key, Node, package_of
from ftray.util.dask.programs import Call, fetch, for_each_item, with_values
from ftray.util.dask.values import reduce_constant

PICKLE_BYTES_MAX = 16 * 1024
"""A function with a larger pickle stays an ordinary argument, which ftray stores once."""
_LIBRARIES = frozenset(("builtins", "_operator", "cytoolz", "dask", "ftray", "numpy", "toolz", "xarray"))
"""The packages of which the collections build their graphs. Their functions leave blocks as they are."""
_FOR_EACH_ITEM = frozenset(("map_chunk", "starmap_chunk", "filter", "remove"))
"""The library functions that apply their first argument to each item of a partition."""
_IN_PLACE = frozenset(("copy", "inplace", "out", "overwrite_input"))
"""The keywords with which a library function may change a block too."""
_FUNCTION_KINDS = (FunctionType, BuiltinFunctionType, type, partial)
_P2P = (
    "Dask's 'p2p' method needs the scheduler process of dask.distributed, which ftray does not have. Use the method "
    "'tasks', or leave the choice to Dask"
)


class Slot(int):
    """An operand that is the value of a slot, and not a constant."""

    __slots__ = ()


@dataclass(slots=True)
class Function:
    """What is known of a callable in the graph."""

    value: Any
    name: str
    """Empty for the user's code."""
    pickle: bytes | None = None
    is_importable: bool = False


class Compiler:
    """Compiles the nodes of one graph. Without `pickles`, functions stay objects, as the keys of checkpoints need."""

    def __init__(self, graph: dict[Key, Node], pickles: bool, on_library_call: Callable[..., None]) -> None:
        self._graph = graph
        self._pickles = pickles
        self._on_library_call = on_library_call
        self._functions: dict[int, Function] = {}
        self._key: Key = None
        self._inputs: dict[Key, Any] = {}
        self._calls: list[Call] = []
        self._has_user_code = False

    def compile(self, key: Key, node: Node) -> None:
        """Sets a task's program. Its inputs are the stores of its shuffles, and then the keys that it needs."""
        stores = tuple(node.shuffle.stores) if node.shuffle else ()
        keys = (*stores, *node.needs)
        self._key = key
        self._inputs = inputs = {each: Slot(-1 - number) for number, each in enumerate(keys)}
        calls: list[Call] = []
        self._calls = calls
        self._has_user_code = False
        if isinstance(node.run, GraphNode):
            result = self._operand(node.run, inputs)
        else:
            result = self._emit(with_values, [node.run, keys, *inputs.values()])
        if len(inputs) > len(keys):
            node.needs = tuple(inputs)[len(stores) :]
        if type(result) is not Slot:
            result = self._constant(result)
        if not calls and len(inputs) == 1 and not stores:
            node.run = None
            node.target = node.needs[0]
        else:
            node.program = key, calls, (int(result),), len(calls) if self._has_user_code else 0

    # --- operands ----------------------------------------------------------------------------------------------------

    def _operand(self, part: Any, scope: Mapping[Key, Any]) -> Any:
        """The operand for a part of a task."""
        kind = type(part)
        if kind in SCALARS:
            return part
        if kind is DataNode:
            return self._literal(part.value)
        if isinstance(part, TaskRef):
            return scope[part.key]
        if not isinstance(part, GraphNode):
            return self._literal(part)
        if kind is Alias:
            return scope[part.target]
        if kind.__call__ is not Task.__call__:
            keys = tuple(part.dependencies)
            return self._emit(with_values, [part, keys, *(scope[key] for key in keys)])
        args = part.args
        if self._describe(part.func).name == "_execute_subgraph" and type(args[0]) is dict and not part.kwargs:
            inner = dict(zip(args[2], [self._operand(each, scope) for each in args[3:]]))
            return self._subgraph(args[0], args[1], inner)
        operands = [self._operand(each, scope) for each in args]
        if part.kwargs:
            operands += [self._operand(each, scope) for each in part.kwargs.values()]
        return self._emit(part.func, operands, tuple(part.kwargs))

    def _subgraph(self, tasks: Mapping[Key, Any], result: Key, scope: dict[Key, Any]) -> Any:
        """Adds the tasks of an inner graph, each after those that it needs. A chain may be too long for recursion."""
        blocks = {key: each for key, each in scope.items() if type(each) is not Slot and hasattr(each, "shape")}
        for block in {id(each): each for each in blocks.values()}.values():
            keys = [key for key, each in blocks.items() if each is block]
            if _count_reads(tasks, keys) > 1:
                scope.update(dict.fromkeys(keys, self._constant(block)))
        ahead = [result]
        while ahead:
            key = ahead[-1]
            if key not in scope:
                missing = [each for each in _needs_of(tasks[key]) if each not in scope]
                if missing:  # Sorted, since a call's number names its progress.
                    ahead += sorted(missing, key=str) if len(missing) > 1 else missing
                    continue
                operand = self._operand(tasks[key], scope)
                if type(operand) is not Slot and _count_reads(tasks, [key]) > 1:
                    operand = self._constant(operand)
                scope[key] = operand
            ahead.pop()
        return scope[result]

    def _literal(self, value: Any) -> Any:
        if type(value) is not ObjectRef:
            return value
        self._graph.setdefault(value, Node(data=value, internal=True))
        return self._inputs.setdefault(value, Slot(-1 - len(self._inputs)))

    def _constant(self, value: Any) -> Slot:
        return self._emit(operator.getitem, [(value,), 0])

    # --- calls -------------------------------------------------------------------------------------------------------

    def _emit(self, value: Any, operands: list[Any], names: tuple[str, ...] = ()) -> Slot:
        if value is fetch and type(operands[0]) is Slot:
            return operands[0]
        function = self._describe(value)
        if function.name in _FOR_EACH_ITEM and callable(operands[0]) and not self._describe(operands[0]).name:
            operands[0] = self._emit(for_each_item, [operands[0]])
        self._has_user_code |= not _IN_PLACE.isdisjoint(names)
        given = operands[:]
        holes = []
        for position, operand in enumerate(given):
            if type(operand) is Slot:
                holes.append((position, int(operand)))
                operands[position] = None
            elif callable(operand) and (slot := self._passed(operand)) is not None:
                holes.append((position, slot))
                operands[position] = None
        target = function.pickle if function.is_importable else self._passed(value)
        if function.name:
            self._on_library_call(self._key, len(self._calls), function, given, names)
        self._calls.append((value if target is None else target, tuple(operands), tuple(holes), names))
        return Slot(len(self._calls) - 1)

    def _passed(self, value: Any) -> int | None:
        """Adds a call that loads a function which is not importable, and returns its slot. Each task gets a new copy of
        such a function and its variables. None if the function stays a constant."""
        function = self._describe(value)
        self._has_user_code |= not function.name
        if function.pickle is None or function.is_importable:
            return None
        self._calls.append((self._describe(deserialize).pickle, (function.pickle,), (), ()))
        return len(self._calls) - 1

    def _describe(self, value: Any) -> Function:
        known = self._functions.get(id(value))
        if known is None:
            known = self._functions[id(value)] = Function(value, _library_name(value))
            if self._pickles and (isinstance(value, _FUNCTION_KINDS) or type(value).__name__ == "ufunc"):
                _pickle(known)
        self._has_user_code |= not known.name
        return known


def _count_reads(tasks: Mapping[Key, Any], keys: list[Key]) -> int:
    """A constant that is read twice needs a slot, so that its readers can get copies."""
    return sum(key in _needs_of(task) for task in tasks.values() for key in keys)


def _needs_of(task: Any) -> Iterable[Key]:
    return getattr(task, "dependencies", ())


def _library_name(value: Any) -> str:
    """The name of a function of `_LIBRARIES`, or else an empty string. Raises NotImplementedError."""
    inner: Sequence[Any] = ()
    while type(value) is partial:
        if not _IN_PLACE.isdisjoint(value.keywords):
            return ""
        inner = [*inner, *value.args, *value.keywords.values()]
        value = value.func
    if str(getattr(value, "__module__", "")).startswith("distributed.shuffle"):
        raise NotImplementedError(_P2P)
    qualified = str(getattr(value, "__qualname__", type(value).__qualname__))
    name = qualified.rpartition(".")[2]
    is_closure = "<locals>" in qualified
    is_library = package_of(value) in _LIBRARIES or type(value).__name__ == "ufunc"
    return name if is_library and not is_closure and all(map(_library_name, filter(callable, inner))) else ""


def _pickle(function: Function) -> None:
    """Sets the function's pickle, unless it may share an object with a task's arguments, such as a sentinel."""
    kinds: set[type] = set()

    def reduce(value: Any) -> Any:
        kinds.add(type(value))
        return reduce_constant(value)

    try:
        pickled = serialize(WithReducer(function.value, reduce))
    except SerializationError:
        return  # The submission reports it, or the call runs in the program.
    has_instances = any(kind is object or is_users_module(kind.__module__) for kind in kinds)
    if not (pickled.refs or pickled.buffers or has_instances) and pickled.size <= PICKLE_BYTES_MAX:
        function.pickle = pickled.inband
        function.is_importable = not pickled.has_code and (type(function.value) is not partial or bool(function.name))
