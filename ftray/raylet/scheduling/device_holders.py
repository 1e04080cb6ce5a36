"""Tracks which processes may still use a node's accelerators, and decides when the next process may start.

Role: pure. The driver of a device frees a process's memory only when that process has ended. So a worker *holds* its
part of a device from its first lease until then, although the scheduler may grant that part again before.

Rules:
- A new lease waits while it does not fit beside the holders. It never waits for its own worker, or for a holder whose
  lease has not ended: the scheduler has decided that these share the device.
- A holder that does not exit moves along `TIMEOUTS` after each `STAGE_MS`. No time limit applies while it stays for its
  unfinished tasks. It shares the device only with the leases that these depend on (`needs.py`).

Rejected: ending a lease only with its process (an idle worker has no lease, and its CPUs would be unused meanwhile).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from ftray.raylet.scheduling.devices import ONE

STAGE_MS: Final = 15_000.0
"""This is longer than a worker allows for its own exit functions."""

type Parts = Mapping[tuple[str, int], int]
"""Units by the kind and number of a device."""


class Stage(enum.Enum):
    SERVING = "it has a lease, or may get another"
    EXITING = "it was asked to exit, or has announced its exit"
    KILLED = "its process group was killed"
    RELEASED = "nothing waits for it any more"


TIMEOUTS: Final = {Stage.EXITING: Stage.KILLED, Stage.KILLED: Stage.RELEASED}


class Holder(msgspec.Struct, eq=False):
    pid: int
    worker_id: bytes
    """The worker's id. It is empty once the worker itself has ended, since a successor may take its id."""
    lease_id: int
    parts: Parts
    stage: Stage = Stage.SERVING
    since_ms: float = 0.0
    is_searching: bool = False
    """Whether a search for the needs of the process's unfinished tasks is under way."""
    need_keys: set[object] = set()
    """The needs that the last search has found."""


class DeviceHolders:
    def __init__(self) -> None:
        self.by_pid: dict[int, Holder] = {}

    def in_the_way(self, new: Holder, may_stay: Callable[[Holder], bool]) -> list[Holder]:
        """The holders that must end before `new` starts. Those that are ending anyway are chosen first."""
        others = [each for each in self.by_pid.values() if each.pid != new.pid]
        excess = {
            device: units + sum(each.parts.get(device, 0) for each in others) - ONE
            for device, units in new.parts.items()
        }
        found = []
        for holder in sorted(others, key=lambda each: each.stage is Stage.SERVING):
            if any(excess.get(device, 0) > 0 for device in holder.parts) and not may_stay(holder):
                found.append(holder)
                excess = {device: units - holder.parts.get(device, 0) for device, units in excess.items()}
        return found

    def move(self, holder: Holder, stage: Stage, now_ms: float) -> None:
        holder.stage = stage
        holder.since_ms = now_ms
        if stage is Stage.RELEASED:
            del self.by_pid[holder.pid]

    def expire(self, now_ms: float, is_needed: Callable[[Holder], bool]) -> list[Holder]:
        """Moves the holders whose time is up to their next stage, and returns them."""
        for holder in self.by_pid.values():
            if holder.stage is Stage.EXITING and is_needed(holder):
                holder.since_ms = now_ms
        due = [each for each in self.by_pid.values() if each.stage in TIMEOUTS and now_ms >= each.since_ms + STAGE_MS]
        for holder in due:
            self.move(holder, TIMEOUTS[holder.stage], now_ms)
        return due
