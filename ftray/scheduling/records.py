"""The lease scheduler's records: clients, their demand by class, leases, and two indexes over them.

Role: pure data with the operations that keep it consistent; the decisions are in `leases.py`.

- A **shape** is an interned resource request, with a priority and a measured size. All waiters for the same queue
  there, so a dispatch checks each distinct request once.
- A shape's queue is a heap by (client's turn, class's turn). A turn usually grows, so the stored key is a lower bound,
  and a head with a stale key is reinserted. A turn that shrinks needs a new entry (`advance`); the old one is skipped
  when it surfaces.
- **LeaseOwners**, one per resource name, count each client's leases on it. Clients are bucketed by count, so the
  maximum moves one step at a time. Each client's leases are in grant order.
"""

from __future__ import annotations

from collections.abc import Hashable
from heapq import heapify, heappop, heappush, heapreplace
from typing import Final

import msgspec

from ftray.ids import group_of_resource, group_resource
from ftray.scheduling.devices import Share
from ftray.scheduling.resources import CPU, GPU, ResourceSet

_LONG_AGO_MS: Final = float("-inf")
_CPU_OF_GROUP: Final = group_resource(CPU, b"")
_GPU_OF_GROUP: Final = group_resource(GPU, b"")


def _gpus_of_group(request: ResourceSet) -> tuple[bytes, int] | None:
    for name, units in request.items():
        if name.startswith(_GPU_OF_GROUP):
            group_id = group_of_resource(name)
            return (group_id, units) if group_id is not None else None
    return None


def _is_cpu(name: str) -> bool:
    return name == CPU or name.startswith(_CPU_OF_GROUP)


class Turns:
    """Queue positions; the lowest is next. Front positions are below all others, and each kind only grows."""

    __slots__ = ("_front", "_last")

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
    asked_ms: float = _LONG_AGO_MS
    """When it was last asked for idle leases."""
    recall_after_ms: float = _LONG_AGO_MS
    """Until then no lease of another client is recalled for it."""
    dropped: bool = False
    blocked: dict[int, int] = {}
    """By class: how many of its leases have lent their CPU."""

    def holds_elsewhere(self) -> bool:
        """Whether it holds leases of classes in which it does not wait for more."""
        return len(self.leases) > sum(len(demand.held) for demand in self.waiting.values())


class DemandClass(msgspec.Struct, eq=False):
    """A client's demand for leases of one kind: `want` in total, of which `held` are granted."""

    client: Client
    class_id: int
    job_id: bytes
    shape: Shape
    want: int = 0
    held: dict[int, Lease] = {}
    turn: int = 0
    since_ms: float = 0.0
    """When it began to wait, or was last served."""
    backoff_ms: float = 0.0
    timer: int = 0
    """The number of its entry among the timers of `Fairness`, due at `due_ms`; 0 if it has none."""
    due_ms: float = 0.0
    fresh: bool = False
    """It has begun to wait and has no timestamp yet."""
    waiting: bool = False
    entry: int = 0
    """The number of its entry in its shape's heap while it waits, or else 0."""
    reported: bool = False
    """Its client has been told that it is infeasible."""
    reserve_ms: float = 0.0
    """The length of its last reservation, if that expired."""
    parked: bool = False
    """It is held back (`admission.py`), and does not count as waiting."""


class Dedicated(msgspec.Struct, eq=False):
    """An allocation for one actor: waiting until it has a lease."""

    token: Hashable
    shape: Shape
    turn: int
    since_ms: float
    backoff_ms: float = 0.0
    timer: int = 0
    due_ms: float = 0.0
    waiting: bool = False
    reported: bool = False
    lease_id: int = 0
    reserve_ms: float = 0.0


class Lease(msgspec.Struct, eq=False):
    """Resources granted to one worker: for a client's class, or dedicated to an actor."""

    lease_id: int
    shape: Shape
    demand: DemandClass | None = None
    dedicated: Dedicated | None = None
    blocked: bool = False
    """Its CPU is lent to others."""
    recalled: bool = False
    """This lease has been recalled; it is not recalled twice."""
    share: Share = ()
    """Its GPUs."""
    since_ms: float = 0.0
    heap_bytes: int = 0
    """The memory that it is expected to need, if that matters."""


