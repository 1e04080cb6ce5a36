"""The shares of its memory and disk that a node gives to what it keeps for others.

Role: pure. Each node applies them to its own limits. Settings such as `held_state_bytes_max` are the same on all nodes,
and apply as well.

Rejected: defaults of those settings that depend on the machine (all nodes would adopt the first head's); budgets that
follow the free memory (copies would move whenever a task allocates).
"""

from __future__ import annotations

PROCESSES_BYTES = 64 << 20
"""The memory of an idle head's processes."""
JOURNAL_BYTES_MIN = 5 << 20
"""The smallest journal grows to 4 MiB before it is compacted."""


def state_memory_bytes(memory_bytes: int, store_bytes: int) -> int:
    """The memory for durable actors' state. An eighth stays for the records, the archive and the GCS."""
    return max(memory_bytes - store_bytes - PROCESSES_BYTES - memory_bytes // 8, memory_bytes // 8)


def record_memory_bytes(memory_bytes: int) -> int:
    """The memory for the records of other nodes' owners."""
    return memory_bytes // 16


def archive_memory_bytes(memory_bytes: int) -> int:
    return memory_bytes // 32


def job_log_disk_bytes(disk_bytes: int) -> int:
    return disk_bytes // 16


def journal_reserve_bytes(usable_bytes: int) -> int:
    """The disk space that all copies leave free on a head. `usable_bytes` is the free space plus what they take."""
    return min(max(usable_bytes // 8, JOURNAL_BYTES_MIN), 1 << 30)


def optional_copy_bytes(store_bytes: int, usable_bytes: int, spill_bytes_max: float) -> int:
    """A node that holds more bytes of objects takes no copies that their owners can do without. Copies are never
    evicted, so most of a small store and disk must stay free for the node's own work."""
    reserve_bytes = min(max(usable_bytes * 3 // 4, JOURNAL_BYTES_MIN), 2 << 30)
    return store_bytes // 4 + int(max(0, min(usable_bytes - reserve_bytes, spill_bytes_max / 4)))
