"""Fairness: reclaims leases when other clients wait, and reserves resources for large requests.

Role: pure; the time-dependent half of `LeaseScheduler`. The other half (`leases.py`) reports waiters, grants and
lease owners to it.

Rules:
- Idle leases are reclaimed at once. While a request waits for a resource, each other lease owner is asked for its idle
  leases, at most once per `ASK_PERIOD_MS`. So is a client that waits alone, if it holds leases of other classes.
- Busy leases are recalled for a class that was not served for `FAIR_AFTER_MS`, if its client holds none of the missing
  resource or at least two leases fewer than the largest owner. That owner's oldest leases are recalled until they
  cover the shortfall. If the client's own other classes hold the resources, theirs are. Recalls repeat with backoff.
  Running tasks finish first; nothing is killed. The class moves to the front of the queue.
- Small requests cannot starve large ones. A request that has waited `RESERVE_AFTER_MS` and has less than its share
  reserves the resources that it needs, one request at a time in claim order. A reservation expires if some lease does
  not end. The next begins after a pause of three times its length, and the same request's next one is longer. So an
  unsatisfiable request costs at most a quarter of these resources. Nothing is reserved if actors hold so much that the
  request cannot fit.
- No lease is recalled for a waiter with a lower priority than its class's.

Cost: amortized constant per event and per backoff step of each waiting class. A round of reclaims scans the owners of
one resource, whose number the node's resources bound.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final, NamedTuple

from ftray.backoff import Backoff
from ftray.scheduling.records import Client, Dedicated, DemandClass, Lease, LeaseOwners, Shape, Turns
from ftray.scheduling.resources import GPU, NodeResources

ASK_PERIOD_MS: Final = 50
"""A client is asked for idle leases at most this often."""
FAIR_AFTER_MS: Final = 100
"""For a class that was not served for longer than this, busy leases are recalled."""
RECALL_PAUSE_MS: Final = Backoff(FAIR_AFTER_MS, 1_600)
"""Between two recalls for one class."""
RECALLS_AT_ONCE_MAX: Final = 64
RESERVE_AFTER_MS: Final = 200
"""A request that has waited this long may reserve resources."""
RESERVE_MS: Final = Backoff(500, 8_000)
"""The length of a reservation; it grows after each expired reservation."""
RESERVE_PAUSES: Final = 3
"""After a reservation expires, there is none for this many times its length."""


class Reclaim(NamedTuple):
    """Ask a client for idle leases (`lease_id` is None; `class_id` is an example), or for one lease once it is idle."""

    client: bytes
    class_id: int
    lease_id: int | None


class Fairness:
    """Tracks waiters and lease owners, and decides on reclaims. `waiting` is the scheduler's own dictionary."""

    __slots__ = (
        "dedicated_turn", "reserved", "_claims", "_dedicated_units", "_due", "_fresh", "_owners", "_node",
        "_reserve_again_ms", "_reserve_more_ms", "_reserved_until_ms", "_turns", "_waiting", "ranked",
    )  # fmt: skip

    def __init__(self, node: NodeResources, waiting: Iterable[Shape], turns: Turns) -> None:
        self._node = node
        self._turns = turns
        self._waiting = waiting
        self._owners: dict[str, LeaseOwners] = {}
        self._dedicated_units: dict[str, int] = {}
        self._fresh: list[DemandClass] = []
        self._due: list[tuple[float, int, DemandClass | Dedicated]] = []
        self.ranked: dict[DemandClass, None] = {}
        """The classes with a priority other than 0 that want or hold leases."""
        self.dedicated_turn = 0
        """The turn of the queue of actors."""
        self.reserved: DemandClass | Dedicated | None = None
        """The waiter with the reservation: it is served as soon as it fits, and others may not take its resources."""
        self._claims: dict[DemandClass | Dedicated, None] = {}
        """Waiters that want a reservation, in claim order."""
        self._reserved_until_ms = 0.0
        self._reserve_again_ms = 0.0
        self._reserve_more_ms = 0.0

    # --- events from the scheduler -----------------------------------------------------------------------------------

    def begins(self, waiter: DemandClass | Dedicated) -> None:
        if isinstance(waiter, Dedicated):
            self._time(waiter, waiter.since_ms + FAIR_AFTER_MS)
        elif not waiter.fresh:
            waiter.fresh = True
            self._fresh.append(waiter)

    def stamp(self, now_ms: float) -> None:
        """Timestamps the classes that began to wait since the last call (demand arrives without a time)."""
        if self.reserved is not None and now_ms >= self._reserved_until_ms:
            self._reserve_again_ms = now_ms + self.reserved.reserve_ms * RESERVE_PAUSES
            self.reserved = None
        due = self._due
        while due and not due[0][2].waiting:  # `reclaims` is never called on a node where nothing waits
            _, timer, waiter = heappop(due)
            if timer == waiter.timer:
                waiter.timer = 0
        if self._fresh:
            for demand in self._fresh:
                demand.fresh = False
                self.served(demand, now_ms)
            self._fresh.clear()

    def served(self, demand: DemandClass, now_ms: float) -> None:
        """Restarts a class's waiting time."""
        demand.since_ms = now_ms
        demand.backoff_ms = 0.0
        if demand.waiting:
            self._time(demand, now_ms + FAIR_AFTER_MS)

    def settled(self, waiter: DemandClass | Dedicated) -> None:
        """Records that a waiter was served or withdrew its demand."""
        waiter.reserve_ms = 0.0
        self._claims.pop(waiter, None)
        if self.reserved is waiter:
            self.reserved = None

    def ask_again(self, shape: Shape) -> None:
        """A new waiter has this request: each owner may be asked as soon as its own period is over."""
        for name in shape.names:
            owners = self._owners.get(name)
            if owners is not None:
                owners.ask_again()

    def enlist(self, lease: Lease, client: Client) -> None:
        """Makes a lease reclaimable for the resources that it holds."""
        if lease.recalled or client.dropped:
            return
        for name in lease.shape.names_blocked if lease.blocked else lease.shape.names:
            owners = self._owners.get(name)
            if owners is None:
                owners = self._owners[name] = LeaseOwners()
            owners.add(client, lease)

    def delist(self, lease: Lease, client: Client) -> None:
        """Removes a lease from the reclaimable ones, for good or until its resources change."""
        if lease.recalled:
            return
        for name in lease.shape.names_blocked if lease.blocked else lease.shape.names:
            owners = self._owners[name]
            owners.remove(client, lease)
            if not owners.clients:  # each placement group has names of its own
                del self._owners[name]

    def recall(self, lease: Lease) -> Reclaim:
        demand = lease.demand
        assert demand is not None  # dedicated leases are never recalled
        self.delist(lease, demand.client)
        lease.recalled = True
        return Reclaim(demand.client.client_id, demand.class_id, lease.lease_id)

    def dedicated_holds(self, shape: Shape, sign: int) -> None:
        """An actor took (`sign` 1) or released (-1) an allocation."""
        for name, units in shape.request.items():
            self._dedicated_units[name] = self._dedicated_units.get(name, 0) + sign * units
            if not self._dedicated_units[name]:
                del self._dedicated_units[name]

    # --- queries from the scheduler ----------------------------------------------------------------------------------

    def reclaims(self, now_ms: float) -> list[Reclaim]:
        found: list[Reclaim] = []
        self.stamp(now_ms)
        waits = False
        for shape in self._waiting:
            waits = True
            for name in self._node.short(shape.request):
                owners = self._owners.get(name)
                if owners is not None and owners.ask_after_ms <= now_ms:
                    self._ask(shape, owners, now_ms, found)
        while self._due and (self._due[0][0] < now_ms or not waits):
            _, timer, waiter = heappop(self._due)
            if timer == waiter.timer:
                waiter.timer = 0
                if waiter.waiting:
                    self._overdue(waiter, now_ms, found)
        if self.reserved is not None and self._reserve_more_ms <= now_ms:
            self._reserve_more_ms = now_ms + FAIR_AFTER_MS
            lack = self._node.short(self.reserved.shape.request).get(GPU)
            if lack:  # the freed units may be fractions of several devices
                self._recall(self.reserved, {GPU: lack}, now_ms, found, reserves=True)
        while self._claims and self.reserved is None and self._reserve_again_ms <= now_ms:
            self._reserve(now_ms, found)
        return found

    def _time(self, waiter: DemandClass | Dedicated, due_ms: float) -> None:
        """Schedules a check of the waiter for `due_ms` (an earlier one is harmless)."""
        if not waiter.timer or waiter.due_ms > due_ms:
            waiter.timer = self._turns.last()
            waiter.due_ms = due_ms
            heappush(self._due, (due_ms, waiter.timer, waiter))

    def _ask(self, shape: Shape, owners: LeaseOwners, now_ms: float, found: list[Reclaim]) -> None:
        owners.ask_after_ms = now_ms + ASK_PERIOD_MS
        for client in owners.clients:
            again_ms = client.asked_ms + ASK_PERIOD_MS
            if again_ms > now_ms:
                owners.ask_after_ms = min(owners.ask_after_ms, again_ms)
                continue
            if shape.waits_only_for(client) and not client.holds_elsewhere():
                continue
            client.asked_ms = now_ms
            demand = owners.oldest(client).demand
            assert demand is not None  # dedicated leases are not listed
            found.append(Reclaim(client.client_id, demand.class_id, None))

    def _overdue(self, waiter: DemandClass | Dedicated, now_ms: float, found: list[Reclaim]) -> None:
        due_ms = waiter.since_ms + FAIR_AFTER_MS
        if due_ms < now_ms:
            short = self._node.short(waiter.shape.request)
            if short:
                if self._recall(waiter, short, now_ms, found):
                    self._advance(waiter)
                # A class at the front was behind its share when it got there, and has not been served since.
                behind = isinstance(waiter, Dedicated) or waiter.turn < 0
                if behind and now_ms - waiter.since_ms >= RESERVE_AFTER_MS and waiter is not self.reserved:
                    self._claims[waiter] = None
            waiter.backoff_ms = RECALL_PAUSE_MS.after(waiter.backoff_ms)
            due_ms = now_ms + waiter.backoff_ms
        self._time(waiter, due_ms)

    def _recall(
        self, waiter: DemandClass | Dedicated, short: dict[str, int], now_ms: float, found: list[Reclaim],
        reserves: bool = False,
    ) -> bool:  # fmt: skip
        """Recalls the oldest leases of the largest owners until the shortfall is covered.

        Other clients' leases are recalled for one class of a client at a time, unless the class `reserves`. Returns
        whether the waiter has less than its share, even if there was nothing to recall.
        """
        client = waiter.client if isinstance(waiter, DemandClass) else None
        from_others = reserves or client is None or client.recall_after_ms < now_ms
        left = RECALLS_AT_ONCE_MAX
        is_entitled = False
        for name, units in short.items():
            owners = listed = self._owners.get(name)
            if owners is not None and self.ranked:
                owners = owners.up_to(waiter.shape.priority)
            if owners is None or not owners.clients:  # all already recalled, or not reclaimable
                is_entitled = is_entitled or isinstance(waiter, Dedicated) or not waiter.held
            while units > 0 and left and owners is not None:
                victim = self._victim(waiter, owners)
                if victim is None:
                    break
                is_entitled = True
                if client is not None and victim is not client:
                    if not from_others:
                        break
                    client.recall_after_ms = now_ms + FAIR_AFTER_MS
                lease = owners.oldest(victim)
                found.append(self.recall(lease))
                if owners is not listed:
                    owners.remove(victim, lease)
                units -= lease.shape.request.units[name]
                left -= 1
        return is_entitled

    def _victim(self, waiter: DemandClass | Dedicated, owners: LeaseOwners) -> Client | None:
        """The client whose oldest lease on the resource may be recalled for the waiter."""
        top = owners.top()
        if top is None:
            return None
        if isinstance(waiter, Dedicated):
            return top[0]
        own = owners.count(waiter.client)
        if own == 0 or top[1] >= own + 2:
            return top[0]
        # No other client has more to give: one of this client's classes yields to one without leases.
        return waiter.client if not waiter.held else None

    def _advance(self, waiter: DemandClass | Dedicated) -> None:
        """Moves the waiter to the front, behind those already there, so that it gets the recalled resources."""
        if isinstance(waiter, Dedicated):
            if self.dedicated_turn >= 0:
                self.dedicated_turn = self._turns.front()
            return
        if waiter.client.turn > 0:
            waiter.client.turn = self._turns.front()
        if waiter.turn > 0:
            waiter.turn = self._turns.front()
        waiter.shape.advance(waiter, self._turns.last())

    def _reserve(self, now_ms: float, found: list[Reclaim]) -> None:
        """Reserves for the first claimant, if that is still useful."""
        waiter = next(iter(self._claims))
        del self._claims[waiter]
        short = self._node.short(waiter.shape.request)
        if not short or not self._node.feasible(waiter.shape.request, excluding=self._dedicated_units):
            return
        self._recall(waiter, short, now_ms, found, reserves=True)
        self.reserved = waiter
        waiter.reserve_ms = RESERVE_MS.after(waiter.reserve_ms)
        self._reserved_until_ms = now_ms + waiter.reserve_ms
        self._reserve_more_ms = now_ms + FAIR_AFTER_MS
