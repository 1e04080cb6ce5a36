"""Chooses nodes for the bundles of a placement group: for all of them at once, or for none.

Role: pure and deterministic, on the `Placement` of `placement.py`.

It first tries the resources that the nodes last reported free, so nothing waits for tasks; then all that actors and
bundles do not hold.
- PACK: nodes that already have bundles of the group; then the tightest node that holds all the rest; otherwise the node
  that holds the largest part, and so on.
- STRICT_PACK: the tightest node that holds all.
- SPREAD: for each bundle, the least utilized of the nodes with the fewest bundles of the group.
- STRICT_SPREAD: the same with one bundle per node. At a dead end (a flexible bundle took the node that another needs),
  bipartite matching finds a solution if there is one.

A group without GPUs leaves out the nodes that have them, if that changes nothing about its number of nodes.

A label rule is modelled as a resource of which a node has plenty or none. Its name is `CONDITION` plus the rule's text;
no real resource has a NUL in its name.

The largest bundles, by their share of any cluster resource, go first. Equal bundles are handled together, so the cost
grows with nodes times *distinct* bundles: 1,000 nodes and 100 bundles take a few milliseconds.

PACK and SPREAD are preferences: if one fails, the other is tried. Both are greedy, and can miss a placement for bundles
of different shapes (never for equal ones). A backtracking search of up to `SEARCH_MAX` node visits then handles up to a
dozen bundles on a few nodes. A larger set that is this tight waits, and reports that no way was found to divide it.

Rejected: optimal packing (bin packing is NP-hard); one command per bundle (a half-placed group would have to be rolled
back).
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from heapq import heapify, heappop, heappush
from math import inf

import msgspec

from ftray.base.wire.placement import LabelRule
from ftray.gcs.state.placement import GPU, Placement, show_units, to_units
from ftray.gcs.state.tables import BundleState, GroupRecord, Strategy

CONDITION = "\0"
UNLIMITED = 1 << 40
SEARCH_MAX = 5_000
SEARCH_BUNDLES_MAX = 64

Units = dict[str, int]
_Shape = tuple[tuple[str, int], ...]


class _Capacity(msgspec.Struct, eq=False):
    """One node's free resources during a search."""

    node_id: bytes
    free: Units
    total: Units
    bundles: int = 0
    """The group's bundles on this node."""

    def holds(self, asked: Units) -> bool:
        free = self.free
        for name, amount in asked.items():
            if free[name] < amount:
                return False
        return True

    def take(self, asked: Units) -> None:
        for name, amount in asked.items():
            self.free[name] -= amount
        self.bundles += 1

    def release(self, asked: Units) -> None:
        for name, amount in asked.items():
            self.free[name] += amount
        self.bundles -= 1

    def pressure(self, asked: Units) -> float:
        """The resulting utilization of the scarcest requested resource."""
        total = self.total
        free = self.free
        used = (1 - (free[name] - amount) / total[name] for name, amount in asked.items())
        return round(max(used, default=0.0), 4)

    def share(self, asked: Units) -> float:
        """How many times the request fits; below 1 if it does not."""
        return min((self.free[name] / amount for name, amount in asked.items()), default=inf)


class _Kind:
    """Bundles with equal requests."""

    __slots__ = ("asked", "indices")

    def __init__(self, asked: Units, indices: Iterable[int]) -> None:
        self.asked = asked
        self.indices = deque(indices)


def choose_nodes(placement: Placement, group: GroupRecord) -> dict[int, bytes] | None:
    """A node for each unplaced bundle, or None if they do not fit now."""
    for reported in (True, False):
        chosen = _choose(placement, group, reported=reported)
        if chosen is not None:
            return _without_gpu_nodes(placement, group, reported, chosen) or chosen
    return None


def _without_gpu_nodes(
    placement: Placement, group: GroupRecord, reported: bool, chosen: dict[int, bytes]
) -> dict[int, bytes] | None:
    """An alternative to `chosen` that is as packed or spread, if the group takes CPUs from GPUs that it does not
    use."""
    if any(bundle.resources.get(GPU) for bundle in group.bundles):
        return None
    if not any(GPU in placement.total(node_id) for node_id in chosen.values()):
        return None
    kinds, rooms = _problem(placement, group, reported, empty=False)
    other = _solve(group, kinds, [room for room in rooms if room.bundles or GPU not in room.total], reported)
    kept = _kept(group)
    return other if other and len({*other.values(), *kept}) == len({*chosen.values(), *kept}) else None


