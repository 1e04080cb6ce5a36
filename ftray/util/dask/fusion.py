"""Joins the tasks of a Dask collection that would only pass large values to each other through the store.

Role: rewrites Dask's graphs. Dask's own workers keep such values in memory, so its optimizer leaves many of them.
Only keys of collections, `(layer, *partition)`, are joined: the tasks of `dask.delayed` stay as the user wrote them.

Rules
- A result that is only cut into pieces is not stored. Its task returns the pieces.
- A task joins its readers if they all run as one, and no parallelism is lost: it is their only input, or they are steps
  of one partition and there are enough partitions for all CPUs.
- Requested keys and tasks with different options stay apart. A task that returns shards is the last of its group.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from graphlib import CycleError, TopologicalSorter
from typing import Any, NamedTuple

from ftray.util.dask.graph import Key, Node, calls_in, layer_of, readers_in
from ftray.util.dask.shards import ShuffleStep

CUTTERS = frozenset(("getitem", "shuffle_group_get", "_shuffle_group_get"))
CUTTER_PACKAGES = frozenset(("_operator", "dask", "dask_expr"))


class Step(NamedTuple):
    key: Key
    run: Any
    needs: tuple[Key, ...]


class Fused(NamedTuple):
    """Tasks that run as one. Its result is that of the last step, or with `pieces` None and their values."""

    steps: list[Step]
    pieces: tuple[Key, ...]

    def run(self, values: dict[Key, Any], run_step: Callable[..., Any]) -> Any:
        readers = Counter(need for step in self.steps for need in step.needs)
        for key, run, needs in self.steps:
            values[key] = run_step(key, run, needs, *(values[need] for need in needs))
            for need in needs:
                readers[need] -= 1
                if not readers[need]:
                    del values[need]
        return (None, *(values[key] for key in self.pieces)) if self.pieces else values[self.steps[-1].key]


def fuse(graph: dict[Key, Node], wanted: Collection[Key], kinds: Mapping[Key, int], cpus: float) -> None:
    """Changes the graph in place. Only tasks in `kinds` are joined, and only with those of the same kind."""
    readers = readers_in(graph)
    try:
        order = list(TopologicalSorter({key: node.needs for key, node in graph.items()}).static_order())
    except CycleError:
        return  # `order_of` reports it
    inner = {key for key in kinds if all(kinds.get(each) == kinds[key] for each in readers[key])}.difference(wanted)
    inner.difference_update(key for key, node in graph.items() if node.shuffle and node.shuffle.writes)
    cut = _cut_results(graph, readers, inner)
    pieces = {piece for each in cut.values() for piece in each}
    joinable = inner.difference(cut, pieces)
    last_of = _join_readers(graph, readers, [key for key in order if key in joinable], kinds, cpus)
    members: dict[Key, list[Key]] = {key: [] for key in cut}
    for key in order:
        if key in last_of:
            members.setdefault(last_of[key], []).append(key)
    for last, earlier in members.items():
        _replace_with_fused(graph, earlier, last, tuple(cut.get(last, ())))


def _cut_results(graph: dict[Key, Node], readers: Mapping[Key, list[Key]], inner: set[Key]) -> dict[Key, list[Key]]:
    """The tasks whose result is only cut into pieces, with the tasks that cut it. A piece is not cut again."""
    cut = {key: readers[key] for key in inner if _is_only_cut(graph, readers[key])}
    pieces = {piece for each in cut.values() for piece in each}
    return {key: each for key, each in cut.items() if key not in pieces}


def _join_readers(
    graph: dict[Key, Node], readers: Mapping[Key, list[Key]], joinable: list[Key], kinds: Mapping[Key, int], cpus: float
) -> dict[Key, Key]:
    """Maps each task that joins its readers to the last task of its fused group. `joinable` is in topological order."""
    widths = Counter(map(layer_of, kinds))
    inputs = {key: Counter(layer_of(need) for need in graph[key].needs if _is_computed(graph[need])) for key in kinds}

    def keeps_parallelism(key: Any, reader: Any) -> bool:
        if len(readers[key]) == 1 == inputs[reader].total():
            return True
        return key[1:] == reader[1:] and inputs[reader][key[0]] == 1 and widths[key[0]] >= cpus

    last_of: dict[Key, Key] = {}
    for key in reversed(joinable):
        lasts = {last_of.get(reader, reader) for reader in readers[key]}
        if len(lasts) == 1 and all(keeps_parallelism(key, reader) for reader in readers[key]):
            (last_of[key],) = lasts
    return last_of


def _replace_with_fused(graph: dict[Key, Node], earlier: list[Key], last: Key, pieces: tuple[Key, ...]) -> None:
    steps = []
    shuffle = ShuffleStep()
    for key in (*earlier, last, *pieces):
        node = graph.pop(key)
        own = node.shuffle or ShuffleStep()
        shuffle.include(own)
        steps.append(Step(key, node.run, (*node.needs, *own.stores)))
    made = {step.key for step in steps}.union(shuffle.stores)
    needs = tuple(dict.fromkeys(need for step in steps for need in step.needs if need not in made))
    graph[last] = Node(needs, Fused(steps, pieces), shuffle=shuffle if shuffle.stores else None)
    graph.update((key, Node((last,), is_piece=True)) for key in pieces)


def may_fuse(key: Key, node: Node) -> bool:
    return type(key) is tuple and len(key) > 1 and node.run is not None and not node.internal


def _is_computed(node: Node) -> bool:
    return node.run is not None or node.target is not None


def _is_only_cut(graph: Mapping[Key, Node], readers: list[Key]) -> bool:
    return len(readers) > 1 and len(set(map(layer_of, readers))) == 1 and all(_cuts(graph[key]) for key in readers)


def _cuts(node: Node) -> bool:
    function, _ = next(calls_in(node.task), (None, ()))
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    has_one_input = len(node.needs) == 1 and node.shuffle is None
    return has_one_input and package in CUTTER_PACKAGES and getattr(function, "__name__", "") in CUTTERS
