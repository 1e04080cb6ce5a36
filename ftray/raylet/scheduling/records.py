"""The lease scheduler's records: clients, their demand by class, leases, and two indexes over them.

Role: pure data with the operations that keep it consistent; the decisions are in `policy.py`.

- A **shape** is one job's interned resource request, with a priority and a measured size. Actors and bundles have
  shapes without a job. All waiters for the same queue there, so a dispatch checks each distinct request once.
- A shape's queue is a heap by (client's turn, class's turn). A turn usually grows, so the stored key is a lower bound,
  and a head with a stale key is reinserted. A turn that shrinks needs a new entry (`advance`); the old one is skipped
  when it surfaces.
- **Holders** lists the task leases that hold each resource now, and sums them by job.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from heapq import heapify, heappop, heappush, heapreplace
from typing import Final

import msgspec

from ftray.base.ids import group_resource
from ftray.raylet.scheduling.resources import CPU, ResourceSet

_LONG_AGO_MS: Final = float("-inf")
_CPU_OF_GROUP: Final = group_resource(CPU, b"")


def _is_cpu(name: str) -> bool:
    return name == CPU or name.startswith(_CPU_OF_GROUP)


class Turns:
    """Queue positions; the lowest is next. Front positions are below all others, and each kind only grows."""

    def __init__(self) -> None:
        self._last = 0
        self._front = -(1 << 62)

    def last(self) -> int:
        """A position at the back."""
        self._last += 1
        return self._last

    def front(self) -> int:
        """A position at the front, behind those already there."""
        self._front += 1
        return self._front


class Client(msgspec.Struct, eq=False):
    """One owner: its classes, its leases, and how long it has been waiting."""

    client_id: bytes
    turn: int
    """Set by each grant to it, and to the front when it holds no lease."""
    classes: dict[int, DemandClass] = {}
    waiting: dict[int, DemandClass] = {}
    """Classes with unmet feasible demand."""
    leases: dict[int, Lease] = {}
    parent: Lease | None = None
    """The client's own lease, if it is a worker of this node."""
    takes_backfill: bool = False
    """True for an owner of tasks, which can tell how long they take. False for actors and bundles."""
    dropped: bool = False
    blocked: dict[int, int] = {}
    """How many of the client's leases have lent their CPU, by class."""


class DemandClass(msgspec.Struct, eq=False):
    """A client's demand for leases of one kind: `want` in total, of which `held` are granted."""

    client: Client
    class_id: int
    job_id: bytes
    shape: Shape
    want: int = 0
    held: dict[int, Lease] = {}
    declared: int = 0
    """The client's demand. It exceeds `want` by the revoked leases."""
    revoked: int = 0
    """How many leases have lost their resources, and have not been returned yet."""
    turn: int = 0
    since_ms: float = 0.0
    """When the class began to wait, or was last served."""
    is_retriable: bool = True
    backfill_after_ms: float = _LONG_AGO_MS
    """The time until which the class is offered no backfill lease, because it has declined one."""
    waiting: bool = False
    entry: int = 0
    """The number of the class's entry in its shape's heap while it waits, or else 0."""
    reported: bool = False
    """Whether the client has been told that the class is infeasible."""
    parked: bool = False
    """Whether the class is held back (`admission.py`), and so does not count as waiting."""

    @property
    def client_turn(self) -> int:
        """A class that was moved to the front stays there while its client's other classes are served."""
        return min(self.turn, self.client.turn) if self.turn < 0 else self.client.turn


class Dedicated(msgspec.Struct, eq=False):
    """An allocation for one actor: waiting until it has a lease."""

    token: Hashable
    shape: Shape
    turn: int
    waiting: bool = False
    reported: bool = False
    lease_id: int = 0


class Lease(msgspec.Struct, eq=False):
    """Resources granted to one worker: for a client's class, or dedicated to an actor."""

    lease_id: int
    shape: Shape
    demand: DemandClass | None = None
    dedicated: Dedicated | None = None
    blocked: bool = False
    """Whether the lease's CPU is lent to others."""
    recalled: bool = False
    """This lease has been recalled; it is not recalled twice."""
    is_awaited: bool = False
    """Whether the owner has been told to return the lease as soon as it is idle."""
    since_ms: float = 0.0
    heap_bytes: int = 0
    """The memory that the lease is expected to need, if that matters."""
    backfill_ms: float = 0.0
    """The longest that a backfill lease's one task is expected to take; 0 for an ordinary lease."""

    @property
    def held(self) -> ResourceSet:
        return self.shape.rest if self.blocked else self.shape.request

    @property
    def line(self) -> Shape:
        """The shape in which its class waits now. A recall affects the next tasks, so their priority counts."""
        return self.shape if self.demand is None else self.demand.shape


