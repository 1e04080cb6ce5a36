"""The scheduler's view of a Dask graph.

Role: one view of Dask's `GraphNode` objects, to which Dask converts graphs of tuples. A `Node` gives an entry's kind
(data, an alias or a task) and its dependencies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from dask._task_spec import Alias, DataNode, Task, TaskRef, convert_legacy_graph
from dask.core import flatten

from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util.dask.programs import Program, fetch
from ftray.util.dask.shards import ShuffleStep

Key = Hashable


@dataclass(slots=True, eq=False)
class Node:
    """One key of a graph: computed by `run(values by key)`, an alias of the key `target`, or constant `data`."""

    needs: tuple[Key, ...] = ()
    run: Any = None
    target: Key | None = None
    data: Any = None
    internal: bool = False
    """Whether the node is absent from Dask's graph, so that callbacks do not see it."""
    shuffle: ShuffleStep | None = None
    is_piece: bool = False
    """The task of the key that it needs returns its value too (`fusion.py`)."""
    program: Program | None = None
    """The compiled form of `run`."""
    pieces: tuple[Key, ...] = ()
    """The keys whose values the program returns after its own."""
    in_program: bool = False
    """Whether the task runs in the process that submits the graph (`writers.py`)."""
    appends: bool = False

    @property
    def inputs(self) -> tuple[Key, ...]:
        """The keys of its program's inputs."""
        return self.needs if self.shuffle is None else (*self.shuffle.stores, *self.needs)

    @property
    def compiled(self) -> Program:
        """The `program` of a task that has been compiled."""
        assert self.program is not None
        return self.program

    @property
    def is_constant(self) -> bool:
        """Whether its value is in this process."""
        return not self.needs and self.run is None and not isinstance(self.data, ObjectRef)

    @property
    def after(self) -> tuple[Key, ...]:
        """The keys that must be submitted before it."""
        if self.shuffle is None:
            return self.needs
        return (*self.needs, *(shard.task for shard in self.shuffle.inputs()))


Known = Callable[[Key], Node | None]
"""Returns the node of a key that has a future."""


def mapping_of(graph: Any) -> Mapping[Key, Any]:
    """Returns the graph as a mapping. Dask passes expressions."""
    return graph if isinstance(graph, Mapping) else graph.__dask_graph__()


class MissingKeyError(KeyError):
    def __init__(self, key: Key, whose: Key) -> None:
        asks = "was asked for" if whose is None else f"is needed by {whose!r}"
        super().__init__(f"the Dask graph has no key {key!r}, which {asks}")
        self.key = key


def needed_nodes(graph: Mapping[Key, Any], wanted: list[Key], known: Known, reuses: bool) -> dict[Key, Node]:
    """The nodes that `wanted` needs. If it `reuses` futures, they replace the graph's tasks with the same keys."""
    entries = convert_legacy_graph(graph)
    found: dict[Key, Node] = {}
    ahead: list[tuple[Key, Key | None]] = [(key, None) for key in wanted]
    while ahead:
        key, whose = ahead.pop()
        if key in found:
            continue
        node = known(key) if reuses or key not in entries else None
        if node is None:
            if key not in entries:
                raise MissingKeyError(key, whose)
            node = _node_of(entries[key])
        found[key] = node
        ahead += [(need, key) for need in node.needs]
    return found


def order_of(graph: Mapping[Key, Node]) -> list[Key]:
    """Returns the keys in Dask's order: dependencies first, and so that results are consumed early.

    Raises RuntimeError for a graph with a cycle.
    """
    from dask.order import order

    def task_of(key: Key) -> Key:
        return graph[key].needs[0] if graph[key].is_piece else key

    def plain(key: Key, needs: set[Key]) -> Any:
        return Task(key, id, *map(TaskRef, needs)) if needs else DataNode(key, None)

    tasks = {key: plain(key, set(map(task_of, node.after))) for key, node in graph.items() if not node.is_piece}
    places = order(tasks)
    return [each for key in sorted(tasks, key=places.__getitem__) for each in (key, *graph[key].pieces)]


def readers_in(graph: Mapping[Key, Node]) -> dict[Key, list[Key]]:
    """The keys that need each key."""
    readers: dict[Key, list[Key]] = defaultdict(list)
    for key, node in graph.items():
        for need in node.needs:
            readers[need].append(key)
    return readers


def layer_of(key: Key) -> Key:
    return key[0] if type(key) is tuple and key else key


def package_of(function: Any) -> str:
    return str(getattr(function, "__module__", "")).partition(".")[0]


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
        if isinstance(part, Task):
            yield part.func, part.args
            ahead += [part.func, *part.args, *part.kwargs.values()]
        elif type(part) is list:
            ahead += part
        elif type(part) is dict:
            ahead += part.values()


def outer_call(task: Any) -> tuple[Any, tuple[Any, ...]]:
    """The function and arguments of a task. The function is None if it is no task, or has keyword arguments."""
    return (task.func, task.args) if isinstance(task, Task) and not task.kwargs else (None, ())


def key_in(argument: Any) -> Key:
    """The key of a collection, which is a tuple, that an argument of a call may refer to. Otherwise None."""
    if isinstance(argument, Alias):
        argument = argument.target
    if isinstance(argument, TaskRef):
        argument = argument.key
    return argument if type(argument) is tuple and argument and type(argument[0]) is str else None


def keys_in_list(argument: Any) -> list[Key]:
    """`key_in` for each item of an argument that is a list. It is empty for any other argument."""
    if isinstance(argument, Task):
        if any(kind is list for kind in argument.kwargs.values()):  # Dask makes a list with a task that gets its type.
            argument = list(argument.args)
    return list(map(key_in, argument)) if type(argument) is list else []


def is_key(argument: Any, key: Key) -> bool:
    """Whether an argument of a call refers to `key`, which is a tuple of strings."""
    found = key_in(argument)
    return type(found) is tuple and all(type(each) is str for each in found) and found == key


def literal(argument: Any) -> Any:
    """The value of a constant argument of a call."""
    return argument.value if isinstance(argument, DataNode) else argument


class Persisted(Task):  # type: ignore[misc]
    """Dask's own checks expect a value in a persisted graph, or something with a future's `result`."""

    __slots__ = ()

    def result(self) -> Any:
        return self()


def persisted(key: Key, ref: ObjectRef[Any]) -> Any:
    """The entry for a persisted result."""
    return Persisted(key, fetch, ref)


def _sorted(keys: Collection[Any]) -> tuple[Key, ...]:
    """The order of a set differs between processes, but a checkpoint needs the same program again."""
    try:
        return tuple(sorted(keys))
    except TypeError:
        return tuple(sorted(keys, key=str))


def _node_of(entry: Any) -> Node:
    if isinstance(entry, DataNode):
        return Node(data=entry.value)
    if isinstance(entry, Alias):
        return Node((entry.target,), target=entry.target)
    return Node(_sorted(entry.dependencies), entry)
