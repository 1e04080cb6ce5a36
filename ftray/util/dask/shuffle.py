"""Reroutes Dask's disk shuffles through the object store.

In a disk shuffle, one task creates a `partd` store in a local directory, writers append to its numbered partitions,
and readers collect one partition each. That loses rows when the tasks run on different machines, and duplicates rows
when a writer is retried. Here each task gets an in-memory store instead. What a writer appends becomes additional
return values (*shards*), and readers take their shards as arguments, so retries and reconstruction apply as usual.

The tasks themselves are unchanged, so this works however Dask has fused them. Rejected: setting Dask's shuffle method,
which comes too late for a graph that is already built and does not cover an explicit `shuffle="disk"`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import isqrt
from typing import Any

import dask

from ftray.util.dask.graph import Key, Node, calls_in, is_key, literal, readers_in
from ftray.util.dask.shards import Shard, ShuffleStep, StoreAccess

DIRECT_SHARDS_MAX = 1024
"""A shuffle with more pairs of writer and partition gets an intermediate stage: N * 2 * sqrt(M) shards, not N * M."""
DIRECT_PARTITIONS_MAX = 8
"""The most partitions for which an intermediate stage would save nothing."""

_READERS = {("dask.bag.core", "collect"), ("dask.dataframe.shuffle", "collect")}
"""Dask's functions that read a partition of a shuffle. Both take the partition's number as their second argument."""
_WRITERS = {"partition", "_shuffle_group", "shuffle_group_3"}


def reroute_shuffles(graph: dict[Key, Node], wanted: Iterable[Key]) -> list[Key]:
    """Rewrites the disk shuffles in `graph`. Returns the stores that are used in an unknown way and stay on disk."""
    stores = [key for key in graph if _is_store(key)]
    if not stores or not dask.config.get("ftray.reroute-shuffles", True):
        return stores
    users = readers_in(graph)
    results = set(wanted)
    return [
        store
        for store in stores
        if store in results or graph[store].data is not None or not _reroute(graph, store, users[store])
    ]


def _is_store(key: Key) -> bool:
    return type(key) is tuple and len(key) == 1 and isinstance(key[0], str) and "partd-" in key[0]


def _reroute(graph: dict[Key, Node], store: Key, users: list[Key]) -> bool:
    writers: list[Key] = []
    readers: dict[Key, list[int]] = {}
    for key in sorted(users, key=_input_order):
        writes, partitions = _use_of(store, graph[key])
        if not (writes or partitions) or not all(hasattr(each, "__index__") for each in partitions):
            return False
        if writes:
            writers.append(key)
        if partitions:
            readers[key] = partitions
    if not writers or not readers:
        return False

    del graph[store]
    for key in users:
        graph[key].needs = tuple(need for need in graph[key].needs if need != store)
    _connect(graph, store, writers, readers)
    return True


def _connect(graph: dict[Key, Node], store: Key, writers: list[Key], readers: dict[Key, list[int]]) -> None:
    """Passes the writers' shards to the readers of their partitions, directly or through an intermediate stage."""
    partitions = sorted({partition for each in readers.values() for partition in each})
    small = len(writers) * len(partitions) <= DIRECT_SHARDS_MAX or len(partitions) <= DIRECT_PARTITIONS_MAX
    # A task that both writes and reads would depend on itself through an intermediate stage.
    connect = _one_stage if small or not readers.keys().isdisjoint(writers) else _two_stages
    shards = connect(graph, store, writers, partitions)
    for key, read in readers.items():
        _access(graph[key], store).inputs = [
            shard for partition in dict.fromkeys(read) for shard in shards[partition] if shard.task != key
        ]


def _input_order(key: Key) -> int:
    """Rows reach a reader in the order of the input partitions, so that every attempt gives the same result."""
    return key[-1] if isinstance(key, tuple) and isinstance(key[-1], int) else 0


def _use_of(store: Key, node: Node) -> tuple[bool, list[Any]]:
    """Whether a task writes to the store, and which partitions it reads."""
    writes = False
    partitions = []
    for function, args in calls_in(node.run):
        if any(is_key(arg, store) for arg in args):
            name = getattr(function, "__name__", "")
            writes = writes or name in _WRITERS
            if (getattr(function, "__module__", ""), name) in _READERS:
                partitions.append(literal(args[1]))
    return writes, partitions


def _one_stage(
    graph: Mapping[Key, Node], store: Key, writers: list[Key], partitions: list[int]
) -> dict[int, list[Shard]]:
    """Each writer returns one shard per partition. Returns the shards of each partition."""
    buckets = [[partition] for partition in partitions]
    return dict(zip(partitions, _split(graph, store, writers, buckets)))


def _two_stages(
    graph: dict[Key, Node], store: Key, writers: list[Key], partitions: list[int]
) -> dict[int, list[Shard]]:
    """Writers split into buckets of partitions. New tasks, each about as large as one input, split these further."""
    width = isqrt(len(partitions))
    buckets = [partitions[start::width] for start in range(width)]
    shards: dict[int, list[Shard]] = {}
    for number, (bucket, coarse) in enumerate(zip(buckets, _split(graph, store, writers, buckets))):
        splitters: list[Key] = []
        for start in range(0, len(coarse), width):
            key = ("shuffle-split", store, number, start)
            graph[key] = Node(run=_no_result, internal=True)
            _access(graph[key], store).inputs = coarse[start : start + width]
            splitters.append(key)
        shards |= _one_stage(graph, store, splitters, bucket)
    return shards


def _no_result(values: dict[Key, Any]) -> None:
    """An intermediate task has no result but its shards."""


def _split(graph: Mapping[Key, Node], store: Key, tasks: list[Key], buckets: list[list[int]]) -> list[list[Shard]]:
    """Makes each task return one shard per bucket. Returns the shards of each bucket."""
    for key in tasks:
        access = _access(graph[key], store)
        access.buckets = buckets
        access.forwards = graph[key].internal
    return [[Shard(key, store, number) for key in tasks] for number in range(len(buckets))]


def _access(node: Node, store: Key) -> StoreAccess:
    if node.shuffle is None:
        node.shuffle = ShuffleStep()
    return node.shuffle.stores.setdefault(store, StoreAccess())
