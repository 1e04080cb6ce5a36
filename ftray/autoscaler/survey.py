"""Derives the planner's input from the GCS tables and the nodes' usage reports.

Role: pure. A node's free resources are its total, less its actors, its bundles and the leases that owners report. Work
inside a placement group asks for nothing: its group does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ftray.autoscaler.planner import ACTOR, GROUP, REQUEST, TASK, Bin, Demand, Need
from ftray.autoscaler.records import ResourceRequest
from ftray.gcs.state.lifecycle import ON_NODE, WAITING, waits_for_node
from ftray.gcs.state.lost_resources import bare_heads, off_heads
from ftray.gcs.state.placement import to_units
from ftray.gcs.state.submissions import NAMESPACE as SUBMISSIONS
from ftray.gcs.state.tables import (
    ActorRecord,
    ActorState,
    BundleState,
    GroupRecord,
    GroupState,
    NodeRecord,
    NodeState,
    Strategy,
)
from ftray.ids import group_among
from ftray.wire.placement import LAUNCH_LABEL, Where, is_driver_node, labels_of
from ftray.wire.usage import Launchable, NodeUsage, Resting


@dataclass(slots=True)
class Survey:
    bins: dict[bytes, Bin] = field(default_factory=dict)
    """The nodes that take new work."""
    demands: Counter[Demand] = field(default_factory=Counter)
    launched: dict[str, NodeRecord] = field(default_factory=dict)
    """By launch id, dead nodes too."""
    idle: set[bytes] = field(default_factory=set)
    spare_bytes: dict[bytes, int] = field(default_factory=dict)
    resting: dict[bytes, tuple[Resting, Counter[Need]]] = field(default_factory=dict)
    """The nodes that have only idle actors which may be moved, with what these need."""


def survey(
    nodes: Iterable[NodeRecord],
    actors: Iterable[ActorRecord],
    groups: Iterable[GroupRecord],
    usage: Mapping[bytes, NodeUsage],
    request: ResourceRequest,
    types: Sequence[Launchable] = (),
) -> Survey:
    found = Survey(idle={node_id for node_id, report in usage.items() if not report.busy})
    found.resting = {node_id: (x.resting, Counter()) for node_id, x in usage.items() if x.resting is not None}
    found.spare_bytes = {node_id: x.spare_bytes for node_id, x in usage.items() if x.spare_bytes is not None}
    free: dict[bytes, dict[str, int]] = {}
    draining: set[bytes] = set()
    heads = bare_heads(nodes := list(nodes))
    for node in nodes:
        alive = node.state is NodeState.ALIVE
        launch_id = node.labels.get(LAUNCH_LABEL, "")
        if launch_id and (alive or launch_id not in found.launched):
            found.launched[launch_id] = node
        if alive and node.draining:
            draining.add(node.node_id)
        elif alive and not is_driver_node(node.labels):
            total = to_units(node.resources)
            labels = labels_of(node.node_id, node.labels)
            free[node.node_id] = dict(total)
            found.bins[node.node_id] = Bin(total, free[node.node_id], labels, node.node_id, launch_id)

    def hold(node_id: bytes, resources: Mapping[str, float], count: int = 1) -> None:
        found.idle.discard(node_id)
        if (left := free.get(node_id)) is not None:
            for name, units in to_units(resources).items():
                if name in left:
                    left[name] = max(0, left[name] - units * count)

    def ask(kind: str, resources: Mapping[str, float], where: Where | None, count: int = 1) -> None:
        if not count or group_among(resources) is not None:
            return
        if where is not None and where.node:
            named = found.bins.get(where.node)
            if not where.soft or (named is not None and named.room(Need.of(resources), named.total, 1)):
                found.idle.discard(where.node)
                return  # It waits for that node, however many others there are.
        found.demands[Demand(kind, ((Need.of(resources, where and Where(hard=where.hard)), 1),))] += count

    for report in usage.values():
        for each in report.classes:
            ask(TASK, each.resources, each.where, each.waiting)
            for node_id, count in each.held.items():
                hold(node_id, each.resources, count)
                found.resting.pop(node_id, None)
    queued = {actor_id for report in usage.values() for actor_id in report.queued_actors}
    actors = list(actors)
    parents = {each.owner_worker_id for each in actors if each.state is not ActorState.DEAD} if found.resting else ()
    for actor in actors:
        moves = actor.actor_id in queued or (actor.node_id in draining and _is_movable(actor))
        if waits_for_node(actor) or (actor.state in ON_NODE and moves):
            ask(ACTOR, actor.resources, off_heads(actor.resources, actor.where, heads, types))
        elif actor.state in ON_NODE:
            hold(actor.node_id, actor.resources)
            if actor.worker_id in parents or not _may_be_packed(actor):
                found.resting.pop(actor.node_id, None)
            elif (resting := found.resting.get(actor.node_id)) is not None:
                resting[1][Need.of(actor.resources, off_heads(actor.resources, actor.where, heads, types))] += 1
        if actor.leftover is not None and actor.state not in WAITING:
            found.idle.discard(actor.leftover.node_id)
    for group in groups:
        if group.state is not GroupState.REMOVED:
            for bundle in group.bundles:
                hold(bundle.node_id, bundle.resources if bundle.state > BundleState.PREPARED else {})
            if (demand := _demand_of(group)) is not None:
                found.demands[demand] += 1
    for asked in request.bundles:
        ask(REQUEST, asked.resources, Where(hard=asked.rules), asked.count)
    return found


def _is_movable(actor: ActorRecord) -> bool:
    """Whether a drain restarts it elsewhere. It does so only once another node can host it."""
    return actor.detached or actor.max_restarts < 0 or actor.restarts < actor.max_restarts


def _may_be_packed(actor: ActorRecord) -> bool:
    """Whether it may be restarted only to free a node. A limit on restarts says that they are not free for it."""
    where = actor.where or Where()
    placed_freely = not (where.node or where.spreads or group_among(actor.resources))
    return actor.max_restarts < 0 and actor.namespace != SUBMISSIONS and placed_freely


def _demand_of(group: GroupRecord) -> Demand | None:
    """The bundles that are not decided yet: those being prepared may be waiting for tasks to end."""
    open_ = [each for each in group.bundles if each.state <= BundleState.PREPARED]
    if not open_:
        return None
    if group.strategy is Strategy.STRICT_PACK:
        total: Counter[str] = Counter()
        for bundle in open_:
            total.update(to_units(bundle.resources))
        rules = tuple(dict.fromkeys(rule for bundle in open_ for rule in bundle.where))
        return Demand(GROUP, ((Need(tuple(sorted(total.items())), Where(hard=rules) if rules else None), 1),))
    needs = tuple(Counter(Need.of(each.resources, Where(hard=each.where)) for each in open_).items())
    if group.strategy is not Strategy.STRICT_SPREAD:
        return Demand(GROUP, needs)
    taken = frozenset(each.node_id for each in group.bundles if each.state > BundleState.PREPARED)
    return Demand(GROUP, needs, True, taken)
