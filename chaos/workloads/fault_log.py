"""A file of the faults that were made, for workloads whose verdict depends on them.

Role: shell. The engine holds the file's lock while it makes a fault, so a reader that has felt a fault also finds it.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from ftray.chaos.faults import FaultKind
from ftray.chaos.trace import GrowingFile

REPAIR_MS = 1_000.0
"""The time that the cluster gets to replace a lost copy."""
PROCESSES = ("worker", "actor", "process", "owner", "driver")


class LoggedFault(msgspec.Struct, frozen=True):
    """Logged when the fault is made, and again when it is over. Times are those of `trace.clock_ms`."""

    number: int
    kind: FaultKind
    victims: int
    at_ms: float
    until_ms: float | None = None


class FaultLog:
    def __init__(self, folder: str) -> None:
        self._path = os.path.join(folder, "faults")
        self._file = GrowingFile(self._path)
        self._faults: dict[int, LoggedFault] = {}

    @contextmanager
    def locked(self) -> Iterator[None]:
        with open(self._path, "ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield
            finally:
                fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough while a forked child shares the file

    def append(self, fault: LoggedFault) -> None:
        with open(self._path, "ab") as file:
            file.write(msgspec.json.encode(fault) + b"\n")

    def may_have_hit_all_copies(self, intact_ms: float) -> bool:
        """Whether, since something was last seen intact, a fault of a machine has overlapped another fault."""
        faults = self.since(intact_ms - REPAIR_MS)
        return sum(each.victims for each in faults) > 1 and any(each.kind.target not in PROCESSES for each in faults)

    def since(self, at_ms: float) -> list[LoggedFault]:
        """The faults that were not over at that time. Earlier ones are forgotten."""
        with self.locked():
            lines = self._file.new_lines()
        for line in lines:
            fault = msgspec.json.decode(line, type=LoggedFault)
            self._faults[fault.number] = fault
        self._faults = {n: each for n, each in self._faults.items() if each.until_ms is None or each.until_ms >= at_ms}
        return list(self._faults.values())
