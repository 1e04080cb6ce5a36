"""Which attempt of a task may save its progress, which saved value counts, and how much a holder takes.

Role: pure.

Rules
- Of the attempts that the owner has not given up, only the newest gets a ticket.
- The holder takes a value whole or not at all, and only if its rank is the highest so far. So a value that was delayed
  on its way does not replace one of a later attempt.
- Nor is it kept if its task has ended meanwhile, since nothing would drop it. A reconstruction has higher ranks.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

Rank = tuple[int, ...]
ENDED_MAX = 10_000
SMALL_BYTES = 100 << 10
PREFERRED_MEMORY_BYTES_MAX = 64 << 20


def rank_of(attempt: int, running: Iterable[int], last_attempt: int, generation: int) -> Rank | None:
    """The rank of an attempt's saves; None unless it is the newest running attempt. An attempt that has outlived its
    backup ranks above that backup, and below the next attempt."""
    if attempt != max(running, default=-1):
        return None
    return generation, last_attempt, last_attempt - attempt


class Ended:
    """The latest tasks that have ended, each with the rank of its last ticket."""

    def __init__(self) -> None:
        self._tickets: OrderedDict[bytes, Rank] = OrderedDict()

    def __contains__(self, task_id: bytes) -> bool:
        return task_id in self._tickets

    def add(self, task_id: bytes, ticket: Rank) -> None:
        self._tickets[task_id] = max(ticket, self._tickets.pop(task_id, ()))
        if len(self._tickets) > ENDED_MAX:
            self._tickets.popitem(last=False)

    def is_late(self, task_id: bytes, rank: Rank) -> bool:
        """Whether a value of this rank was sent before the task ended."""
        ticket = self._tickets.get(task_id)
        return ticket is not None and rank[: len(ticket)] <= ticket


class Saved[T]:
    """The value of one call, in parts."""

    def __init__(self) -> None:
        self.rank: Rank = ()
        self.parts: list[T] = []
        self._staged_rank: Rank = ()
        self._staged: list[T] = []

    def wants(self, rank: Rank, index: int) -> bool:
        """Whether this is the next part of the highest rank so far. A part may come twice."""
        if rank > self._staged_rank:
            return index == 0
        return rank == self._staged_rank and rank > self.rank and index == len(self._staged)

    def add(self, rank: Rank, index: int, count: int, part: T, appends: bool = False) -> bool:
        """Returns whether a new value has taken effect."""
        if not self.wants(rank, index):
            return False
        if index == 0:
            self._staged_rank = rank
            self._staged = []
        self._staged.append(part)
        if len(self._staged) < count:
            return False
        self.rank = rank
        self.parts = self.parts + self._staged if appends else self._staged
        self._staged = []
        return True

    def drop_staged(self) -> None:
        self._staged = []


class Limits(NamedTuple):
    """What the holder's node and process have."""

    store_bytes: int
    free_disk_bytes: int = 0
    spill_bytes_max: int = 0
    descriptors: int = -1


class Share(NamedTuple):
    memory_bytes: int = 0
    disk_bytes: int = 0


class Budget:
    """Progress takes memory up to a quarter of the object store's size, and a quarter of the free disk space.

    The shares that a save replaces do not count against it. Otherwise a full holder could never take a newer value.
    Half of the memory is only for small values, so that large ones do not crowd them out.
    """

    def __init__(self) -> None:
        self.memory_bytes = 0
        self.disk_bytes = 0
        self.files = 0

    def _memory_after(self, size_bytes: int, replaced: Sequence[Share]) -> int:
        return self.memory_bytes + size_bytes - sum(each.memory_bytes for each in replaced)

    def prefers_memory(self, size_bytes: int, replaced: Sequence[Share], limits: Limits) -> bool:
        bytes_max = min(limits.store_bytes // 8, PREFERRED_MEMORY_BYTES_MAX)
        return self._memory_after(size_bytes, replaced) <= bytes_max * (2 if size_bytes <= SMALL_BYTES else 1)

    def take_memory(self, size_bytes: int, replaced: Sequence[Share], limits: Limits) -> Share | None:
        if self._memory_after(size_bytes, replaced) > limits.store_bytes // (4 if size_bytes <= SMALL_BYTES else 8):
            return None
        self.memory_bytes += size_bytes
        return Share(memory_bytes=size_bytes)

    def take_disk(self, size_bytes: int, replaced: Sequence[Share], limits: Limits) -> Share | None:
        freed = [each.disk_bytes for each in replaced if each.disk_bytes]
        after_bytes = self.disk_bytes + size_bytes - sum(freed)
        if after_bytes > (limits.free_disk_bytes + self.disk_bytes) // 4 or 0 < limits.spill_bytes_max < after_bytes:
            return None
        if 0 <= limits.descriptors // 4 <= self.files - len(freed):
            return None
        self.disk_bytes += size_bytes
        self.files += 1
        return Share(disk_bytes=size_bytes)

    def give_back(self, share: Share) -> None:
        self.memory_bytes -= share.memory_bytes
        self.disk_bytes -= share.disk_bytes
        self.files -= bool(share.disk_bytes)
