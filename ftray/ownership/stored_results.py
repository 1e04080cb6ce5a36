"""Measures how much of the object stores an owner's results take.

Role: pure, a part of the owner's policy (`policy.py`). Replies with stored results also say how large and how full
their node's store is. Objects from `put` count only through that.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

PRESSURE_SHARE: Final = 0.5
"""There is pressure when the owner's results are about to take this much of the stores."""
PART_SHARE: Final = 1 / 32
"""If a store is that full already, it is enough that they take this much of one."""
PIPELINE_SHARES: Final = 64
"""The expected results of the tasks that queue at one worker take at most one in so many bytes of a store."""


class StoredResult(Struct, gc=False):
    size_bytes: int
    node_id: bytes
    origin: bytes | str
    """See `pipelines.origin_of`."""


class StoredResults:
    __slots__ = ("_pressure_bytes", "by_id", "capacities", "capacity_bytes", "size_bytes")

    def __init__(self) -> None:
        self.by_id: dict[bytes, StoredResult] = {}
        self.size_bytes = 0
        self.capacities: dict[bytes, int] = {}
        """Of each node that has stored a result since the owner last had none."""
        self.capacity_bytes = 0
        self._pressure_bytes = 0.0

    def has_pressure(self, coming_bytes: int) -> bool:
        return 0 < self._pressure_bytes <= self.size_bytes + coming_bytes

    @property
    def is_relieved(self) -> bool:
        return 4 * self.size_bytes <= self._pressure_bytes

    def on_report(self, node_id: bytes, capacity_bytes: int, used_share: float | None) -> None:
        if node_id not in self.capacities:
            self.capacities[node_id] = capacity_bytes
            self.capacity_bytes += capacity_bytes
        if used_share is not None and used_share >= PRESSURE_SHARE:
            self._pressure_bytes = PART_SHARE * capacity_bytes
        else:
            self._pressure_bytes = PRESSURE_SHARE * self.capacity_bytes

    def add(self, object_id: bytes, result: StoredResult) -> None:
        if object_id in self.by_id:  # It has been reconstructed.
            self.remove(object_id)
        self.by_id[object_id] = result
        self.size_bytes += result.size_bytes

    def remove(self, object_id: bytes) -> None:
        result = self.by_id.pop(object_id, None)
        if result is not None:
            self.size_bytes -= result.size_bytes

    def on_node(self, node_id: bytes) -> list[bytes]:
        return [object_id for object_id, result in self.by_id.items() if result.node_id == node_id]

    def forget_node(self, node_id: bytes) -> None:
        self.capacity_bytes -= self.capacities.pop(node_id, 0)

    def share_of_worker_queue(self, output_bytes: int, node_id: bytes) -> float:
        """How much of the queue at a worker a task with these expected results takes."""
        capacity_bytes = self.capacities.get(node_id)
        return PIPELINE_SHARES * output_bytes / capacity_bytes if capacity_bytes else 0.0
