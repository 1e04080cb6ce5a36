"""Decides which waiting requests are owed resources, and keeps those resources for them as tasks end.

Role: pure, a part of the node's policy (`policy.py`). A shape is one job's demand for one size of task, or all actors
and bundles of one size. A waiting shape gets a reservation if some running lease must *yield* to it:

| the lease | yields |
| --- | --- |
| has a lower priority | always |
| has a higher priority | never |
| is in the way of an actor or a bundle | always |
| belongs to a party that would still hold at least as much as the waiter afterwards | always |
| belongs to another job that holds more, or the waiter holds less than one request | in turns |

The parties are the two jobs, or within one job the two shapes. Taking turns means that a shape which has made another
wait for some time *rests* for as long. So two jobs also share an odd CPU, or a node that one of them needs whole.

A reservation lasts until its shape has one more lease. It keeps nothing while the request lacks what actors or stuck
tasks hold. Tasks count as stuck when the reservation has stalled (`holds.py`), and until one of them ends.

Meanwhile the reserved CPUs are offered for *backfill*: one task at a time that is expected to take a small share of the
time that the reservation has waited. Only the owner knows its tasks, so it may decline.

Rejected: reservations that expire (longer tasks starve the request); killing tasks; counting shares by owner (a job
gets more by submitting from more processes).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from ftray.base.holds import Stall, StallTimeout
from ftray.raylet.scheduling.records import DemandClass, Holders, Lease, Shape
from ftray.raylet.scheduling.resources import NodeResources, ResourceSet

TURN_MS: Final = 100
"""The shortest turn. Tasks of equal size wait this long before they take a busy lease from others."""
BACKFILL_SHARE: Final = 0.05
BACKFILL_AFTER_MS: Final = 500
TASK_PER_REMAINDER_MAX: Final = 30
"""A node sees only how much of a task remained, and the age of its lease. It assumes at most this ratio."""


class Reservation(Struct, eq=False):
    shape: Shape
    since_ms: float
    stall: Stall
    leases_before: int
    """How many leases the shape had when the reservation began."""
    awaited_before: int
    """The reservation waits for the leases that `Holders` listed before this number."""
    yielding: dict[Shape, None]
    """The shapes whose leases must yield to it."""
    is_urgent: bool
    has_recalled: bool = False
    stall_timeout: StallTimeout = StallTimeout.NOTHING_IDLES
    """How long the reservation may stall, which depends on the work that it has kept from free resources since the last
    review."""


class Reservations:
    def __init__(self, node: NodeResources, holders: Holders) -> None:
        self._node = node
        self._holders = holders
        self.by_shape: dict[Shape, Reservation] = {}
        """Oldest first."""
        self._stuck: set[Lease] = set()

    # --- beginning and ending ----------------------------------------------------------------------------------------

    def consider(self, shape: Shape, now_ms: float) -> None:
        """Gives a waiting shape a reservation if it is owed one."""
        if shape in self.by_shape:
            return
        leases = self.yielding_to(shape, now_ms)
        if not leases:
            return
        is_urgent = any(_is_urgent(shape, lease) for lease in leases)
        if is_urgent or now_ms - shape.since_ms > TURN_MS:
            yielding = dict.fromkeys(lease.line for lease in leases)
            self.by_shape[shape] = Reservation(
                shape, now_ms, Stall(), self._holders.count(shape), self._holders.next_number, yielding, is_urgent
            )

    def yielding_to(self, shape: Shape, now_ms: float) -> list[Lease]:
        """The leases that hold what the shape lacks, and must yield to it. Empty unless each resource has some."""
        found: dict[Lease, None] = {}
        for name in self._node.short(shape.request):
            verdicts = {shape: False}
            for lease in self._holders.of(name):
                if lease.line not in verdicts:
                    verdicts[lease.line] = self._yields(lease.line, shape, name, now_ms)
                if verdicts[lease.line]:
                    found[lease] = None
            if not any(verdicts.values()):
                return []
        return list(found)

    def _yields(self, holder: Shape, waiter: Shape, name: str, now_ms: float) -> bool:
        if holder.priority != waiter.priority:
            return holder.priority < waiter.priority
        if waiter.dedicated:
            return True
        own_units, their_units = self._holders.compare(waiter, holder, name)
        wanted_units = waiter.request.units[name]
        if their_units - holder.request.units[name] >= own_units + wanted_units:
            return True
        if now_ms < waiter.rests_until_ms:
            return False
        return own_units < wanted_units or (holder.job_id != waiter.job_id and their_units > own_units)

    def on_granted(self, shape: Shape, now_ms: float) -> None:
        reservation = self.by_shape.pop(shape, None)
        if reservation is None or shape.job_id is None:
            return
        if self._holders.count(shape) <= reservation.leases_before:  # It has only replaced one of its own leases.
            self.by_shape[shape] = reservation
            return
        for other in reservation.yielding:
            other.rests_until_ms = now_ms + TURN_MS + (now_ms - reservation.since_ms)

    def on_lease_ended(self, lease: Lease, now_ms: float) -> None:
        """Records the end of a lease. Call it while `Holders` still lists the lease."""
        if lease in self._stuck:
            self._stuck.clear()
        for reservation in self.by_shape.values():
            if self._awaits(reservation, lease):
                remainder_ms = now_ms - reservation.since_ms
                reservation.stall.expect(min(now_ms - lease.since_ms, TASK_PER_REMAINDER_MAX * remainder_ms))
                reservation.stall.on_progress()

    def review(self, now_ms: float, stall_after_ms: float) -> None:
        """Ends the reservations that are no longer owed, and detects stalls."""
        for shape, reservation in list(self.by_shape.items()):
            if self._holders.count(shape) and not self.yielding_to(shape, now_ms):
                del self.by_shape[shape]
            elif not self.can_be_met(shape):
                reservation.awaited_before = self._holders.next_number
                reservation.stall.on_progress()
            elif reservation.stall.is_due(now_ms, reservation.stall_timeout * stall_after_ms):
                for name in self._node.short(shape.request):
                    self._stuck.update(self._holders.of(name))
            reservation.stall_timeout = StallTimeout.NOTHING_IDLES

    # --- what is kept, and from whom ---------------------------------------------------------------------------------

    def can_be_met(self, shape: Shape) -> bool:
        """Whether the request will fit when the running tasks have ended, apart from the stuck ones."""
        for name, lacking_units in self._node.short(shape.request).items():
            ending = (lease for lease in self._holders.of(name) if self._will_end_for(lease, shape))
            if sum(lease.shape.request.units[name] for lease in ending) < lacking_units:
                return False
        return True

    def _will_end_for(self, lease: Lease, shape: Shape) -> bool:
        if lease in self._stuck:
            return False
        return lease.recalled or (lease.line is not shape and lease.line.priority <= shape.priority)

    def binds(self, reserving: Shape, other: Shape) -> bool:
        """A reservation takes nothing from a further party that holds less, if the own party's leases can meet it."""
        if reserving.priority != other.priority:
            return reserving.priority > other.priority
        if other in self.by_shape[reserving].yielding:
            return True
        for name, wanted_units in reserving.request.items():
            own_units, their_units = self._holders.compare(reserving, other, name)
            if own_units < wanted_units or own_units <= their_units:
                return True
        return False

    def against(self, shape: Shape) -> Iterator[Reservation]:
        """The reservations that keep a shape from the free resources, oldest first."""
        is_older = True
        for reserving, reservation in self.by_shape.items():
            is_older = is_older and reserving is not shape
            goes_first = is_older or reserving.priority > shape.priority
            if not goes_first or self._node.fits_beside(shape.request, reserving.request):
                continue
            if self.binds(reserving, shape) and self.can_be_met(reserving):
                if not self._node.fits_beside(shape.request, self._kept_for(reserving)):
                    yield reservation

    def _kept_for(self, shape: Shape) -> ResourceSet:
        """A request that also lacks something else, such as a GPU, gets CPUs from the tasks that hold that."""
        holders = {lease for name in self._node.short(shape.rest) for lease in self._holders.of(name)}
        if not holders:
            return shape.request
        if any(lease.blocked for lease in holders):
            return shape.rest  # The work that they wait for needs the CPUs.
        kept = dict(shape.rest.units)
        for name, units in shape.cpu.items():
            kept[name] = max(0, units - sum(lease.shape.cpu.units.get(name, 0) for lease in holders))
        return ResourceSet(kept)

    def on_held(self, reservation: Reservation, shape: Shape, tasks_run: bool) -> None:
        """The reservation has kept this shape from free resources."""
        lacking = sum(demand.want - len(demand.held) for demand in shape.classes())
        is_backlog = any(lacking * units > self._node.free_units(name) for name, units in shape.request.items())
        stall_timeout = StallTimeout.HARM_EXPECTED if is_backlog else StallTimeout.TASKS_RUN
        reservation.stall_timeout = min(
            reservation.stall_timeout, stall_timeout if tasks_run else StallTimeout.NOTHING_RUNS
        )

    def backfill_ms(self, reservation: Reservation, now_ms: float) -> float:
        """How long a task may take that starts in spite of the reservation. 0 if only later tasks delay it by now."""
        waited_ms = now_ms - reservation.since_ms
        for name, lacking_units in self._node.short(reservation.shape.request).items():
            later = (lease for lease in self._holders.of(name) if not self._awaits(reservation, lease))
            if waited_ms >= BACKFILL_AFTER_MS and sum(x.shape.request.units[name] for x in later) < lacking_units:
                return BACKFILL_SHARE * waited_ms
        return 0.0

    def lets_pass(self, reservation: Reservation, demand: DemandClass) -> bool:
        """Whether the reservation waits for the task that has submitted this work."""
        parent = demand.client.parent
        return parent is not None and self._awaits(reservation, parent)

    def _awaits(self, reservation: Reservation, lease: Lease) -> bool:
        before = reservation.awaited_before
        return any(self._holders.of(name).get(lease, before) < before for name in reservation.shape.names)


def _is_urgent(shape: Shape, lease: Lease) -> bool:
    """Whether each task that starts on this lease from now on would delay the shape unduly."""
    if shape.dedicated or shape.priority > lease.line.priority:
        return True
    return any(units > lease.shape.cpu.units.get(name, units) for name, units in shape.cpu.items())