def choose_some(placement: Placement, group: GroupRecord) -> dict[int, bytes]:
    """Nodes for those unplaced bundles that fit now, chosen greedily."""
    chosen: dict[int, bytes] = {}
    if group.strategy is Strategy.STRICT_PACK:
        return chosen
    kinds, rooms = _problem(placement, group, reported=False, empty=False)
    for room in rooms:
        if group.strategy is not Strategy.STRICT_SPREAD:
            _fill(room, kinds, chosen)
        elif not room.bundles:
            kind = next((kind for kind in kinds if kind.indices and room.holds(kind.asked)), None)
            if kind is not None:
                chosen[kind.indices.popleft()] = room.node_id
    return chosen


def search_cost(placement: Placement, group: GroupRecord) -> int:
    """An estimate of the work in one `choose_nodes`: nodes times distinct bundles, plus bundles."""
    shapes = {(tuple(bundle.resources.items()), bundle.where) for bundle in group.bundles}
    return len(placement.nodes()) * len(shapes) + len(group.bundles)


def missing(placement: Placement, group: GroupRecord) -> str:
    """Why the bundles would not fit even on empty live nodes, or '' if they would."""
    if _choose(placement, group, empty=True) is not None:
        return ""
    asked = _asked(group)
    nodes = _totals(placement, group)
    if not nodes:
        return "there is no live node"
    for index, each in asked.items():
        if not any(all(total.get(name, 0) >= each[name] for name in each) for total in nodes.values()):
            return f"bundle {index} needs {_show(each)} on one node{_most(nodes, each)}"
    total: Counter[str] = Counter()
    for each in asked.values():
        total.update(each)
    if group.strategy is Strategy.STRICT_PACK:
        kept = _kept(group)
        where = f"on node {kept[0].hex()}, where its other bundles are" if kept else "on one node (STRICT_PACK)"
        return f"{_show(total)} is needed {where}{_most(nodes, total)}"
    if group.strategy is Strategy.STRICT_SPREAD:
        return (
            f"{len(group.bundles)} different nodes are needed (STRICT_SPREAD), each with room for a bundle, and the "
            f"{len(nodes)} live ones are too few or too small"
        )
    have = ", ".join(
        f"{show_units(sum(each.get(name, 0) for each in nodes.values()))} {name}" for name in _resources(total)
    )
    return (
        f"{len(asked)} bundles need {_show(total)} in all; the {len(nodes)} live nodes have {have}, and no way was "
        "found to divide the bundles among them"
    )


def _problem(
    placement: Placement, group: GroupRecord, reported: bool, empty: bool
) -> tuple[list[_Kind], list[_Capacity]]:
    """The bundles to place, and the free resources of each node."""
    asked = _asked(group)
    names = sorted({name for each in asked.values() for name in each})
    conditions = [name for name in names if name.startswith(CONDITION)]
    rooms = []
    for node_id, total in sorted(_totals(placement, group).items()):
        if empty:
            free = {name: total.get(name, 0) for name in names}
        else:
            free = placement.free(node_id, names, reported)
            free.update((name, total.get(name, 0)) for name in conditions)
        rooms.append(_Capacity(node_id, free, total))
    by_id = {room.node_id: room for room in rooms}
    for bundle in group.bundles:
        room = by_id.get(bundle.node_id)
        if bundle.state is not BundleState.UNPLACED and room is not None:
            room.bundles += 1
            if empty:
                for name, amount in to_units(bundle.resources).items():
                    if name in room.free:
                        room.free[name] -= amount
    return _kinds(asked, rooms), rooms


def _choose(
    placement: Placement, group: GroupRecord, reported: bool = False, empty: bool = False
) -> dict[int, bytes] | None:
    return _solve(group, *_problem(placement, group, reported, empty), reported)


def _solve(group: GroupRecord, kinds: list[_Kind], rooms: list[_Capacity], reported: bool) -> dict[int, bytes] | None:
    match group.strategy:
        case Strategy.STRICT_PACK:
            return _strict_pack(kinds, rooms)
        case Strategy.STRICT_SPREAD:
            return _strict_spread(kinds, rooms)
        case Strategy.PACK:
            heuristics = (_pack, _spread)
        case Strategy.SPREAD:
            heuristics = (_spread, _pack)
    for heuristic in heuristics:
        chosen = heuristic(  # on copies, because it uses them up
            [_Kind(kind.asked, kind.indices) for kind in kinds],
            [_Capacity(room.node_id, dict(room.free), room.total, room.bundles) for room in rooms],
        )
        if chosen is not None:
            return chosen
    return None if reported else _search(kinds, rooms, group.strategy)


def _asked(group: GroupRecord) -> dict[int, Units]:
    return {
        index: {**to_units(bundle.resources), **dict.fromkeys(_conditions(bundle.where), 1)}
        for index, bundle in enumerate(group.bundles)
        if bundle.state is BundleState.UNPLACED
    }


