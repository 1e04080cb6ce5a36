"""The node's scheduling policy: which waiting request is served next, and why any other waits.

Role: pure. `LeaseScheduler` keeps the books and reports events here. The owner's policy is in `tasks/policy.py`.

Among the requests that fit, the next is chosen by:
1. the highest priority (actors and bundles have priority 0);
2. the job whose tasks hold the smallest share of the requested resources;
3. the least recently served client, and then its least recently served class. Clients without leases come first. They
   are often workers that wait for a child task, so recursion goes down instead of across.

A request that fits waits only for a reason in `holds.Hold`: a reservation (`reservations.py`), or measured memory
(`admission.py`). `reclaims.py` gets leases back for those that do not fit.

Cost: a grant checks each waiting shape once. Only the review, every `REVIEW_MS`, visits the waiting classes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import msgspec

from ftray.base.config import Config
from ftray.base.holds import Hold, StallTimeout
from ftray.base.ids import plain_resource
from ftray.base.wire.placement import Awaited
from ftray.raylet.scheduling.admission import BlockedWorkerLimit, Heap
from ftray.raylet.scheduling.reclaims import Reclaim, Reclaims
from ftray.raylet.scheduling.records import Dedicated, DemandClass, Holders, Lease, Shape, Turns
from ftray.raylet.scheduling.reservations import BACKFILL_SHARE, TURN_MS, Reservations
from ftray.raylet.scheduling.resources import NodeResources

REVIEW_MS: Final = 40


class Choice(msgspec.Struct, frozen=True):
    waiter: DemandClass | Dedicated
    backfill_ms: float = 0.0


class NodePolicy:
    def __init__(self, node: NodeResources, turns: Turns, config: Callable[[], Config]) -> None:
        self._node = node
        self._turns = turns
        self._config = config
        self.holders = Holders()
        self.reservations = Reservations(node, self.holders)
        self._reclaims = Reclaims(node, self.holders, self.reservations, turns)
        self.heap = Heap(config)
        self.blocked_limit = BlockedWorkerLimit(config)
        self.waiting: dict[Shape, None] = {}
        self.parked: dict[DemandClass, None] = {}
        """The classes that are held while others of their shape may start."""
        self.sized: dict[DemandClass, None] = {}
        """The classes with a measured size that lack leases."""
        self.running = 0
        """The number of task leases that are not blocked."""
        self._unstamped: list[Shape | DemandClass] = []
        """Demand arrives without a time."""
        self._changed: dict[Shape, None] = {}
        """The shapes that have begun to wait or were served, and may be owed a reservation at once."""
        self._dedicated_turn = 0
        self._now_ms = 0.0
        self._review_ms = -math.inf

    # --- events ------------------------------------------------------------------------------------------------------

    def on_waiting(self, waiter: DemandClass | Dedicated) -> None:
        shape = waiter.shape
        if shape not in self.waiting:
            self.waiting[shape] = self._changed[shape] = None
            self._unstamped.append(shape)
        if isinstance(waiter, DemandClass):
            self._unstamped.append(waiter)

    def on_not_waiting(self, shape: Shape) -> None:
        del self.waiting[shape]
        self._changed.pop(shape, None)
        self.reservations.by_shape.pop(shape, None)
        shape.refused_before = 0
        if not self.waiting:
            self._unstamped.clear()

    def on_granted(self, lease: Lease) -> None:
        shape = lease.shape
        demand = lease.demand
        lease.since_ms = self._now_ms
        if demand is None:
            self._dedicated_turn = self._turns.last()
        else:
            demand.client.turn = demand.turn = self._turns.last()
            demand.since_ms = self._now_ms
            self.running += 1
            self.holders.add(lease, shape.request)
            if shape.heap_bytes:
                self.heap.on_granted(lease)
        if not lease.backfill_ms:
            self.reservations.on_granted(shape, self._now_ms)
        self._changed[shape] = None

    def on_task_lease_ended(self, lease: Lease, demand: DemandClass) -> None:
        self.reservations.on_lease_ended(lease, self._now_ms)
        self.holders.remove(lease, lease.held)
        if not lease.blocked:
            self.running -= 1
        elif lease.shape.cpu:
            self.blocked_limit.on_woken(lease, demand)
        if lease.lease_id in self.heap.leases:
            self.heap.on_ended(lease, self._now_ms)
            if not self.heap.leases and not self.sized:
                self.heap.forget()

    def on_backfill_declined(self, lease: Lease, demand: DemandClass) -> None:
        """Postpones the next offer of backfill to a class that has declined one, until an offer would be half as long
        again."""
        demand.backfill_after_ms = self._now_ms + lease.backfill_ms / BACKFILL_SHARE / 2

    def on_blocked(self, lease: Lease, demand: DemandClass, awaited: Awaited, after_task: bool) -> None:
        self.running -= 1
        if lease.shape.cpu:
            self.holders.remove(lease, lease.shape.cpu)
            self.blocked_limit.on_blocked(lease, demand, awaited, after_task)

    def on_woken(self, lease: Lease, demand: DemandClass) -> None:
        self.running += 1
        if lease.shape.cpu:
            self.holders.add(lease, lease.shape.cpu)
            self.blocked_limit.on_woken(lease, demand)

    def advance(self, now_ms: float) -> None:
        """Lets time pass. Call it before `next_waiter`."""
        self._stamp(now_ms)
        self.blocked_limit.watch(now_ms, self.parked, self.running > 0)
        if self.heap.is_known:
            held = [x for x in self.sized if self._node.fits(x.shape.request) and self._lacks_heap(x)]
            self.heap.watch(now_ms, held, self.running > 0)

    def _stamp(self, now_ms: float) -> None:
        self._now_ms = now_ms
        for waiter in self._unstamped:
            waiter.since_ms = now_ms
        self._unstamped.clear()

    # --- decisions ---------------------------------------------------------------------------------------------------

    def next_waiter(self) -> Choice | None:
        """The request to serve now. If it `must_park`, the caller parks it and asks again."""
        fitting = [shape for shape in self.waiting if self._node.fits(shape.request)]
        if fitting and len(self.waiting) > 1:
            self._reserve_for_changed()
            self._sort(fitting)
        memory_is_claimed = False
        for shape in fitting:
            if shape.heap_bytes and (memory_is_claimed or not self.heap.admits(shape)):
                memory_is_claimed = memory_is_claimed or not self.heap.may_be_overtaken(shape)
                self.reservations.by_shape.pop(shape, None)
            elif (choice := self._first_past_reservations(shape)) is not None:
                return choice
        return None

    def must_park(self, demand: DemandClass) -> bool:
        return self.blocked_limit.holds(demand) or self.heap.holds(demand)

    def _lacks_heap(self, demand: DemandClass) -> bool:
        return not self.heap.admits(demand.shape) or self.heap.holds(demand)

    def _reserve_for_changed(self) -> None:
        for shape in list(self._changed):
            if not self.heap.admits(shape):
                self.reservations.by_shape.pop(shape, None)
            elif self._node.fits(shape.request):
                continue  # It is considered once others have taken the resources.
            else:
                self.reservations.consider(shape, self._now_ms)
            del self._changed[shape]

    def _sort(self, shapes: list[Shape]) -> None:
        jobs = {shape.job_id for shape in shapes if shape.job_id is not None}

        def rank(shape: Shape) -> tuple[float, float, bool, int, int]:
            share = self._share_of(shape) if len(jobs) > 1 else 0.0
            waiter = shape.first()
            turn = waiter.client_turn if isinstance(waiter, DemandClass) else self._dedicated_turn
            return -shape.priority, share, self._now_ms < shape.rests_until_ms, turn, waiter.turn

        shapes.sort(key=rank)

    def _share_of(self, shape: Shape) -> float:
        shares = (self.holders.units_of(shape.job_id, name) / self._node.total_units(name) for name in shape.names)
        return max(shares, default=0.0)

    def _first_past_reservations(self, shape: Shape) -> Choice | None:
        """Stops at the first reservation that holds all classes of the shape, because there may be one per shape."""
        choices: list[tuple[DemandClass, bool]] | None = None
        backfill_ms = 0.0 if shape.rest else math.inf
        for reservation in self.reservations.against(shape):
            if choices is None:
                choices = [(demand, True) for demand in shape.classes()]
            if backfill_ms:
                backfill_ms = min(backfill_ms, self.reservations.backfill_ms(reservation, self._now_ms))
            choices = [(x, passes and self.reservations.lets_pass(reservation, x)) for x, passes in choices]
            choices = [(x, passes) for x, passes in choices if passes or (backfill_ms and self._takes_backfill(x))]
            if not choices:
                self.reservations.on_held(reservation, shape, self.running > 0)
                return None
        if choices is None:
            return Choice(shape.first())
        demand, passes = choices[0]
        return Choice(demand, 0.0 if passes else backfill_ms)

    def _takes_backfill(self, demand: DemandClass) -> bool:
        return demand.client.takes_backfill and demand.backfill_after_ms <= self._now_ms

    def reclaims(self, now_ms: float) -> list[Reclaim]:
        self._stamp(now_ms)
        found = self._reclaims.of_idle_leases(self.waiting)
        is_review = now_ms >= self._review_ms
        if is_review:
            self._review_ms = now_ms + REVIEW_MS
            self.reservations.review(now_ms, self._config().stall_after_ms)
            self._changed.update(self.waiting)
            for shape in self.waiting:
                found += self._reclaims.within_shape(shape, now_ms, self._is_owed_a_turn)
        self._reserve_for_changed()
        for reservation in self.reservations.by_shape.values():
            if is_review or not reservation.has_recalled:
                found += self._reclaims.for_reservation(reservation, now_ms)
        return found

    def _is_owed_a_turn(self, demand: DemandClass) -> bool:
        """Finishing the children of many blocked tasks comes before starting more such tasks, unless that stalls."""
        wait_ms = (
            StallTimeout.TASKS_RUN * self._config().stall_after_ms if self.blocked_limit.grows_by(demand) else TURN_MS
        )
        return self._now_ms - demand.since_ms > wait_ms

    def is_contended(self, shape: Shape) -> bool:
        """Whether the shape will be served when running tasks have ended, and would lose that to others by leaving."""
        names = set(shape.names)
        has_rivals = any(other is not shape and not names.isdisjoint(other.names) for other in self.waiting)
        return has_rivals and self.reservations.can_be_met(shape)

    # --- explanations ------------------------------------------------------------------------------------------------

    def explain(self, waiter: DemandClass | Dedicated) -> str:
        """Why a request waits."""
        shape = waiter.shape
        missing = self._node.missing(shape.request)
        if not shape.feasible:
            return missing
        if isinstance(waiter, DemandClass) and self.blocked_limit.holds(waiter):
            return self.blocked_limit.explain()
        if isinstance(waiter, DemandClass) and self._lacks_heap(waiter):
            return self.heap.explain(shape)
        names = set(shape.names)
        if any(other.priority > shape.priority and not names.isdisjoint(other.names) for other in self.waiting):
            return "; ".join(filter(None, (missing, Hold.PRIORITY.value)))
        if not missing and (reservation := next(self.reservations.against(shape), None)) is not None:
            amounts = {plain_resource(name): amount for name, amount in reservation.shape.amounts.items()}
            return Hold.RESERVED.value.format(request=", ".join(f"{x:g} {name}" for name, x in amounts.items()))
        return missing
