"""The records of owners as raylets keep them, and a node's copies of other nodes' records.

Role: pure. Their contents are opaque here; `record_format.py` has the format, and `replication.py` is the sender.

A *generation* numbers the processes that have had one owner id, and a higher one supersedes a lower one. A node
restarts a crashed owner in the next generation without asking anyone, so a node that is cut off may do that while its
record replica takes over. The takeover must be higher than any such restart, in generations and in attempt numbers.
"""

from __future__ import annotations

from copy import deepcopy
from math import inf

from msgspec import Struct

from ftray.base.wire.owner_messages import CopyRecords, KeepRecords, RecordObjects, RecordsHeld
from ftray.features.succession.logic.effects import Emit, ReadIncarnation, Reply

RECORD_OVERHEAD_BYTES = 150
"""What a record costs in memory besides its data."""
MEASURES_PER_BUDGET = 8
"""A replica measures all its records whenever this fraction of its budget has arrived."""
_RESTARTS = 1 << 20


def after_takeover(generation: int) -> int:
    return (generation // _RESTARTS + 1) * _RESTARTS


def attempts_skipped(generation: int) -> int:
    """More attempts of a task than earlier generations can have started since they recorded it."""
    return 1 << 10 if generation % _RESTARTS else 1 << 16


def _size_of(items: dict[bytes, bytes]) -> int:
    return sum(map(len, items.values())) + RECORD_OVERHEAD_BYTES * len(items)


def incarnation_key(node_id: bytes, incarnation: int) -> bytes:
    """Names one incarnation of a node."""
    return node_id + incarnation.to_bytes(8, "big")


class Records(Struct):
    """The records of one owner."""

    job_id: bytes
    generation: int
    items: dict[bytes, bytes] = {}
    objects: int = 0
    kept: bool = False
    killed: bool = False
    """A user has killed the owner, so only what it kept for actors survives."""
    moves: int = 0
    """In a replica's copy: as in `SuccessorLocation`, on the node that has sent it."""

    def apply(self, update: RecordObjects) -> None:
        if update.reset:
            self.items = {}
            self.killed = False
        items = self.items
        for key, record in update.changes.items():
            if record:
                items[key] = record
            else:
                items.pop(key, None)
        self.objects = update.objects
        self.kept = update.kept

    @property
    def needs_successor(self) -> bool:
        return self.objects > 0 and (self.kept or not self.killed)

    @property
    def takeover_number(self) -> int:
        """Both the generation and the moves of a successor that takes over from this copy."""
        return after_takeover(max(self.generation, self.moves))


class RecordReplica:
    """The records that this node has for others. Above `size_bytes_max`, it asks the nodes that add more to leave."""

    def __init__(self, emit: Emit, size_bytes_max: float = inf) -> None:
        self._emit = emit
        self._size_bytes_max = size_bytes_max
        self._unmeasured_bytes = 0
        self.by_node: dict[bytes, dict[bytes, Records]] = {}
        """By `incarnation_key`, then by owner."""
        self._parts: dict[bytes, dict[bytes, bytes]] = {}
        """By node: the first parts of an update."""

    def on_copy(self, node_id: bytes, message: CopyRecords) -> None:
        update = message.update
        owners = self.by_node.setdefault(incarnation_key(node_id, message.incarnation), {})
        if update is None:
            owners.pop(message.worker_id, None)
        elif message.more:
            self._parts.setdefault(node_id, {}).update(update.changes)
        else:
            if parts := self._parts.pop(node_id, None):
                update.changes = parts | update.changes
            records = owners.get(message.worker_id) or owners.setdefault(message.worker_id, Records(message.job_id, 0))
            records.apply(update)
            records.generation = message.generation
            records.killed = message.killed
            records.moves = message.moves
        is_full = update is not None and self._is_full(_size_of(update.changes))
        self._emit(Reply(node_id, RecordsHeld(message.number, is_full=is_full)))

    def _is_full(self, added_bytes: int) -> bool:
        """Whether a measurement is due and finds too much."""
        step_bytes = self._size_bytes_max / MEASURES_PER_BUDGET
        self._unmeasured_bytes += added_bytes
        if self._unmeasured_bytes < step_bytes:
            return False
        tables = [each.items for owners in self.by_node.values() for each in owners.values()]
        size_bytes = sum(map(_size_of, (*tables, *self._parts.values())))
        self._unmeasured_bytes = 0
        return size_bytes > self._size_bytes_max

    def on_keep(self, node_id: bytes, message: KeepRecords) -> None:
        key = incarnation_key(node_id, message.incarnation)
        owners = self.by_node.pop(key, {})
        if kept := {x: owners[x] for x in message.worker_ids if x in owners}:
            self.by_node[key] = kept
        if message.number:
            self._emit(Reply(node_id, RecordsHeld(message.number)))
        if message.tests_gcs:
            answer = Reply(node_id, RecordsHeld(0, reaches_gcs=True))
            self._emit(ReadIncarnation(lambda incarnation: self._emit(answer), lambda: None))

    def on_link_replaced(self, node_id: bytes) -> None:
        """The rest of a partial update will not come."""
        self._parts.pop(node_id, None)

    def has(self, worker_id: bytes) -> bool:
        return any(worker_id in owners for owners in self.by_node.values())

    def copy_of(self, key: bytes, worker_id: bytes) -> Records | None:
        return deepcopy(self.by_node.get(key, {}).get(worker_id))

    def count_needed(self) -> int:
        return sum(each.needs_successor for owners in self.by_node.values() for each in owners.values())

    def clear(self) -> None:
        self.by_node.clear()
        self._parts.clear()
