"""The autoscaler's decisions: runs the planner over the launches, adds and removes nodes, and explains itself.

Role: pure. One instance serves one term of leadership, and starts from the stored records.

Rules
- A shortage must last `CONFIRM_MS`, because reports from different nodes arrive at different times.
- Machines count against the maximums until they are gone.
- After a type has failed, it has one launch at a time until a node of it joins.
- Idle actors are moved only to nodes that stay anyway, and only while no work waits.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import islice
from math import inf

from msgspec.structs import replace

from ftray.autoscaler.launches import Effect, Launches, Tracked
from ftray.autoscaler.planner import REQUEST, Bin, Plan, Unmet, labels_of_type, launchable_types, plan, repack
from ftray.autoscaler.provider import Launch
from ftray.autoscaler.records import LaunchRecord, Phase, StoredSpec
from ftray.autoscaler.status import Decision, DemandStatus, LaunchStatus, Status, TypeStatus
from ftray.autoscaler.survey import Survey
from ftray.base.wire.placement import LAUNCH_LABEL
from ftray.base.wire.usage import Launchable

CONFIRM_MS = 100.0
MAKE_WAY_MS = 1_000.0
"""How long a node is idle before it yields its place at `max_nodes` to another type."""
LAUNCHES_SHOWN = 2_000
DEMANDS_SHOWN = 50
STAYING = (Phase.REQUESTED, Phase.JOINED)


def launchable(stored: StoredSpec) -> tuple[Launchable, ...]:
    """The node types for which work may wait."""
    types = [] if stored.stopped else launchable_types(stored.spec)
    return tuple(Launchable(each.name, each.resources, labels_of_type(each)) for each in types)


def launch_of(record: LaunchRecord, heads: Sequence[str]) -> Launch:
    """The provider's request for a record. `heads` are the endpoints of all heads."""
    node_type = record.node_type
    custom = dict(record.node_type.resources)
    arguments = ["start", f"--address={','.join(each.removeprefix('tcp:') for each in heads)}", "--block"]
    arguments += [f"--num-cpus={custom.pop('CPU', 0):.12g}", f"--num-gpus={custom.pop('GPU', 0):.12g}"]
    if "memory" in custom:
        arguments.append(f"--memory={int(custom.pop('memory'))}")
    if custom:
        arguments.append(f"--resources={json.dumps(custom)}")
    arguments.append(f"--labels={json.dumps({**labels_of_type(node_type), LAUNCH_LABEL: record.launch_id})}")
    if node_type.object_store_bytes is not None:
        arguments.append(f"--object-store-memory={node_type.object_store_bytes}")
    return Launch(launch_id=record.launch_id, node_type=node_type, arguments=tuple(arguments))


