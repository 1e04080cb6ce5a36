"""The scheduler's view of a Dask graph, for both of Dask's representations.

Role: one view of both. Up to 2024.11 a graph is a mapping of tuples, lists and literals. Later versions use `GraphNode`
objects, and convert the old form to them. A `Node` gives an entry's kind (data, an alias or a task) and its
dependencies.

A reference that is a key's value is an ordinary result. A reference inside a node's arguments (from `persist`, in fused
tasks, or from the user) is replaced by its value in the worker, as for any task argument.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dask.core import flatten, get_dependencies, istask

from ftray.api.objects import get
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util.dask.shards import ShuffleStep

if TYPE_CHECKING:
    from ftray.util.dask.fusion import Fused

try:
    from dask._task_spec import Alias, DataNode, GraphNode, Task, TaskRef, convert_legacy_graph
except ImportError:
    convert_legacy_graph = None

HAS_GRAPH_NODES = convert_legacy_graph is not None
Key = Hashable


@dataclass(slots=True, eq=False)
class Node:
    """One key of a graph: computed by `run(values by key)`, an alias of the key `target`, or constant `data`."""

    needs: tuple[Key, ...] = ()
    run: Callable[[dict[Key, Any]], Any] | Fused | None = None
    target: Key | None = None
    data: Any = None
    internal: bool = False
    """Whether the node is absent from Dask's graph, so that callbacks do not see it."""
    shuffle: ShuffleStep | None = None
    is_piece: bool = False
    """The task of the key that it needs returns its value too (`fusion.py`)."""

    @property
    def after(self) -> tuple[Key, ...]:
        """The keys that must be submitted before it."""
        if self.shuffle is None:
            return self.needs
        return (*self.needs, *(shard.task for shard in self.shuffle.inputs()))

    @property
    def task(self) -> Any:
        """The task in Dask's own form."""
        return self.run.task if isinstance(self.run, OldTask) else self.run


def mapping_of(graph: Any) -> Mapping[Key, Any]:
    """Returns the graph as a mapping. Since 2025 Dask passes expressions."""
    return graph if isinstance(graph, Mapping) else graph.__dask_graph__()


def nodes_of(graph: Mapping[Key, Any]) -> Callable[[Key], Node]:
    """Returns a lookup function for a graph of either kind. The function raises KeyError."""
    if convert_legacy_graph is not None:
        converted = convert_legacy_graph(graph)
        return lambda key: _new_node(converted[key])
    plain = dict(graph)
    return lambda key: _old_node(plain, plain[key])


def order_of(graph: Mapping[Key, Node]) -> list[Key]:
    """Returns the keys in Dask's order: dependencies first, and so that results are consumed early.

    Raises RuntimeError for a graph with a cycle.
    """
    from dask.order import order

    def nothing(*_: Any) -> None: ...

    if convert_legacy_graph is not None:
        plain: dict[Key, Any] = {
            key: Task(key, nothing, *map(TaskRef, node.after)) if node.after else DataNode(key, None)
            for key, node in graph.items()
        }
    else:
        plain = {key: (nothing, *node.after) if node.after else None for key, node in graph.items()}
    places = order(plain)
    return sorted(graph, key=places.__getitem__)


def readers_in(graph: Mapping[Key, Node]) -> dict[Key, list[Key]]:
    """The keys that need each key."""
    readers: dict[Key, list[Key]] = defaultdict(list)
    for key, node in graph.items():
        for need in node.needs:
            readers[need].append(key)
    return readers


def layer_of(key: Key) -> Key:
    return key[0] if type(key) is tuple and key else key


def flat_keys(keys: Any) -> list[Key]:
    """Flattens nested lists of keys, without duplicates."""
    return list(dict.fromkeys(flatten(keys))) if isinstance(keys, list) else [keys]


def nested(keys: Any, values: Mapping[Key, Any]) -> Any:
    """Replaces keys with their values. Lists become tuples, as with Dask's own schedulers."""
    if isinstance(keys, list):
        return tuple(nested(each, values) for each in keys)
    return values[keys]


def calls_in(task: Any) -> Iterator[tuple[Any, tuple[Any, ...]]]:
    """Each function call in a task with its positional arguments, including those of fused and nested tasks."""
    ahead = [task]
    seen: dict[int, Any] = {}
    while ahead:
        part = ahead.pop()
        if id(part) in seen:
            continue
        seen[id(part)] = part
        if convert_legacy_graph is not None and isinstance(part, Task):
            yield part.func, part.args
            ahead += [part.func, *part.args, *part.kwargs.values()]
        elif type(part) is tuple and istask(part):
            yield part[0], part[1:]
            ahead += part
        elif type(part) is list:
            ahead += part
        elif type(part) is dict:
            ahead += part.values()


