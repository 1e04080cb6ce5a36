"""Makes the shuffles of Dask's frames move packed rows, instead of thousands of small frames.

Role: rewrites Dask's graphs. A stage of a shuffle by tasks has a task that splits each partition, a `getitem` for each
piece, and a task that concatenates each group. The pieces leave the graph and become shards (`shards.py`), and the
tasks at both ends are replaced (`frame_steps.py`). A disk shuffle has shards already, and only gets other writers.

Rules:
- The stages stay as Dask has planned them, so each partition gets the same rows, order, index and dtypes.
- A stage is left alone if it has any other form, or if one of its inner results is requested.

Rejected: a single stage (its pieces grow with the square of the partitions); replacing Dask's expressions (a scheduler
often gets only their graph).
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from ftray.util.dask.graph import Key, Node, key_in, keys_in_list, layer_of, literal, outer_call, package_of, readers_in
from ftray.util.dask.shards import Shard, ShuffleStep, StoreAccess

_SPLITS = "SimpleShuffle._shuffle_group"
_APPENDS = "DiskShuffle._shuffle_group"
_CONCATENATES = "_concat"
_COLUMN = "_partitions"
"""The column in which Dask keeps each row's output partition."""


class _Piece(NamedTuple):
    number: int
    shard: Shard


def frame_writers(graph: Mapping[Key, Node]) -> list[list[Key]]:
    """The tasks that split partitions, for each stage of each shuffle."""
    stages: dict[Key, list[Key]] = defaultdict(list)
    for key, node in graph.items():
        if _dask_function(node) in (_SPLITS, _APPENDS):
            stages[layer_of(key)].append(key)
    return list(stages.values())


def pack_shuffles(graph: dict[Key, Node], stages: list[list[Key]], wanted: Collection[Key]) -> None:
    """Changes the graph in place. `stages` is the result of `frame_writers`."""
    readers = readers_in(graph)
    results = set(wanted)
    for writers in stages:
        if _dask_function(graph[writers[0]]) == _APPENDS:
            for key in writers:
                _replace_disk_writer(graph[key])
        elif results.isdisjoint(key for writer in writers for key in (writer, *readers[writer])):
            _replace_stage(graph, writers, readers)


def _dask_function(node: Node) -> str:
    """The name of the function that a task calls, if that is Dask's."""
    function, _ = outer_call(node.run)
    return getattr(function, "__qualname__", "") if package_of(function) == "dask" else ""


def _takes_one_result(node: Node) -> bool:
    """Whether a task's first argument is the result of another, and it needs nothing else."""
    _, args = outer_call(node.run)
    return bool(args) and node.needs == (key_in(args[0]),)


def _replace_disk_writer(node: Node) -> None:
    from ftray.util.dask.frame_steps import Append  # It needs pandas.

    function, args = outer_call(node.run)
    if node.shuffle is not None and len(args) == 4 and _takes_one_result(node) and literal(args[1]) == _COLUMN:
        if isinstance(partitions := literal(args[2]), range | list | tuple):
            node.run = Append(function, node.needs[0], _COLUMN, partitions, key_in(args[3]))


def _replace_stage(graph: dict[Key, Node], writers: list[Key], readers: Mapping[Key, list[Key]]) -> None:
    store = ("shards", layer_of(writers[0]))
    pieces: dict[Key, _Piece] = {}
    for writer in writers:
        for bucket, key in enumerate(readers[writer]):
            function, args = outer_call(graph[key].run)
            if function is not operator.getitem or not _takes_one_result(graph[key]):
                return
            pieces[key] = _Piece(literal(args[1]), Shard(writer, store, bucket))
    nodes = {key: _split_node(graph[key], store, [pieces[each].number for each in readers[key]]) for key in writers}
    for key in dict.fromkeys(reader for piece in pieces for reader in readers[piece]):
        nodes[key] = _concat_node(graph[key], ("shards", key), pieces)
    replaced = {key: node for key, node in nodes.items() if node is not None}
    if len(replaced) == len(nodes):
        graph.update(replaced)
        for key in pieces:
            del graph[key]


def _split_node(node: Node, store: Key, numbers: list[int]) -> Node | None:
    from ftray.util.dask.frame_steps import Split

    function, args = outer_call(node.run)
    options = _constants(args[1:])
    if _dask_function(node) != _SPLITS or not _takes_one_result(node) or options is None or _COLUMN not in options:
        return None
    step = ShuffleStep({store: StoreAccess(buckets=[[number] for number in numbers])})
    return Node(node.needs, Split(function, node.needs[0], options, store, numbers), shuffle=step)


def _concat_node(node: Node, store: Key, pieces: Mapping[Key, _Piece]) -> Node | None:
    from ftray.util.dask.frame_steps import Concat

    function, args = outer_call(node.run)
    options = _constants(args[1:])
    if _dask_function(node) != _CONCATENATES or options is None:
        return None
    keys = keys_in_list(args[0])
    if len(keys) != len(node.needs) or not all(key in pieces for key in keys):
        return None
    number, *others = {pieces[key].number for key in keys}
    step = ShuffleStep({store: StoreAccess(inputs=[pieces[key].shard for key in keys])})
    return None if others else Node((), Concat(function, options, store, number), shuffle=step)


def _constants(args: tuple[Any, ...]) -> tuple[Any, ...] | None:
    """The values of arguments; None if one of them is computed."""
    values = tuple(map(literal, args))
    return None if any(map(callable, values)) else values
