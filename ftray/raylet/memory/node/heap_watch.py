"""Measures how much the workers of task leases grow, for the scheduler and for the leases' owners.

Role: shell, under the reactor's lock, at each poll of the memory monitor. A worker's size when its lease began is not
the task's, and is subtracted.

Rules:
- An ordinary lease that has grown by much is recalled, with its size. So the growth is never blamed on a later task.
  Its owner gets `LeaseHeap` when it has ended.
- A lease of a class with a size runs one task. Its owner gets `LeaseHeap` when it begins, outgrows that size, and ends.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from ftray.base.wire.messages import LeaseHeap
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.task_lease import TaskLease

REPORT_GROWTH = 1.1
"""A lease is reported again when it has grown by this factor."""


class HeapWatch:
    """`size_of(pid)` measures a worker with its subprocesses, and raises OSError. Unless `enabled`, no size matters."""

    def __init__(
        self, clients: Clients, leases: Leases, size_of: Callable[[int], int], enabled: Callable[[], bool]
    ) -> None:
        self._clients = clients
        self._leases = leases
        self._size_of = size_of
        self._enabled = enabled

    def begin(self, lease: TaskLease, worker: Client) -> None:
        """The owner has been sent the lease."""
        with contextlib.suppress(OSError):  # The next poll sets it.
            lease.base_bytes = self._size_of(worker.pid)
        if lease.heap_bytes:
            self._clients.send(lease.client_id, LeaseHeap(lease.lease_id, 0))

    def end(self, lease: TaskLease) -> None:
        if lease.heap_bytes or lease.reported_bytes:
            self._clients.send(lease.client_id, LeaseHeap(lease.lease_id, self.hungry_bytes(lease), ended=True))

    def hungry_bytes(self, lease: TaskLease) -> int:
        """The lease's largest growth, or 0 if that is too small to matter on this node."""
        cpus = self._leases.scheduler.cpus
        at_once = max(len(self._leases.by_id), cpus / lease.num_cpus if lease.num_cpus else cpus)
        matters = lease.reported_bytes or self._leases.scheduler.heap.matters(lease.peak_bytes, at_once)
        return lease.peak_bytes if matters and self._enabled() else 0

    def update(self, free_bytes: int) -> None:
        """Measures the workers' heaps. `free_bytes` is what may still be taken before the monitor kills. Raises
        OSError."""
        scheduler = self._leases.scheduler
        grown: list[tuple[TaskLease, int]] = []
        for lease in self._leases.by_id.values():
            worker = self._clients.by_id.get(lease.worker_id)
            if worker is not None and lease.is_granted and (size := self._size_of(worker.pid)):
                lease.base_bytes = min(lease.base_bytes or size, size)
                lease.peak_bytes = max(lease.peak_bytes, size - lease.base_bytes)
                grown.append((lease, size - lease.base_bytes))
        scheduler.heap.budget_bytes = free_bytes + sum(size for _, size in grown)  # what all tasks could have
        for lease, _ in grown:
            if lease.peak_bytes > max(lease.heap_bytes, lease.reported_bytes * REPORT_GROWTH):
                self._report(lease)
            if lease.heap_bytes or lease.reported_bytes:
                scheduler.expect_heap(lease.lease_id, lease.peak_bytes)
        blocked = [lease.base_bytes + size for lease, size in grown if lease.lease_id in scheduler.blocked_limit.leases]
        scheduler.blocked_limit.on_measured(blocked, free_bytes)
        hungry = scheduler.heap.leases
        scheduler.heap.budget_bytes = free_bytes + sum(size for lease, size in grown if lease.lease_id in hungry)

    def _report(self, lease: TaskLease) -> None:
        if size := self.hungry_bytes(lease):
            lease.reported_bytes = size
            if lease.heap_bytes:
                self._clients.send(lease.client_id, LeaseHeap(lease.lease_id, size))
            else:
                self._leases.reclaim(lease, size)