class Shape:
    """One resource request and its waiters."""

    __slots__ = (
        "request", "amounts", "cpu", "rest", "names", "feasible", "dedicated", "waiting", "job_id",
        "priority", "heap_bytes", "refused_before", "since_ms", "rests_until_ms", "blocked_needed",
        "_heap", "_stale", "__weakref__",
    )  # fmt: skip

    def __init__(
        self, request: ResourceSet, feasible: bool, job_id: bytes | None, priority: float, heap_bytes: int
    ) -> None:
        self.request = request
        self.job_id = job_id
        self.priority = priority
        self.heap_bytes = heap_bytes
        self.refused_before = 0
        """A bound on lease ids while the shape waits for memory: the memory-hungry leases that it found there have
        lower ids."""
        self.since_ms = 0.0
        """When the shape began to wait."""
        self.rests_until_ms = _LONG_AGO_MS
        """The time until which this shape yields to a shape that it has made wait."""
        self.blocked_needed = 0
        """A stall has shown that its tasks need this many blocked workers."""
        self.amounts = request.amounts()
        """Amounts by name, shared by all grants of this shape: do not modify."""
        self.cpu = ResourceSet({name: units for name, units in request.items() if _is_cpu(name)})
        """The request's CPU, including a bundle's CPU: the part that a blocked worker lends."""
        self.rest = ResourceSet({name: units for name, units in request.items() if not _is_cpu(name)})
        """The part that a blocked worker keeps: its data still occupies memory and GPUs."""
        self.names = tuple(request.units)
        self.feasible = feasible
        self.dedicated: dict[Hashable, Dedicated] = {}
        """Waiting allocations for actors, oldest first."""
        self.waiting: dict[Client, int] = {}
        """Clients with unmet demand here, and in how many classes."""
        self._heap: list[tuple[int, int, int, DemandClass]] = []
        self._stale = 0

    def is_waiting(self) -> bool:
        return bool(self.waiting) or bool(self.dedicated)

    def enqueue(self, demand: DemandClass, entry: int) -> None:
        """Queues the class under its own and its client's turn. `entry`: a number never used before."""
        client = demand.client
        self.waiting[client] = self.waiting.get(client, 0) + 1
        demand.entry = entry
        heappush(self._heap, (demand.client_turn, demand.turn, entry, demand))

    def advance(self, demand: DemandClass, entry: int) -> None:
        """Requeues a class whose turn, or whose client's, has decreased. `entry`: a number never used before."""
        demand.entry = entry
        heappush(self._heap, (demand.client_turn, demand.turn, entry, demand))
        self._sweep()

    def dequeue(self, demand: DemandClass) -> None:
        client = demand.client
        count = self.waiting[client] - 1
        if count:
            self.waiting[client] = count
        else:
            del self.waiting[client]
        demand.entry = 0
        self._sweep()

    def _sweep(self) -> None:
        self._stale += 1
        if self._stale * 2 > len(self._heap) + 16:
            self._heap = [item for item in self._heap if item[2] == item[3].entry]
            heapify(self._heap)
            self._stale = 0

    def first(self) -> DemandClass | Dedicated:
        """The waiter whose turn it is. The shape must have one."""
        if self.dedicated:
            return next(iter(self.dedicated.values()))
        heap = self._heap
        while True:
            client_turn, turn, entry, demand = heap[0]
            if entry != demand.entry:
                heappop(heap)
                self._stale -= 1
            elif client_turn != demand.client_turn or turn != demand.turn:
                heapreplace(heap, (demand.client_turn, demand.turn, entry, demand))
            else:
                return demand

    def classes(self) -> Iterator[DemandClass]:
        """The classes that wait with this shape."""
        return (demand for _, _, entry, demand in self._heap if entry == demand.entry)


class Holders:
    """The task leases that hold each resource. A blocked lease does not hold its CPUs."""

    def __init__(self) -> None:
        self._leases: dict[str, dict[Lease, int]] = {}
        self._job_units: dict[tuple[bytes | None, str], int] = {}
        self.next_number = 0

    def add(self, lease: Lease, resources: ResourceSet) -> None:
        for name, units in resources.items():
            self._leases.setdefault(name, {})[lease] = self.next_number
            key = lease.shape.job_id, name
            self._job_units[key] = self._job_units.get(key, 0) + units
        self.next_number += 1

    def remove(self, lease: Lease, resources: ResourceSet) -> None:
        for name, units in resources.items():
            del self._leases[name][lease]
            if not self._leases[name]:  # Each placement group has names of its own.
                del self._leases[name]
            key = lease.shape.job_id, name
            self._job_units[key] -= units
            if not self._job_units[key]:
                del self._job_units[key]

    def of(self, name: str) -> Mapping[Lease, int]:
        """The leases, oldest first, each with the value of `next_number` when it took the resource."""
        return self._leases.get(name, {})

    def units_of(self, job_id: bytes | None, name: str) -> int:
        return self._job_units.get((job_id, name), 0)

    def count(self, shape: Shape) -> int:
        """How many leases of the shape hold any resource."""
        return max((self._count_on(shape, name) for name in shape.names), default=0)

    def compare(self, one: Shape, other: Shape, name: str) -> tuple[int, int]:
        """The units that the jobs of two shapes hold. Within one job, those that the shapes hold."""
        if one.job_id != other.job_id:
            return self.units_of(one.job_id, name), self.units_of(other.job_id, name)
        first, second = (self._count_on(shape, name) * shape.request.units.get(name, 0) for shape in (one, other))
        return first, second

    def _count_on(self, shape: Shape, name: str) -> int:
        return sum(lease.line is shape for lease in self.of(name))