def outer_call(task: Any) -> tuple[Any, tuple[Any, ...]]:
    """The function and arguments of a task. The function is None if it is no task, or has keyword arguments."""
    if convert_legacy_graph is not None and isinstance(task, Task):
        return (None, ()) if task.kwargs else (task.func, task.args)
    return (task[0], task[1:]) if type(task) is tuple and istask(task) else (None, ())


def key_in(argument: Any) -> Key:
    """The key of a collection, which is a tuple, that an argument of a call may refer to. Otherwise None."""
    if convert_legacy_graph is not None and isinstance(argument, Alias):
        argument = argument.target
    if convert_legacy_graph is not None and isinstance(argument, TaskRef):
        argument = argument.key
    return argument if type(argument) is tuple and argument and type(argument[0]) is str else None


def keys_in_list(argument: Any) -> list[Key]:
    """`key_in` for each item of an argument that is a list. It is empty for any other argument."""
    if convert_legacy_graph is not None and isinstance(argument, Task):
        if any(kind is list for kind in argument.kwargs.values()):  # Dask makes a list with a task that gets its type.
            argument = list(argument.args)
    return list(map(key_in, argument)) if type(argument) is list else []


def is_key(argument: Any, key: Key) -> bool:
    """Whether an argument of a call refers to `key`, which is a tuple of strings."""
    found = key_in(argument)
    return type(found) is tuple and all(type(each) is str for each in found) and found == key


def literal(argument: Any) -> Any:
    """The value of a constant argument of a call."""
    return argument.value if convert_legacy_graph is not None and isinstance(argument, DataNode) else argument


# --- since 2024.12 --------------------------------------------------------------------------------------------------


def _new_node(node: Any) -> Node:
    if isinstance(node, DataNode):
        return Node(data=node.value)
    if isinstance(node, Alias):
        (target,) = node.dependencies  # In Dask 2024.11, `node.target` is not a key.
        return Node((target,), target=target)
    return Node(tuple(node.dependencies), node)


def _swap_new(part: Any, swap: Callable[[Any], Any]) -> Any:
    """Applies `swap` to the references in part of a node. Mutates the node, which is the worker's copy."""
    if isinstance(part, ObjectRef):
        return swap(part)
    if isinstance(part, DataNode):
        return DataNode(part.key, swap(part.value)) if isinstance(part.value, ObjectRef) else part
    if isinstance(part, Task):
        part.args = tuple(_swap_new(each, swap) for each in part.args)
        part.kwargs = {name: _swap_new(each, swap) for name, each in part.kwargs.items()}
    elif type(part) is dict and part and isinstance(next(iter(part.values())), GraphNode):  # fused tasks
        return {key: _swap_new(each, swap) for key, each in part.items()}
    return part


# --- before ---------------------------------------------------------------------------------------------------------


class OldTask:
    """Runs a tuple-style task."""

    __slots__ = ("task",)

    def __init__(self, task: Any) -> None:
        self.task = task

    def __call__(self, values: dict[Key, Any]) -> Any:
        from dask.core import _execute_task

        return _execute_task(self.task, values)


def _old_node(graph: Mapping[Key, Any], value: Any) -> Node:
    try:
        if not istask(value) and value in graph:
            return Node((value,), target=value)
    except TypeError:
        pass  # not hashable, so not a key
    needs = tuple(get_dependencies(graph, task=value))
    if not needs and not _has_tasks(value):
        return Node(data=value)
    return Node(needs, OldTask(value))


def _has_tasks(value: Any) -> bool:
    return istask(value) or (type(value) is list and any(map(_has_tasks, value)))


def _swap_old(part: Any, swap: Callable[[Any], Any]) -> Any:
    if isinstance(part, ObjectRef):
        value = swap(part)
        return (lambda: value,)  # A bare value could be mistaken for a key or a task.
    if istask(part):
        return (part[0], *(_swap_old(each, swap) for each in part[1:]))
    return [_swap_old(each, swap) for each in part] if type(part) is list else part


# --- in the worker --------------------------------------------------------------------------------------------------


def resolved(run: Any) -> Any:
    """A node's `run` with the references in its arguments replaced by their values."""
    swap_in: Any = _swap_new
    part = run
    if isinstance(run, OldTask):
        swap_in = _swap_old
        part = run.task
    elif convert_legacy_graph is None:
        return run  # the plain function of an internal node
    found: dict[ObjectRef[Any], Any] = {}
    swap_in(part, lambda ref: found.setdefault(ref, ref))  # only collects them
    if not found:
        return run
    found = dict(zip(found, get(list(found))))
    part = swap_in(part, found.__getitem__)
    return OldTask(part) if isinstance(run, OldTask) else part
