"""The data of a rerouted shuffle: shards, and the in-memory store that a task gets in place of `partd`.

`shuffle.py` plans which task reads and returns which shards. Rows stay pickled between writer and reader, so
intermediate tasks do not unpickle them, and readers get writable copies as they would from disk.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from ftray.base.serialization.codec import deserialize, dump_inband

Chunks = dict[int, list[Any]]
"""The value of a shard, by output partition: pickled lists or frames, or the pieces that `frame_steps.py` makes."""


class Shard(NamedTuple):
    """Identifies one of a task's additional return values."""

    task: Hashable
    store: Hashable
    bucket: int


class MemoryStore:
    """The part of the `partd` interface that Dask's shuffle tasks use, for one attempt of one task."""

    def __init__(self, shards: Iterable[Chunks] = ()) -> None:
        self.received: Chunks = {}
        self.appended: Chunks = {}
        for shard in shards:
            for partition, chunks in shard.items():
                self.received.setdefault(partition, []).extend(chunks)

    def append(self, data: Mapping[int, Any], **options: Any) -> None:
        self.append_chunks({partition: dump_inband(rows) for partition, rows in data.items()})

    def append_chunks(self, chunks: Mapping[int, Any]) -> None:
        for partition, chunk in chunks.items():
            self.appended.setdefault(partition, []).append(chunk)

    def get(self, partition: int, **options: Any) -> Any:
        stored = (*self.received.get(partition, ()), *self.appended.get(partition, ()))
        chunks = [deserialize(each) if type(each) is bytes else each for each in stored]
        if not chunks or isinstance(chunks[0], list):
            return [row for chunk in chunks for row in chunk]
        from dask.dataframe.dispatch import concat

        from ftray.util.dask.packed_rows import unpacked

        frame = concat(unpacked(chunks), uniform=True)
        return frame.copy() if bytes in map(type, stored) else frame

    def drop(self) -> None:
        """Dask calls this when the task fails."""
        self.received = {}
        self.appended = {}

    def __reduce__(self) -> Any:
        # A bag's writer returns the store as its result, which must not carry the rows a second time.
        return MemoryStore, ()


@dataclass(slots=True)
class StoreAccess:
    """One task's part in one shuffle."""

    inputs: list[Shard] = field(default_factory=list)
    buckets: list[list[int]] = field(default_factory=list)
    """The partitions in each shard that the task returns."""
    forwards: bool = False
    """Whether the task returns the rows that it received, not those that it appended."""


@dataclass(slots=True)
class ShuffleStep:
    """One task's part in all shuffles: a fused task can read one and write the next."""

    stores: dict[Hashable, StoreAccess] = field(default_factory=dict)

    @property
    def writes(self) -> bool:
        return any(access.buckets for access in self.stores.values())

    def include(self, other: ShuffleStep) -> None:
        """Adds the part of a task that is fused with this one. At most one of the two writes."""
        for key, access in other.stores.items():
            own = self.stores.setdefault(key, StoreAccess())
            own.inputs = list(dict.fromkeys((*own.inputs, *access.inputs)))
            own.buckets = own.buckets or access.buckets

    def inputs(self) -> list[Shard]:
        """The shards that the task takes, in the order that `open` expects."""
        return [shard for access in self.stores.values() for shard in access.inputs]

    def outputs(self, task: Hashable) -> list[Shard]:
        """The shards that the task returns, in the order of `close`."""
        return [Shard(task, key, number) for key, each in self.stores.items() for number in range(len(each.buckets))]

    def open(self, shards: Iterable[Chunks]) -> dict[Hashable, MemoryStore]:
        """Returns the stores to run the task with. It is called in the worker."""
        rest = iter(shards)
        return {key: MemoryStore(islice(rest, len(access.inputs))) for key, access in self.stores.items()}

    def close(self, stores: Mapping[Hashable, MemoryStore]) -> list[Chunks]:
        """Returns the shards after the task has run. It is called in the worker."""
        shards: list[Chunks] = []
        for key, access in self.stores.items():
            chunks = stores[key].received if access.forwards else stores[key].appended
            shards += [{each: chunks[each] for each in bucket if each in chunks} for bucket in access.buckets]
        return shards
