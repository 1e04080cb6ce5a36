"""Measures how much of the object stores an owner's results take.

Role: pure, for the owner's policy (`policy.py`) and `kept_results.py`. Replies also say how large and how full
their node's store is. Objects from `put` count only through that.
"""

from __future__ import annotations

from math import inf
from typing import Final

from msgspec import Struct

PRESSURE_SHARE: Final = 0.5
"""Pressure begins when the owner's results are about to take this share of a store."""
PART_SHARE: Final = 1 / 32
"""In a store that is already that full, pressure begins when the owner's results take this share."""
PIPELINE_SHARES: Final = 64
"""The expected results of the tasks that queue at one worker take at most one in so many bytes of a store."""


class StoredResult(Struct, gc=False):
    size_bytes: int
    node_id: bytes
    origin: bytes | str
    """The generator, function or method that has produced the result (`pipelines.origin_of`)."""
    name: str
    site: str
    """The line of the program that first called the result's function, which `name` names."""
    was_read: bool = False


class StoredResults:
    __slots__ = ("_bytes_on", "_pressure_bytes", "by_id", "capacities", "capacity_bytes")

    def __init__(self) -> None:
        self.by_id: dict[bytes, StoredResult] = {}
        self.capacities: dict[bytes, int] = {}
        """The store capacity of each node that has stored a result since the owner last had none."""
        self.capacity_bytes = 0
        self._bytes_on: dict[bytes, int] = {}
        self._pressure_bytes: dict[bytes, float] = {}

    def room_bytes(self, node_id: bytes) -> float:
        """How much more the owner may store on a node before there is pressure."""
        return self._pressure_bytes.get(node_id, inf) - self._bytes_on.get(node_id, 0)

    @property
    def is_relieved(self) -> bool:
        return all(4 * self._bytes_on.get(node_id, 0) <= limit for node_id, limit in self._pressure_bytes.items())

    def on_report(self, node_id: bytes, capacity_bytes: int, used_share: float) -> None:
        if node_id not in self.capacities:
            self.capacities[node_id] = capacity_bytes
            self.capacity_bytes += capacity_bytes
        is_filled = used_share >= PRESSURE_SHARE
        self._pressure_bytes[node_id] = (PART_SHARE if is_filled else PRESSURE_SHARE) * capacity_bytes

    def add(self, object_id: bytes, result: StoredResult) -> None:
        if object_id in self.by_id:  # It has been reconstructed.
            self.remove(object_id)
        self.by_id[object_id] = result
        self._bytes_on[result.node_id] = self._bytes_on.get(result.node_id, 0) + result.size_bytes

    def remove(self, object_id: bytes) -> None:
        result = self.by_id.pop(object_id, None)
        if result is not None:
            self._bytes_on[result.node_id] -= result.size_bytes

    def on_node(self, node_id: bytes) -> list[bytes]:
        return [object_id for object_id, result in self.by_id.items() if result.node_id == node_id]

    def forget_node(self, node_id: bytes) -> None:
        """The node must have no results left."""
        self.capacity_bytes -= self.capacities.pop(node_id, 0)
        self._pressure_bytes.pop(node_id, None)
        self._bytes_on.pop(node_id, None)

    def share_of_worker_queue(self, output_bytes: int, node_id: bytes) -> float:
        """How much of the queue at a worker a task with these expected results takes."""
        capacity_bytes = self.capacities.get(node_id)
        return PIPELINE_SHARES * output_bytes / capacity_bytes if capacity_bytes else 0.0