def _conditions(rules: Iterable[LabelRule]) -> dict[str, LabelRule]:
    return {f"{CONDITION}label {rule}": rule for rule in rules}


def _totals(placement: Placement, group: GroupRecord) -> dict[bytes, Units]:
    """What each live node has, with the conditions of the group that it fulfils."""
    totals = {node_id: placement.total(node_id) for node_id in placement.nodes()}
    rules = {name: rule for bundle in group.bundles if bundle.where for name, rule in _conditions(bundle.where).items()}
    if rules:
        for node_id, total in totals.items():
            fulfilled = [name for name, rule in rules.items() if placement.fulfils(node_id, rule)]
            totals[node_id] = {**total, **dict.fromkeys(fulfilled, UNLIMITED)}
    return totals


def _kept(group: GroupRecord) -> list[bytes]:
    return [bundle.node_id for bundle in group.bundles if bundle.state is not BundleState.UNPLACED]


def _kinds(asked: Mapping[int, Units], rooms: Sequence[_Capacity]) -> list[_Kind]:
    """The different bundles, the largest first."""
    by_shape: dict[_Shape, list[int]] = {}
    for index, each in asked.items():
        by_shape.setdefault(tuple(sorted(each.items())), []).append(index)
    there: Units = {}
    for room in rooms:
        for name, amount in room.free.items():
            there[name] = there.get(name, 0) + max(0, amount)

    def size(shape: _Shape) -> tuple[float, _Shape]:
        return -max((amount / there[name] if there.get(name) else inf for name, amount in shape), default=0.0), shape

    return [_Kind(asked[by_shape[shape][0]], by_shape[shape]) for shape in sorted(by_shape, key=size)]


def _fill(room: _Capacity, kinds: list[_Kind], chosen: dict[int, bytes]) -> bool:
    """Puts as many bundles on the node as it holds, the largest first. Returns whether none is left."""
    left = False
    for kind in kinds:
        while kind.indices and room.holds(kind.asked):
            room.take(kind.asked)
            chosen[kind.indices.popleft()] = room.node_id
        left = left or bool(kind.indices)
    return not left


def _rest(kinds: list[_Kind]) -> Units:
    total: Units = {}
    for kind in kinds:
        for name, amount in kind.asked.items():
            total[name] = total.get(name, 0) + amount * len(kind.indices)
    return {name: amount for name, amount in total.items() if amount}


def _strict_pack(kinds: list[_Kind], rooms: list[_Capacity]) -> dict[int, bytes] | None:
    total = _rest(kinds)
    kept = [room for room in rooms if room.bundles]
    fitting = [room for room in kept or rooms if room.holds(total)]
    if not fitting:
        return None
    chosen: dict[int, bytes] = {}
    _fill(min(fitting, key=lambda room: (room.share(total), room.node_id)), kinds, chosen)
    return chosen


def _pack(kinds: list[_Kind], rooms: list[_Capacity]) -> dict[int, bytes] | None:
    chosen: dict[int, bytes] = {}
    for room in rooms:
        if room.bundles and _fill(room, kinds, chosen):
            return chosen
    total = _rest(kinds)
    order = sorted((room for room in rooms if not room.bundles), key=lambda room: (room.share(total), room.node_id))
    shares = [room.share(total) for room in order]
    while order:
        rest = _rest(kinds)
        if len(rest) < len(total):  # a resource is no longer needed, so nodes without it count too
            total = rest
            order.sort(key=lambda room: (room.share(total), room.node_id))
            shares = [room.share(total) for room in order]
        # A node with less than this share of the whole lacks something; from there on, the first that fits is tightest.
        least = min(rest[name] / total[name] for name in rest)
        for at in range(bisect_left(shares, least - 1e-9), len(order)):
            if order[at].holds(rest):
                _fill(order[at], kinds, chosen)
                return chosen
        shares.pop()
        if _fill(order.pop(), kinds, chosen):
            return chosen
    return None


def _spread(kinds: list[_Kind], rooms: list[_Capacity]) -> dict[int, bytes] | None:
    chosen: dict[int, bytes] = {}
    for kind in kinds:
        asked = kind.asked
        heap = [(room.bundles, room.pressure(asked), at) for at, room in enumerate(rooms) if room.holds(asked)]
        heapify(heap)
        while kind.indices:
            if not heap:
                return None
            at = heappop(heap)[2]
            room = rooms[at]
            room.take(asked)
            chosen[kind.indices.popleft()] = room.node_id
            if room.holds(asked):
                heappush(heap, (room.bundles, room.pressure(asked), at))
    return chosen


