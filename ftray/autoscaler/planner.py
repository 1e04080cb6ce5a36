"""Decides which nodes to launch for the waiting work, and which nodes that work needs.

Role: pure. First-fit decreasing bin packing: first on nodes and launches in flight, then on new nodes. The cost depends
on the number of nodes and of distinct demands, not on the count of equal tasks.

Rules
- Minimums come first, then work, then the floor of `request_resources`, which is packed as if the nodes were empty.
- A placement group gets all its nodes or none.
- Work without GPUs gets a GPU node only if no other type fits it. Otherwise the choice is the type with the fewest
  unneeded custom resources, then the one that the work fills best, then the largest.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.base.wire.placement import TYPE_LABEL, Where, labels_of
from ftray.gcs.state.placement import UNITS, to_units

TASK = "task"
ACTOR = "actor"
GROUP = "placement group"
REQUEST = "request"
COMMON_RESOURCES = frozenset(("CPU", "GPU", "memory"))


class Need(NamedTuple):
    """What one task, actor or bundle needs on a node. Amounts are in the units of `to_units`."""

    units: tuple[tuple[str, int], ...]
    where: Where | None = None

    @classmethod
    def of(cls, resources: Mapping[str, float], where: Where | None = None) -> Need:
        return cls(tuple(sorted(to_units(resources).items())), where if where is not None and str(where) else None)

    def __str__(self) -> str:
        text = ", ".join(f"{units / UNITS:.12g} {name}" for name, units in self.units) or "no resources"
        return f"{text} where {self.where}" if self.where is not None and str(self.where) else text


class Demand(NamedTuple):
    """Something that waits, and is placed whole. Only a placement group has several needs."""

    kind: str
    needs: tuple[tuple[Need, int], ...]
    apart: bool = False
    """Each need takes a node of its own, and none of those in `taken`."""
    taken: frozenset[bytes] = frozenset()

    def __str__(self) -> str:
        if self.kind != GROUP:
            return str(self.needs[0][0])
        text = " + ".join(f"{count} x ({need})" for need, count in self.needs[:5]) + (
            " + ..." if self.needs[5:] else ""
        )
        return f"{text} on separate nodes" if self.apart else text


@dataclass(slots=True, eq=False)
class Bin:
    """A node, or a launch that will become one."""

    total: Mapping[str, int]
    free: Mapping[str, int]
    labels: Mapping[str, str]
    node_id: bytes = b""
    launch_id: str = ""
    stalled: bool = False
    """Whether the provider has queued the launch for so long that other types are tried first."""

    @classmethod
    def of(cls, node_type: NodeType, launch_id: str = "", stalled: bool = False) -> Bin:
        units = to_units(node_type.resources)
        return cls(units, units, labels_of(b"", labels_of_type(node_type)), b"", launch_id, stalled)

    def room(self, need: Need, amounts: Mapping[str, int], at_most: int) -> int:
        """How often the need fits into `amounts` of this node."""
        for name, units in need.units:
            at_most = min(at_most, amounts.get(name, 0) // units)
            if at_most <= 0:
                return 0
        return at_most if need.where is None or need.where.allows(self.node_id, self.labels) else 0


class Unmet(NamedTuple):
    demand: Demand
    number: int
    reason: str


@dataclass(slots=True)
class Plan:
    launches: list[tuple[NodeType, str]] = field(default_factory=list)
    """The node types to launch, each with its reason."""
    needed: set[str] = field(default_factory=set)
    """The launch ids of the bins that waiting work or the floor uses."""
    waiting: list[Unmet] = field(default_factory=list)
    infeasible: list[Unmet] = field(default_factory=list)


def labels_of_type(node_type: NodeType) -> dict[str, str]:
    return {**node_type.labels, TYPE_LABEL: node_type.name}


def launchable_types(spec: ClusterSpec) -> list[NodeType]:
    return [each for each in spec.node_types if each.max_nodes > 0 and spec.max_nodes != 0]


def cpus_max(spec: ClusterSpec) -> float:
    """The most CPUs that are launched for work without GPUs."""
    types = [each for each in launchable_types(spec) if each.resources.get("CPU")]
    cpus = 0.0
    left = sum(each.max_nodes for each in types) if spec.max_nodes is None else spec.max_nodes
    for each in sorted(_without_gpus(types), key=lambda each: -each.resources["CPU"]):
        count = min(each.max_nodes, left)
        cpus = cpus + count * each.resources["CPU"]
        left = left - count
    return cpus


def _without_gpus(types: list[NodeType]) -> list[NodeType]:
    """The node types without GPUs, or all types if all have GPUs."""
    return [each for each in types if not each.resources.get("GPU")] or types


def plan(
    spec: ClusterSpec,
    bins: Sequence[Bin],
    demands: Mapping[Demand, int],
    machines: Mapping[str, int],
    staying: Mapping[str, int],
    allowed: Mapping[str, int],
) -> Plan:
    """Decides which nodes to launch for the demands. `bins` are filled in order. By type: `machines` counts against the
    maximum, `staying` towards the minimum, and `allowed` limits the launches of types that have failed."""
    packing = _Packing(spec, bins, machines, allowed)
    for node_type in packing.types:
        for _ in range(min(node_type.min_nodes - staying.get(node_type.name, 0), packing.launches_left(node_type))):
            packing.launch(node_type, f"min_nodes is {node_type.min_nodes}")
    ordered = sorted(demands, key=packing.priority)
    for demand in ordered:
        if demand.kind != REQUEST:
            packing.add(demand, demands[demand])
    packing.empty_bins()
    for demand in ordered:
        if demand.kind == REQUEST:
            packing.add(demand, demands[demand])
    return packing.plan


def repack(needs: Mapping[Need, int], free: Mapping[Bin, Mapping[str, int]]) -> dict[Bin, dict[str, int]]:
    """Fits all needs into `free`. Returns what is left in the bins that it uses, or nothing if they do not fit."""
    left: dict[Bin, dict[str, int]] = {}
    for need, count in sorted(needs.items(), key=lambda each: -sum(units for _, units in each[0].units)):
        for target, amounts in free.items():
            if count and (share := target.room(need, left.get(target, amounts), count)):
                count -= share
                amounts = left.setdefault(target, dict(amounts))
                for name, units in need.units:
                    amounts[name] -= units * share
        if count:
            return {}
    return left


class _Packing:
    def __init__(
        self, spec: ClusterSpec, bins: Sequence[Bin], machines: Mapping[str, int], allowed: Mapping[str, int]
    ) -> None:
        self.plan = Plan()
        self.types = launchable_types(spec)
        self._spec = spec
        self._machines = machines
        self._allowed = allowed
        self._models = {each.name: Bin.of(each) for each in self.types}
        self._bins = [each for each in bins if not each.stalled]
        self._stalled = [each for each in bins if each.stalled]
        self._free = {each: dict(each.free) for each in bins}
        self._launched: Counter[str] = Counter()
        self._full: dict[Need, int] = {}
        """How many of the first bins have no room for a need, so that equal groups do not scan them again."""

    def empty_bins(self) -> None:
        self._free = {each: dict(each.total) for each in self._free}
        self._full.clear()

    def priority(self, demand: Demand) -> tuple[bool, tuple[int, ...]]:
        return not demand.apart, min(self._difficulty(need) for need, _ in demand.needs)

    def _difficulty(self, need: Need) -> tuple[int, ...]:
        """Sorts first what fits the fewest types, and then the largest."""
        units = dict(need.units)
        return len(self._fitting(need)), -units.get("GPU", 0), -len(units), -units.get("CPU", 0), -sum(units.values())

    def _fitting(self, need: Need) -> list[NodeType]:
        return [each for each in self.types if (model := self._models[each.name]).room(need, model.total, 1)]

    def _candidates(self, need: Need) -> list[NodeType]:
        return _without_gpus(self._fitting(need))

    # --- limits -------------------------------------------------------------------------------------------------------

    def _left_in_cluster(self) -> float:
        limit = self._spec.max_nodes
        return float("inf") if limit is None else limit - sum(self._machines.values()) - len(self.plan.launches)

    def _left_of_type(self, node_type: NodeType) -> int:
        return node_type.max_nodes - self._machines.get(node_type.name, 0) - self._launched[node_type.name]

    def launches_left(self, node_type: NodeType) -> int:
        allowed = self._allowed.get(node_type.name, node_type.max_nodes) - self._launched[node_type.name]
        return int(min(self._left_of_type(node_type), self._left_in_cluster(), allowed))

    def _obstacle(self, need: Need) -> str:
        """Why no node is launched for the need."""
        candidates = self._candidates(need)
        if not candidates:
            return "no node type fits it, and the nodes that do are in use"
        if failed := [each.name for each in candidates if self._left_of_type(each) > 0 < self._left_in_cluster()]:
            return f"launches of {', '.join(failed)} have failed or are queued"
        if self._left_in_cluster() <= 0:
            return f"the cluster is limited by max_nodes = {self._spec.max_nodes}"
        return "limited by " + ", ".join(f"max_nodes = {each.max_nodes} of {each.name}" for each in candidates)

    # --- packing ------------------------------------------------------------------------------------------------------

    def launch(self, node_type: NodeType, reason: str) -> Bin:
        new = Bin.of(node_type)
        self._bins.append(new)
        self._free[new] = dict(new.total)
        self._launched[node_type.name] += 1
        self.plan.launches.append((node_type, reason))
        return new

    def add(self, demand: Demand, count: int) -> None:
        for need, _ in demand.needs:
            if not self._fitting(need) and not any(each.room(need, each.total, 1) for each in self._free):
                names = ", ".join(each.name for each in self.types) or "there is none"
                self.plan.infeasible.append(Unmet(demand, count, f"no node and no node type ({names}) has {need}"))
                return
        reason = f"for {count} x {demand.kind}: {demand}"
        placed = 0
        on_new = 0
        obstacle = ""
        if demand.kind == GROUP:
            while placed < count and not obstacle:
                used, obstacle = self._place_group(demand, reason)
                placed += not obstacle
                on_new += any(not each.node_id for each in used)
                self._keep(used)
        else:
            need = demand.needs[0][0]
            shares = self._place(need, count, reason, None)
            placed = sum(shares.values())
            on_new = sum(n for each, n in shares.items() if not each.node_id)
            obstacle = self._obstacle(need) if placed < count else ""
            self._keep(shares)
        if on_new:
            self.plan.waiting.append(Unmet(demand, on_new, "nodes are being launched"))
        if obstacle:
            self.plan.waiting.append(Unmet(demand, count - placed, obstacle))

    def _keep(self, bins: Iterable[Bin]) -> None:
        self.plan.needed.update(each.launch_id for each in bins if each.launch_id)

    def _place_group(self, demand: Demand, reason: str) -> tuple[Collection[Bin], str]:
        """Returns the bins used; or else the obstacle, with all changes undone."""
        launches = len(self.plan.launches)
        closed = {each for each in self._free if each.node_id in demand.taken} if demand.taken else set()
        done: list[tuple[Need, dict[Bin, int]]] = []
        for need, count in sorted(demand.needs, key=lambda each: self._difficulty(each[0])):
            done.append((need, self._place(need, count, reason, closed if demand.apart else None)))
            if sum(done[-1][1].values()) < count:
                obstacle = self._obstacle(need)
                for undone, shares in done:
                    for each, share in shares.items():
                        self._take(each, undone, -share)
                while len(self.plan.launches) > launches:
                    self._launched[self.plan.launches.pop()[0].name] -= 1
                    del self._free[self._bins.pop()]
                self._full.clear()
                return (), obstacle
        return [each for _, shares in done for each in shares], ""

    def _place(self, need: Need, count: int, reason: str, closed: set[Bin] | None) -> dict[Bin, int]:
        """Places up to `count`. With `closed`, one on each bin that is not in it, which is then added to it."""
        shares: dict[Bin, int] = {}

        def fill(bins: Iterable[Bin]) -> None:
            nonlocal count
            for each in bins:
                if not count:
                    return
                if closed is not None and each in closed:
                    continue
                if share := each.room(need, self._free[each], count if closed is None else 1):
                    shares[each] = share
                    count -= share
                    self._take(each, need, share)
                    if closed is not None:
                        closed.add(each)

        bins = self._bins
        first = self._full.get(need, 0)
        while first < len(bins) and not bins[first].room(need, self._free[bins[first]], 1):
            first += 1
        self._full[need] = first
        fill(bins[index] for index in range(first, len(bins)))
        candidates = self._candidates(need) if count else []
        while count and (open_ := [each for each in candidates if self.launches_left(each) > 0]):
            best = min(open_, key=lambda each: self._waste(each, need, count if closed is None else 1))
            fill([self.launch(best, reason)])
        fill(self._stalled)
        return shares

    def _take(self, target: Bin, need: Need, count: int) -> None:
        free = self._free[target]
        for name, units in need.units:
            free[name] -= units * count

    def _waste(self, node_type: NodeType, need: Need, count: int) -> tuple[int, float, int]:
        model = self._models[node_type.name]
        share = model.room(need, model.total, count)
        unneeded = model.total.keys() - COMMON_RESOURCES - {name for name, _ in need.units}
        used = sum(units * share / model.total[name] for name, units in need.units)
        return len(unneeded), -round(used, 6), -share
