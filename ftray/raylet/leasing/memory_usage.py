"""Measures memory usage against its limits.

Role: shell. Besides the machine's and control groups' limits (`machine.py`), a session may set `memory_limit_bytes` on
its workers' private memory. The tightest limit counts.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

from ftray import system
from ftray.scheduling.control_groups import Group
from ftray.scheduling.memory import Usage
from ftray.session.machine import memory_groups, memory_readings

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def process_bytes(pid: int) -> int:
    """A process's private resident memory, without the object store; 0 if it is gone. Raises OSError."""
    fields = (system.read_kernel_file(f"/proc/{pid}/statm") or "").split()
    return max(0, int(fields[1]) - int(fields[2])) * PAGE_BYTES if fields else 0


class MemoryGauge:
    def __init__(self, limit_bytes: int) -> None:
        """`limit_bytes` applies to the sum of all workers; 0 for no limit."""
        self.limit_bytes = limit_bytes
        self._groups: tuple[Group, ...] | None = None
        """Looked up once; their limits may change."""

    def read(self, pids: Iterable[int]) -> Usage:
        """The usage that is nearest to its limit; `pids` are those of the workers. Raises OSError."""
        if self._groups is None:
            self._groups = memory_groups()
        readings = memory_readings(self._groups)
        if self.limit_bytes:
            readings.append(Usage(sum(map(process_bytes, pids)), self.limit_bytes, "this session's memory limit"))
        return max(readings, key=lambda usage: usage.used_bytes / max(1, usage.limit_bytes))
