"""Chooses the leases that owners must return because others wait. Running tasks finish first; nothing is killed.

Role: pure, a part of the node's policy (`policy.py`).

Rules:
- A lease that holds what another class or an actor waits for is *awaited*. Its owner is told once, and returns it as
  soon as it is idle.
- Busy leases are recalled for a reservation (`reservations.py`), and for a class that has had less than the others of
  its shape for a turn.
- At first only as many are recalled as needed. If they are not back after a turn, the tasks are long, and nobody knows
  which will end first. Then all are recalled; the spare ones are granted again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice

import msgspec

from ftray.raylet.scheduling.records import DemandClass, Holders, Lease, Shape, Turns
from ftray.raylet.scheduling.reservations import TURN_MS, Reservation, Reservations
from ftray.raylet.scheduling.resources import NodeResources


class Reclaim(msgspec.Struct, frozen=True):
    """Tell a client that its leases are awaited (`lease_id` is None; `class_id` is an example), or recall one."""

    client: bytes
    class_id: int
    lease_id: int | None


class Reclaims:
    def __init__(self, node: NodeResources, holders: Holders, reservations: Reservations, turns: Turns) -> None:
        self._node = node
        self._holders = holders
        self._reservations = reservations
        self._turns = turns

    def _in_the_way(self, shape: Shape) -> dict[Lease, None]:
        return {lease: None for name in self._node.short(shape.request) for lease in self._holders.of(name)}

    def of_idle_leases(self, waiting: Iterable[Shape]) -> list[Reclaim]:
        rivals: dict[str, set[object]] = {}
        for shape in waiting:
            for name in self._node.short(shape.request):
                rivals.setdefault(name, set()).update([shape] if shape.dedicated else islice(shape.classes(), 2))
        found: dict[bytes, Reclaim] = {}
        for name, waiters in rivals.items():
            for lease in self._holders.of(name):
                demand = lease.demand
                assert demand is not None  # Only task leases are listed.
                if not (lease.is_awaited or lease.recalled or waiters == {demand}):
                    lease.is_awaited = True
                    found[demand.client.client_id] = Reclaim(demand.client.client_id, demand.class_id, None)
        return list(found.values())

    def for_reservation(self, reservation: Reservation, now_ms: float) -> list[Reclaim]:
        shape = reservation.shape
        is_first_round = not reservation.has_recalled
        reservation.has_recalled = True
        if not self._reservations.can_be_met(shape):
            return []
        if reservation.is_urgent or now_ms - reservation.since_ms >= TURN_MS:
            others = [x for x in self._in_the_way(shape) if x.line is not shape and not x.recalled]
            return _recall(lease for lease in others if self._reservations.binds(shape, lease.line))
        if not is_first_round:
            return []
        yielding = self._reservations.yielding_to(shape, now_ms)
        half_of_the_lead = (len(yielding) - reservation.leases_before) // 2
        lacking = sum(demand.want - len(demand.held) for demand in shape.classes())
        return _recall(yielding[: max(1, min(lacking, half_of_the_lead))])

    def within_shape(self, shape: Shape, now_ms: float, is_due: Callable[[DemandClass], bool]) -> list[Reclaim]:
        """Evens out the classes of one shape. `is_due` says whether a class has waited long enough."""
        leases = [lease for lease in self._in_the_way(shape) if lease.line is shape]
        counts = Counter(lease.demand for lease in leases)
        most = max(counts.values(), default=0)
        richest = {demand.client for demand, count in counts.items() if demand is not None and count == most}

        def is_behind(demand: DemandClass) -> bool:
            return not counts[demand] or (demand.client not in richest and counts[demand] + 2 <= most)

        behind = [demand for demand in shape.classes() if is_behind(demand) and is_due(demand)]
        if not behind:
            return []
        behind.sort(key=lambda demand: demand.since_ms)
        for demand in behind[: max(1, len(leases))]:
            self._move_to_front(demand)
        leases = [lease for lease in leases if lease.demand not in behind and now_ms - lease.since_ms >= TURN_MS]
        leases.sort(key=lambda lease: -counts[lease.demand])
        tasks_are_long = any(lease.recalled for lease in leases)
        return _recall(leases if tasks_are_long else leases[: len(behind)])

    def _move_to_front(self, demand: DemandClass) -> None:
        """Puts a class behind those already at the front, so that it gets the recalled resources."""
        if demand.turn > 0:
            demand.turn = self._turns.front()
            demand.shape.advance(demand, self._turns.last())


def _recall(leases: Iterable[Lease]) -> list[Reclaim]:
    found = []
    for lease in leases:
        assert lease.demand is not None
        if not lease.recalled:
            lease.recalled = True
            found.append(Reclaim(lease.demand.client.client_id, lease.demand.class_id, lease.lease_id))
    return found
