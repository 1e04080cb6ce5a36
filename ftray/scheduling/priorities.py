"""Makes room on a node for waiting demand of a higher priority.

Role: pure, a part of `LeaseScheduler`, which imports it when a class first states a priority.

Rules:
- A request *displaces* the running leases of classes with a lower priority, if they cover what it lacks. They are
  recalled at once, lowest first, and finish their running task.
- Until it is served, lower priorities get only what it leaves, so small requests cannot starve it.
- A request that such leases cannot cover holds nothing back. What it lacks may belong to an actor, or to a blocked
  task that waits for a child of a low priority.
- A running task may never end, or poll for a lower one. So lower priorities get one round of grants after each of a
  series of growing pauses.

Cost: a scan of the leases for each waiting request.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from ftray.backoff import Backoff
from ftray.scheduling.records import Lease, Shape
from ftray.scheduling.resources import GPU, NodeResources

HOLD_MS: Final = Backoff(10_000.0, 3_600_000.0)


def holds_back(shape: Shape, node: NodeResources, leases: Iterable[Lease], now_ms: float) -> bool:
    """Whether lower priorities must leave the resources of a request that does not fit."""
    short = node.short(shape.request)
    lower = [lease for lease in leases if _is_running(lease) and (lease.recalled or _rank(lease) < shape.priority)]
    if any(sum(_units(lease, name) for lease in lower) < units for name, units in short.items()):
        return False
    if not shape.hold_ms or now_ms > shape.held_until_ms:
        if shape.hold_ms:
            shape.open_ms = now_ms
        shape.hold_ms = HOLD_MS.after(shape.hold_ms)
        shape.held_until_ms = now_ms + shape.hold_ms
    return now_ms != shape.open_ms


def displaced(wanted: Iterable[tuple[Shape, int]], node: NodeResources, leases: Iterable[Lease]) -> Iterator[Lease]:
    """The leases to recall. `wanted`: the waiting requests, and how many leases each lacks."""
    running = [lease for lease in leases if _is_running(lease)]
    victims = sorted((lease for lease in running if not lease.recalled), key=_rank)
    coming = [lease for lease in running if lease.recalled]
    free: dict[str, int] = {}
    for shape, count in sorted(wanted, key=lambda each: -each[0].priority):
        if not victims or _rank(victims[0]) >= shape.priority:
            return
        request = shape.request.units
        for name in request:
            if name not in free:
                free[name] = node.free_units(name) + sum(_units(lease, name) for lease in coming)
        for _ in range(count if request else 0):
            short = {name: units - free[name] for name, units in request.items()}
            if GPU in request and not any(_units(lease, GPU) for lease in coming):
                # The free units may be fractions of several devices.
                short[GPU] = max(short[GPU], node.short(shape.request).get(GPU, 0))
            chosen = _cover(short, (lease for lease in victims if _rank(lease) < shape.priority))
            if chosen is None:
                break
            for lease in chosen:
                victims.remove(lease)
                coming.append(lease)
                for name in free:
                    free[name] += _units(lease, name)
                yield lease
            for name, units in request.items():
                free[name] -= units


def _cover(short: dict[str, int], leases: Iterable[Lease]) -> list[Lease] | None:
    """The first of these leases that together hold the missing units, or None."""
    chosen = []
    for lease in leases:
        if any(units > 0 and _units(lease, name) for name, units in short.items()):
            chosen.append(lease)
            short = {name: units - _units(lease, name) for name, units in short.items()}
    return None if any(units > 0 for units in short.values()) else chosen


def _is_running(lease: Lease) -> bool:
    return lease.demand is not None and not lease.blocked


def _rank(lease: Lease) -> float:
    """A recall affects the tasks after the running one, so the class's present priority counts."""
    assert lease.demand is not None
    return lease.demand.shape.priority


def _units(lease: Lease, name: str) -> int:
    return lease.shape.request.units.get(name, 0)
