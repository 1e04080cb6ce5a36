"""Accounts for the memory of a state replica's copies, and says which of them fit in its budget.

Role: pure. A snapshot replaces a copy only when it is complete, so a copy needs its size twice while it is rewritten.

Rules
- A copy that any other node could hold grows only within half of the budget, so all such copies can be rewritten at
  once.
- A copy for the disk has no such alternative. It grows while the largest copy can still be rewritten. If too many are
  rewritten at once, some are refused, and their writers try again.
- A small copy always fits, so that large ones cannot stop its actor.
"""

from __future__ import annotations

from collections.abc import Collection

from ftray.features.durable.replication.copies import Copy

SMALL_BYTES = 64 << 10


class MemoryRoom:
    """The memory accounts of one state replica. `copies` is a live view of the replica's copies."""

    def __init__(self, copies: Collection[Copy]) -> None:
        self._copies = copies
        self.size_bytes = 0
        """The sum of the copies' `needed_bytes`."""
        self.extra_bytes: dict[object, int] = {}
        """The further memory that each rewrite, repair or backup holds for now."""
        self._largest_bytes = 0
        """An upper bound on the size of each copy."""

    def on_resized(self, before_bytes: int, after_bytes: int) -> None:
        self.size_bytes += after_bytes - before_bytes
        if after_bytes > self._largest_bytes:
            self._largest_bytes = after_bytes

    @property
    def used_bytes(self) -> int:
        return self.size_bytes + sum(self.extra_bytes.values())

    def excess_bytes(self, budget_bytes: int, copy_bytes: int, added_bytes: int, to_disk: bool) -> int:
        """The bytes that other copies must free before one may grow to `copy_bytes`, of which `added_bytes` are not
        counted yet."""
        total = self.size_bytes + added_bytes
        if not to_disk:
            return max(0, total - budget_bytes // 2)
        if total + self._largest_bytes > budget_bytes:
            self._largest_bytes = max((each.needed_bytes for each in self._copies), default=0)
        return max(0, total + max(self._largest_bytes, copy_bytes) - budget_bytes)
