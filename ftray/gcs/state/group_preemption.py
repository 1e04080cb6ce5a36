"""Selects the bundles that damaged placement groups give up so that one of them becomes complete.

Role: pure, on `Placement`, which is left as it was found. A node returns all bundles of one attempt of a group
together, so that is the unit of preemption. Bundles with an actor that cannot restart are never selected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from ftray.gcs.state.group_placement import choose_nodes
from ftray.gcs.state.lifecycle import ON_NODE
from ftray.gcs.state.placement import Placement, to_units
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import BundleState, GroupRecord

PRUNE_TRIES_MAX = 4
"""How many victims are checked for being unnecessary. Each check scans all nodes."""


class Victim(msgspec.Struct, frozen=True):
    """The committed bundles of one attempt of a group on one node."""

    group_id: bytes
    node_id: bytes
    attempt: int
    bundles: dict[int, dict[str, int]]
    """Resource units by bundle index."""
    actors: int
    """The number of the group's actors on the node."""


class Preemption(msgspec.Struct, frozen=True):
    """The bundles to give up, and the nodes on which the lost bundles fit afterwards."""

    victims: list[Victim]
    nodes: dict[int, bytes]


def preemptible(state: GcsState, group: GroupRecord) -> list[Victim]:
    """The bundles that a damaged group can give up without losing an actor permanently."""
    actors = [actor for actor in state.store.actors_in_group(group.group_id) if actor.state in ON_NODE]
    counts = Counter(actor.node_id for actor in actors)
    protected = {actor.node_id for actor in actors if 0 <= actor.max_restarts <= actor.restarts}
    held: dict[tuple[bytes, int], dict[int, dict[str, int]]] = {}
    for index, bundle in enumerate(group.bundles):
        if bundle.state is BundleState.COMMITTED and bundle.node_id not in protected:
            held.setdefault((bundle.node_id, bundle.attempt), {})[index] = to_units(bundle.resources)
    return [
        Victim(group.group_id, node_id, attempt, bundles, counts[node_id])
        for (node_id, attempt), bundles in held.items()
    ]


def plan_preemption(placement: Placement, group: GroupRecord, candidates: Sequence[Victim]) -> Preemption | None:
    """A small subset of `candidates` that makes the lost bundles fit, or None. Earlier candidates are taken first."""
    nodes = _choose_without(placement, group, candidates) if candidates else None
    if nodes is None:
        return None
    victims = _blocking_victims(placement, group, nodes, candidates)
    for spared in victims[::-1][:PRUNE_TRIES_MAX]:
        rest = [victim for victim in victims if victim is not spared]
        if _choose_without(placement, group, rest) is not None:
            victims = rest
    # Placement is a heuristic, so confirm that it will succeed with exactly these bundles gone.
    nodes = _choose_without(placement, group, victims)
    return Preemption(victims, nodes) if victims and nodes is not None else None


def _choose_without(placement: Placement, group: GroupRecord, victims: Sequence[Victim]) -> dict[int, bytes] | None:
    holds = [
        ((victim.group_id, index, victim.attempt), victim.node_id, units)
        for victim in victims
        for index, units in victim.bundles.items()
    ]
    for key, _, _ in holds:
        placement.release(key)
    nodes = choose_nodes(placement, group)
    for hold in holds:
        placement.hold(*hold)
    return nodes


def _blocking_victims(
    placement: Placement, group: GroupRecord, nodes: Mapping[int, bytes], candidates: Sequence[Victim]
) -> list[Victim]:
    """The first candidates that cover the shortfall on each chosen node."""
    shortfalls: dict[bytes, Counter[str]] = {}
    for index, node_id in nodes.items():
        shortfalls.setdefault(node_id, Counter()).update(to_units(group.bundles[index].resources))
    for node_id, needed in shortfalls.items():
        needed.subtract(placement.free(node_id, list(needed), False))
    victims = []
    for candidate in candidates:
        shortfall = shortfalls.get(candidate.node_id)
        if shortfall and any(shortfall[name] > 0 for units in candidate.bundles.values() for name in units):
            victims.append(candidate)
            for units in candidate.bundles.values():
                shortfall.subtract(units)
    return victims
