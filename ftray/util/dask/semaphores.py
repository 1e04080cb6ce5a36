"""The holders and waiters of a program's locks, semaphores and barriers.

Role: pure; `locks.py` is its shell. A *lease* is one attempt to acquire. It is WAITING, then HELD, and then forgotten:

| event | unknown | WAITING | HELD |
| --- | --- | --- | --- |
| `acquire` | HELD if there is room; else WAITING, or refused | gets the new `answer` | answered again |
| room appears | | HELD, in order of arrival | |
| `release`, or its process ends | | refused | forgotten |

A request may arrive twice. A barrier has room only once all its leases wait.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

Answer = Callable[[bool], None]
"""Tells a requester whether it holds the lease."""


@dataclass(slots=True)
class _Semaphore:
    limit: int
    is_closed: bool
    """Whether this is a barrier that still lacks leases."""
    held: set[bytes] = field(default_factory=set)
    waiting: dict[bytes, Answer] = field(default_factory=dict)

    def admit(self) -> None:
        self.is_closed &= len(self.waiting) < self.limit
        while self.waiting and len(self.held) < self.limit and not self.is_closed:
            lease = next(iter(self.waiting))
            self.held.add(lease)
            self.waiting.pop(lease)(True)


class Semaphores:
    """A semaphore exists while it has leases."""

    def __init__(self) -> None:
        self._by_name: dict[str, _Semaphore] = {}
        self._leases: dict[bytes, tuple[str, bytes]] = {}
        """The name of each lease's semaphore, and its process."""

    def acquire(
        self, name: str, limit: int, lease: bytes, process: bytes, answer: Answer, waits: bool, is_barrier: bool = False
    ) -> None:
        semaphore = self._by_name.setdefault(name, _Semaphore(limit, is_barrier))
        if lease in semaphore.held:
            answer(True)
            return
        self._leases[lease] = name, process
        semaphore.waiting[lease] = answer
        semaphore.admit()
        if not waits and lease in semaphore.waiting:
            self.release(lease)

    def release(self, lease: bytes) -> None:
        if lease not in self._leases:
            return
        name, _ = self._leases.pop(lease)
        semaphore = self._by_name[name]
        semaphore.held.discard(lease)
        if lease in semaphore.waiting:
            semaphore.waiting.pop(lease)(False)
        semaphore.admit()
        if not (semaphore.held or semaphore.waiting):
            del self._by_name[name]

    def on_process_ended(self, process: bytes) -> None:
        for lease in [lease for lease, (_, holder) in self._leases.items() if holder == process]:
            self.release(lease)

    def holders(self, name: str) -> int:
        return len(self._by_name[name].held) if name in self._by_name else 0