class Scaler:
    """Decides which nodes to add and remove. `draw` returns the random end of a new launch id."""

    def __init__(self, stored: StoredSpec, launches: Launches, draw: Callable[[], str]) -> None:
        self.stored = stored
        self.launches = launches
        self._draw = draw
        self._plan = Plan()
        self._short_since_ms = inf
        self._unused_since_ms: dict[str, float] = {}
        """Since when each node has had no work, or no work has waited for each pending launch, by launch id."""
        self._resting_since_ms: dict[bytes, float] = {}

    def configure(self, stored: StoredSpec) -> None:
        self.stored = stored
        self.launches.retry_now()

    def step(self, survey: Survey, now_ms: float, wall_s: float) -> list[Effect]:
        """Returns the effects that are due. Call it after events, and by `launches.wake_ms`."""
        launches = self.launches
        launches.observe(survey.launched, self.stored.spec.join_timeout_s * 1000.0, now_ms)
        if self.stored.stopped:
            self._plan = Plan()
            for launch in launches.tracked.values():
                launches.remove(launch, "the cluster is being shut down", drain=False)
        else:
            self._remove_excess(survey)
            self._plan = self._make_plan(survey, now_ms)
            self._add(now_ms, wall_s)
            self._remove_unused(survey, now_ms)
            self._remove_resting(survey, now_ms)
        launches.reconcile(now_ms)
        effects, launches.effects = launches.effects, []
        return effects

    def _staying(self) -> list[Tracked]:
        return [each for each in self.launches.tracked.values() if each.record.phase in STAYING]

    def _up_to_date(self) -> list[Tracked]:
        """The launches that count towards a minimum. Those of a changed type are replaced once they are idle."""
        types = {each.name: each for each in self.stored.spec.node_types}
        return [
            each
            for each in self._staying()
            if (now := types.get((old := each.record.node_type).name)) is not None
            and (old.resources, old.labels, old.object_store_bytes, old.options)
            == (now.resources, now.labels, now.object_store_bytes, now.options)
        ]

    def _above_minimums(self) -> tuple[set[str], Counter[str]]:
        """The ids of the launches that count towards a minimum, and by how many each type exceeds its own."""
        counted = self._up_to_date()
        spare = _count(counted)
        spare.subtract({each.name: each.min_nodes for each in self.stored.spec.node_types})
        return {each.record.launch_id for each in counted}, spare

    def _make_plan(self, survey: Survey, now_ms: float, limit: int | None = None) -> Plan:
        launches = self.launches
        spec = self.stored.spec
        if limit is not None:
            spec = replace(spec, max_nodes=limit)
        staying = {each.record.launch_id: each for each in self._staying()}
        bins = [
            each for each in survey.bins.values() if each.launch_id in staying or not launches.is_ours(each.launch_id)
        ]
        # The nodes that stay anyway are filled first, so that idle ones are released, above all those with GPUs.
        bins.sort(key=lambda each: (each.launch_id in staying and each.node_id in survey.idle, "GPU" in each.total))
        allowed = {name: 1 for name, backoff in launches.failures.items() if backoff.failures}
        for launch_id, launch in staying.items():
            if launch.node is None:
                node_type = launch.record.node_type
                stalled = launch.queued and launches.is_due(launch.changed_ms + spec.join_timeout_s * 1000.0, now_ms)
                bins.append(Bin.of(node_type, launch_id, stalled))
                if stalled or node_type.name in allowed:
                    allowed[node_type.name] = 0
        for name, backoff in (*launches.failures.items(), *launches.short_lives.items()):
            if not launches.is_due(backoff.until_ms, now_ms):
                allowed[name] = 0
        return plan(spec, bins, survey.demands, _count(launches.tracked.values()), _count(self._up_to_date()), allowed)

    def _add(self, now_ms: float, wall_s: float) -> None:
        self._short_since_ms = min(self._short_since_ms, now_ms) if self._plan.launches else inf
        if self.launches.is_due(self._short_since_ms + CONFIRM_MS, now_ms) and self.launches.provider_works(now_ms):
            self._short_since_ms = inf
            for node_type, reason in self._plan.launches:
                self.launches.request(self._draw(), node_type, reason, now_ms, wall_s)

    def _remove_excess(self, survey: Survey) -> None:
        """Removes the nodes that exceed a maximum which was lowered. The nodes with work are the last to go."""
        spec = self.stored.spec
        left = {each.name: each.max_nodes for each in spec.node_types}
        in_cluster = inf if spec.max_nodes is None else spec.max_nodes
        for launch in sorted(
            self._staying(), key=lambda x: (x.node is None, bool(x.node and x.node.node_id in survey.idle))
        ):
            name = launch.record.node_type.name
            if name not in left:
                self.launches.remove(launch, "its node type was removed from the configuration")
            elif left[name] <= 0 or in_cluster <= 0:
                self.launches.remove(launch, "there are more nodes than max_nodes")
            else:
                left[name] -= 1
                in_cluster -= 1

    def _remove_unused(self, survey: Survey, now_ms: float) -> None:
        spec = self.stored.spec
        needed = self._plan.needed
        before = self._unused_since_ms
        counted, spare = self._above_minimums()
        self._unused_since_ms = {}
        yielding: list[Tracked] = []
        for launch in sorted(self._staying(), key=lambda each: each.node is not None):
            launch_id = launch.record.launch_id
            name = launch.record.node_type.name
            if launch.storing or (
                launch_id in needed if launch.node is None else launch.node.node_id not in survey.idle
            ):
                continue
            since_ms = self._unused_since_ms[launch_id] = before.get(launch_id, now_ms)
            if launch_id in needed or (launch_id in counted and spare[name] <= 0):
                continue
            if self.launches.is_due(since_ms + spec.idle_timeout_s * 1000.0, now_ms):
                spare[name] -= launch_id in counted
                what = "no work has waited for it" if launch.node is None else "it has been idle"
                self.launches.remove(launch, f"{what} for idle_timeout_s = {spec.idle_timeout_s:g}")
            elif self.launches.is_due(since_ms + MAKE_WAY_MS, now_ms):
                yielding.append(launch)
        self._make_way(survey, yielding, spare, now_ms)

    def _make_way(self, survey: Survey, unused: list[Tracked], spare: Counter[str], now_ms: float) -> None:
        """Removes as many unused nodes as keep waiting work from getting its own under `max_nodes`."""
        limit = self.stored.spec.max_nodes
        if limit is None or not self._plan.waiting:
            return
        able = []
        for launch in unused:
            if spare[name := launch.record.node_type.name] > 0:
                spare[name] -= 1
                able.append(launch)
        staying = len(self._staying())
        while able:
            wider = self._make_plan(survey, now_ms, limit + len(able) + len(self.launches.tracked) - staying)
            if len(rest := [each for each in able if each.record.launch_id not in wider.needed]) == len(able):
                for launch in able[: max(0, staying + len(wider.launches) - limit)]:
                    self.launches.remove(launch, f"waiting work needs another node type, and max_nodes = {limit}")
                return
            able = rest

    def _remove_resting(self, survey: Survey, now_ms: float) -> None:
        """Drains the nodes whose idle actors fit on other nodes, those with the fewest first."""
        spec = self.stored.spec
        launches = self.launches
        due = self._rested(survey, now_ms)
        if not due or self._is_unsettled(survey):
            return
        staying = {each.record.launch_id: each for each in self._staying()}
        counted, spare = self._above_minimums()
        kept = set(self._plan.needed)
        memory = dict(survey.spare_bytes)
        free = self._room_on_remaining_nodes(survey, staying)
        for node_id in sorted(due, key=lambda each: survey.resting[each][1].total()):
            source = survey.bins.get(node_id)
            report, needs = survey.resting[node_id]
            if source is None or source.launch_id in kept:
                continue
            if (launch := staying.get(source.launch_id)) is None or launch.storing:
                continue
            name = launch.record.node_type.name
            if source.launch_id in counted and spare[name] <= 0:
                continue
            roomy = {x: left for x, left in free.items() if memory.get(x.node_id, inf) >= report.size_bytes}
            roomy.pop(source, None)
            if not (filled := repack(needs, roomy)):
                continue
            free.pop(source, None)
            free.update(filled)
            kept.update(each.launch_id for each in filled)
            memory.update({x.node_id: memory[x.node_id] - report.size_bytes for x in filled if x.node_id in memory})
            spare[name] -= source.launch_id in counted
            reason = f"its actors have been idle for idle_timeout_s = {spec.idle_timeout_s:g}, and fit on other nodes"
            launches.remove(launch, reason, only_lossless=spec.move_idle_actors == "lossless")

    def _room_on_remaining_nodes(self, survey: Survey, staying: Container[str]) -> dict[Bin, dict[str, int]]:
        """The free resources of the nodes that are not about to be removed, and so can take over actors."""

        def remains(node: Bin) -> bool:
            if not self.launches.is_ours(node.launch_id):
                return True
            is_used = node.launch_id in self._plan.needed or node.node_id not in survey.idle
            return node.launch_id in staying and is_used

        return {node: dict(node.free) for node in survey.bins.values() if remains(node)}

    def _rested(self, survey: Survey, now_ms: float) -> list[bytes]:
        """The nodes whose actors may all be moved, and have been idle for long enough."""
        spec = self.stored.spec
        before = self._resting_since_ms
        self._resting_since_ms = {
            node_id: before.get(node_id, now_ms)
            for node_id, (report, _) in survey.resting.items()
            if spec.move_idle_actors == "restartable" or (spec.move_idle_actors == "lossless" and report.lossless)
        }
        timeout_ms = spec.idle_timeout_s * 1000.0
        return [x for x, since in self._resting_since_ms.items() if self.launches.is_due(since + timeout_ms, now_ms)]

    def _is_unsettled(self, survey: Survey) -> bool:
        """Whether work waits for the free resources, or soon will because a drain is about to begin."""
        infeasible = {each.demand for each in self._plan.infeasible}
        return any(each.kind != REQUEST and each not in infeasible for each in survey.demands) or any(
            each.record.phase is Phase.DRAINING and each.node is not None and each.node.node_id in survey.bins
            for each in self.launches.tracked.values()
        )

    # --- status -------------------------------------------------------------------------------------------------------

    def status(self, now_ms: float, wall_s: float, decisions: Iterable[Decision]) -> Status:
        spec = self.stored.spec
        launches = self.launches
        rows = [self._launch_status(each, wall_s) for each in launches.tracked.values()]
        states = Counter((row.node_type, row.state) for row in rows)
        types = []
        for each in spec.node_types:
            name = each.name
            backoff = max(launches.failures[name], launches.short_lives[name], key=lambda x: x.left_s(now_ms))
            types.append(
                TypeStatus(
                    name=name,
                    resources=each.resources,
                    min_nodes=each.min_nodes,
                    max_nodes=each.max_nodes,
                    launching=sum(states[name, state] for state in ("requested", "pending", "joining")),
                    running=states[name, "running"] + states[name, "idle"],
                    idle=states[name, "idle"],
                    removing=states[name, "draining"] + states[name, "terminating"],
                    backoff_s=backoff.left_s(now_ms),
                    backoff_reason=backoff.reason,
                )
            )
        trouble = launches.listing if launches.listing.failures else launches.calls
        listed = launches.listed_ms > -inf
        state = "running" if not self.stored.stopped else "removing" if rows else "stopped"
        return Status(
            name=spec.name,
            provider=spec.provider,
            state=state,
            error=trouble.reason,
            backoff_s=trouble.left_s(now_ms),
            age_s=round((now_ms - launches.listed_ms) / 1000.0, 3) if listed else None,
            max_nodes=spec.max_nodes,
            machines=len(rows),
            node_types=types,
            launches=rows[:LAUNCHES_SHOWN],
            decisions=list(decisions),
            waiting=_demand_status(self._plan.waiting, launches.listing.reason),
            infeasible=_demand_status(self._plan.infeasible),
            totals=dict(launches.totals),
        )

    def _launch_status(self, launch: Tracked, wall_s: float) -> LaunchStatus:
        record = launch.record
        machine = launch.machines[0] if launch.machines else None
        state = record.phase.value
        reason = launch.error or record.reason
        if record.phase is Phase.JOINED:
            state = "idle" if record.launch_id in self._unused_since_ms else "running"
        elif record.phase is Phase.REQUESTED and machine is not None:
            state = "pending" if launch.pending else "joining"
            reason = machine.reason or record.reason
        return LaunchStatus(
            launch_id=record.launch_id,
            node_type=record.node_type.name,
            state=state,
            reason=reason,
            age_s=round(max(0.0, wall_s - record.created_s), 3),
            machine=machine.name if machine is not None else "",
            node_id=launch.node.node_id.hex() if launch.node is not None else "",
        )


def _count(launches: Iterable[Tracked]) -> Counter[str]:
    return Counter(each.record.node_type.name for each in launches)


def _demand_status(unmet: Iterable[Unmet], provider_error: str = "") -> list[DemandStatus]:
    return [
        DemandStatus(
            kind=each.demand.kind,
            shape=str(each.demand),
            count=each.number,
            reason=f"the provider fails: {provider_error}" if provider_error else each.reason,
        )
        for each in islice(unmet, DEMANDS_SHOWN)
    ]