def _search(kinds: list[_Kind], rooms: list[_Capacity], strategy: Strategy) -> dict[int, bytes] | None:
    """A bounded backtracking search, largest bundles first."""
    total = _rest(kinds)
    bundles = [(kind.asked, index) for kind in kinds for index in kind.indices]
    if len(bundles) > SEARCH_BUNDLES_MAX:
        return None
    if any(sum(max(0, room.free[name]) for room in rooms) < amount for name, amount in total.items()):
        return None
    hosts: list[_Capacity] = []
    seen: set[tuple[int, tuple[tuple[int, ...], ...]]] = set()
    """Dead ends: the number of bundles placed, and the nodes' free resources."""
    visits = 0

    def place(at: int) -> bool:
        nonlocal visits
        if at == len(bundles):
            return True
        left = {id(room): tuple(room.free[name] for name in total) for room in rooms}
        state = (at, tuple(sorted(left.values())))
        if state in seen:
            return False
        asked = bundles[at][0]
        tried = set()
        order = sorted(rooms, key=lambda room: room.bundles if strategy is Strategy.SPREAD else not room.bundles)
        for room in order:
            visits += 1
            if visits > SEARCH_MAX:
                return False
            like = left[id(room)]
            if like in tried or not room.holds(asked):
                continue
            tried.add(like)
            room.take(asked)
            hosts.append(room)
            if place(at + 1):
                return True
            hosts.pop()
            room.release(asked)
        seen.add(state)
        return False

    if not place(0):
        return None
    return {index: room.node_id for (_, index), room in zip(bundles, hosts)}


def _strict_spread(kinds: list[_Kind], rooms: list[_Capacity]) -> dict[int, bytes] | None:
    rooms = [room for room in rooms if not room.bundles]
    if sum(len(kind.indices) for kind in kinds) > len(rooms):
        return None
    fitting = _fitting_rooms(kinds, rooms)
    if fitting is None:
        return None
    taken: dict[int, int] = {}
    """By node: its bundle, as a position in `wanted`."""
    wanted = [number for number, kind in enumerate(kinds) for _ in kind.indices]
    indices = [index for kind in kinds for index in kind.indices]
    untried = [iter(each) for each in fitting]
    for bundle, number in enumerate(wanted):
        free = next((at for at in untried[number] if at not in taken), None)  # A taken node never becomes free again.
        if free is not None:
            taken[free] = bundle
        elif not _augment(bundle, wanted, fitting, taken):
            return None
    return {indices[bundle]: rooms[at].node_id for at, bundle in taken.items()}


def _fitting_rooms(kinds: list[_Kind], rooms: list[_Capacity]) -> list[list[int]] | None:
    """For each kind of bundle, the nodes that can hold one, the least used first. None if a kind has too few."""
    fitting: list[list[int]] = []
    for kind in kinds:
        fits = [(room.pressure(kind.asked), at) for at, room in enumerate(rooms) if room.holds(kind.asked)]
        if len(fits) < len(kind.indices):
            return None
        fitting.append([at for _, at in sorted(fits)])
    return fitting


def _augment(bundle: int, wanted: list[int], fitting: list[list[int]], taken: dict[int, int]) -> bool:
    """Finds a node for one more bundle, moving others if needed (a shortest augmenting path)."""
    came_from: dict[int, int] = {}
    """By visited node: the bundle that would move to it."""
    kinds_seen: set[int] = set()
    queue = deque([bundle])
    home = {each: node for node, each in taken.items()}
    while queue:
        mover = queue.popleft()
        kind = wanted[mover]
        if kind in kinds_seen:
            continue  # its nodes have all been visited
        kinds_seen.add(kind)
        for node in fitting[kind]:
            if node in came_from:
                continue
            came_from[node] = mover
            if node in taken:
                queue.append(taken[node])
                continue
            while True:
                each = came_from[node]
                taken[node] = each
                if each == bundle:
                    return True
                node = home[each]
    return False


def _resources(units: Units) -> list[str]:
    return [name for name in sorted(units) if not name.startswith(CONDITION)]


def _show(units: Units) -> str:
    return ", ".join(f"{show_units(units[name])} {name}" for name in _resources(units))


def _most(nodes: Mapping[bytes, Units], asked: Units) -> str:
    """The text that follows "on one node"."""
    conditions = [name for name in sorted(asked) if name.startswith(CONDITION)]
    able = [total for total in nodes.values() if all(name in total for name in conditions)]
    whose = "".join(f", whose {name.removeprefix(CONDITION)}" for name in conditions)
    if not able:
        return f"{whose}; there is no such live node"
    have = ", ".join(f"{show_units(max(total.get(name, 0) for total in able))} {name}" for name in _resources(asked))
    return f"{whose}; the most that any of {len(able)} {'such' if whose else 'live'} nodes has is {have}"
