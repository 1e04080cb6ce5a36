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
from ftray.base.ids import group_among
from ftray.base.wire.placement import LAUNCH_LABEL, Where, is_driver_node, labels_of
from ftray.base.wire.usage import Launchable, NodeUsage, Resting
from ftray.gcs.state.durable_actors import is_durable
from ftray.gcs.state.lifecycle import ON_NODE, WAITING, restarts_left, waits_for_node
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


@dataclass(slots=True)
class Survey:
    bins: dict[bytes, Bin] = field(default_factory=dict)
    """The nodes that take new work."""
    demands: Counter[Demand] = field(default_factory=Counter)
    launched: dict[str, NodeRecord] = field(default_factory=dict)
    """The nodes that the autoscaler has launched, including dead ones, by launch id."""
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
    nodes = list(nodes)
    builder = _SurveyBuilder(usage, nodes, types)
    for node in nodes:
        builder.add_node(node)
    builder.add_tasks()
    builder.add_actors(list(actors))
    for group in groups:
        builder.add_group(group)
    for asked in request.bundles:
        builder.add_demand(REQUEST, asked.resources, Where(hard=asked.rules), asked.count)
    return builder.survey


class _SurveyBuilder:
    """Fills in a `Survey`. The nodes must be added before the work that runs on them."""

    def __init__(
        self, usage: Mapping[bytes, NodeUsage], nodes: Sequence[NodeRecord], types: Sequence[Launchable]
    ) -> None:
        self.survey = Survey()
        self._usage = usage
        self._types = types
        self._heads = bare_heads(nodes)
        self._free: dict[bytes, dict[str, int]] = {}
        self._draining: set[bytes] = set()
        for node_id, report in usage.items():
            if not report.busy:
                self.survey.idle.add(node_id)
            if report.resting is not None:
                self.survey.resting[node_id] = (report.resting, Counter())
            if report.spare_bytes is not None:
                self.survey.spare_bytes[node_id] = report.spare_bytes

    def add_node(self, node: NodeRecord) -> None:
        alive = node.state is NodeState.ALIVE
        launch_id = node.labels.get(LAUNCH_LABEL, "")
        if launch_id and (alive or launch_id not in self.survey.launched):
            self.survey.launched[launch_id] = node
        if alive and node.draining:
            self._draining.add(node.node_id)
        elif alive and not is_driver_node(node.labels):
            total = to_units(node.resources)
            labels = labels_of(node.node_id, node.labels)
            free = self._free[node.node_id] = dict(total)
            self.survey.bins[node.node_id] = Bin(total, free, labels, node.node_id, launch_id)

    def add_tasks(self) -> None:
        for report in self._usage.values():
            for each in report.classes:
                self.add_demand(TASK, each.resources, each.where, each.waiting)
                for node_id, count in each.held.items():
                    self._reserve(node_id, each.resources, count)
                    self.survey.resting.pop(node_id, None)

    def add_actors(self, actors: Sequence[ActorRecord]) -> None:
        queued = {actor_id for report in self._usage.values() for actor_id in report.queued_actors}
        parents: set[bytes | None] = set()
        if self.survey.resting:
            parents = {each.owner_worker_id for each in actors if each.state is not ActorState.DEAD}
        for actor in actors:
            moves = actor.actor_id in queued or (actor.node_id in self._draining and _is_movable(actor))
            if waits_for_node(actor) or (actor.state in ON_NODE and moves):
                self.add_demand(ACTOR, actor.resources, self._placement_of(actor))
            elif actor.state in ON_NODE:
                self._add_placed_actor(actor, owns_actors=actor.worker_id in parents)
            if actor.leftover is not None and actor.state not in WAITING:
                self.survey.idle.discard(actor.leftover.node_id)

    def add_group(self, group: GroupRecord) -> None:
        if group.state is GroupState.REMOVED:
            return
        for bundle in group.bundles:
            self._reserve(bundle.node_id, bundle.resources if bundle.state > BundleState.PREPARED else {})
        if (demand := _demand_of(group)) is not None:
            self.survey.demands[demand] += 1

    def add_demand(self, kind: str, resources: Mapping[str, float], where: Where | None, count: int = 1) -> None:
        if not count or group_among(resources) is not None:
            return
        if where is not None and where.node:
            named = self.survey.bins.get(where.node)
            if not where.soft or (named is not None and named.room(Need.of(resources), named.total, 1)):
                self.survey.idle.discard(where.node)
                return  # It waits for that node, however many others there are.
        self.survey.demands[Demand(kind, ((Need.of(resources, where and Where(hard=where.hard)), 1),))] += count

    def _add_placed_actor(self, actor: ActorRecord, owns_actors: bool) -> None:
        self._reserve(actor.node_id, actor.resources)
        if owns_actors or not _may_be_packed(actor):
            self.survey.resting.pop(actor.node_id, None)
        elif actor.node_id in self.survey.resting:
            _, needs = self.survey.resting[actor.node_id]
            needs[Need.of(actor.resources, self._placement_of(actor))] += 1

    def _placement_of(self, actor: ActorRecord) -> Where | None:
        return off_heads(actor.resources, actor.where, self._heads, self._types)

    def _reserve(self, node_id: bytes, resources: Mapping[str, float], count: int = 1) -> None:
        self.survey.idle.discard(node_id)
        if (free := self._free.get(node_id)) is not None:
            for name, units in to_units(resources).items():
                if name in free:
                    free[name] = max(0, free[name] - units * count)


def _is_movable(actor: ActorRecord) -> bool:
    """Whether a drain restarts it elsewhere. It does so only once another node can host it."""
    return restarts_left(actor) or (actor.detached and is_durable(actor))


def _may_be_packed(actor: ActorRecord) -> bool:
    """Whether an actor may be restarted only to free a node. A limit on restarts says that they are not free for it."""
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