class Shape:
    """One resource request and its waiters."""

    __slots__ = (
        "request", "amounts", "cpu", "rest", "names", "names_blocked", "feasible", "dedicated", "waiting", "group_gpus",
        "priority", "heap_bytes", "refused_before", "hold_ms", "held_until_ms", "open_ms", "_heap", "_stale",
        "__weakref__",
    )  # fmt: skip

    def __init__(self, request: ResourceSet, feasible: bool, priority: float = 0.0, heap_bytes: int = 0) -> None:
        self.request, self.priority, self.heap_bytes = request, priority, heap_bytes
        self.refused_before = 0
        """If it waits for memory: the id of the first lease that was granted since."""
        self.hold_ms = self.held_until_ms = 0.0
        """If lower priorities leave it their resources: the length and the end of the present pause."""
        self.open_ms = _LONG_AGO_MS
        """The time of their last round of grants between two pauses."""
        self.amounts = request.amounts()
        """Amounts by name, shared by all grants of this shape: do not modify."""
        self.cpu = ResourceSet({name: units for name, units in request.items() if _is_cpu(name)})
        """Its CPU, including a bundle's CPU: the part that a blocked worker lends."""
        self.rest = ResourceSet({name: units for name, units in request.items() if not _is_cpu(name)})
        """The part that a blocked worker keeps: its data still occupies memory and GPUs."""
        self.names = tuple(request.units)
        self.names_blocked = tuple(self.rest.units)
        self.group_gpus = _gpus_of_group(request)
        """The placement group and units of its GPU request; None unless it requests a group's GPUs."""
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
        heappush(self._heap, (client.turn, demand.turn, entry, demand))

    def advance(self, demand: DemandClass, entry: int) -> None:
        """Requeues a class whose turn, or whose client's, has decreased. `entry`: a number never used before."""
        demand.entry = entry
        heappush(self._heap, (demand.client.turn, demand.turn, entry, demand))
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

    def head(self) -> DemandClass | None:
        """The waiting class whose turn it is."""
        heap = self._heap
        while heap:
            client_turn, turn, entry, demand = heap[0]
            if entry != demand.entry:
                heappop(heap)
                self._stale -= 1
            elif client_turn != demand.client.turn or turn != demand.turn:
                heapreplace(heap, (demand.client.turn, demand.turn, entry, demand))
            else:
                return demand
        return None

    def waits_only_for(self, client: Client) -> bool:
        """Whether `client` alone waits here."""
        return not self.dedicated and len(self.waiting) == 1 and client in self.waiting


class LeaseOwners:
    """The clients that hold reclaimable leases on one resource."""

    __slots__ = ("clients", "ask_after_ms", "_buckets", "_top")

    def __init__(self) -> None:
        self.clients: dict[Client, dict[int, Lease]] = {}
        """The leases of each, oldest first."""
        self.ask_after_ms = _LONG_AGO_MS
        self._buckets: dict[int, dict[Client, None]] = {}
        self._top = 0

    def add(self, client: Client, lease: Lease) -> None:
        leases = self.clients.setdefault(client, {})
        self._move(client, len(leases), len(leases) + 1)
        leases[lease.lease_id] = lease

    def remove(self, client: Client, lease: Lease) -> None:
        leases = self.clients[client]
        del leases[lease.lease_id]
        self._move(client, len(leases) + 1, len(leases))
        if not leases:
            del self.clients[client]

    def count(self, client: Client) -> int:
        return len(self.clients.get(client, ()))

    def top(self) -> tuple[Client, int] | None:
        """The client with the most leases, and how many; ties go to the one with that count the longest."""
        if not self._top:
            return None
        return next(iter(self._buckets[self._top])), self._top

    def oldest(self, client: Client) -> Lease:
        return next(iter(self.clients[client].values()))

    def up_to(self, priority: float) -> LeaseOwners:
        """A copy without the leases of classes with a higher priority."""
        copy = LeaseOwners()
        for client, leases in self.clients.items():
            for lease in leases.values():
                if lease.demand is not None and lease.demand.shape.priority <= priority:
                    copy.add(client, lease)
        return copy

    def ask_again(self) -> None:
        """Lets each client be asked again as soon as its own period is over, for a new waiter."""
        self.ask_after_ms = _LONG_AGO_MS

    def _move(self, client: Client, before: int, after: int) -> None:
        if before:
            bucket = self._buckets[before]
            del bucket[client]
            if not bucket:
                del self._buckets[before]
                if self._top == before:
                    # One step is enough: this client is in that bucket now, or `after` is 0 and no client is above.
                    self._top = before - 1
        if after:
            self._buckets.setdefault(after, {})[client] = None
            if after > self._top:
                self._top = after
