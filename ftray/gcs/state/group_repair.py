"""Gives damaged placement groups the first claim on free resources.

Role: pure, used by `GroupManager`. A group is *damaged* when it was complete once and has lost bundles. A *claim* is a
hold in the leader's `Placement` that keeps new groups and actors away. Claims are not replicated: a new leader derives
them from the tables and restarts the timers. Whenever resources change, one pass recomputes all claims:

1. Each group whose lost bundles all fit claims nodes for them. The manager places it there.
2. A group that has waited for `PREEMPT_AFTER_MS` preempts bundles of other damaged groups, if that makes it complete.
3. The others claim nodes for the bundles that do fit, because replacement nodes join one at a time. Such a partial
   claim expires after `PARTIAL_CLAIM_MS` without progress, so an unrepairable group does not block the cluster.

Complete groups are never preempted, so groups cannot take resources from each other in a cycle.

Preemption has no command of its own. `GroupInfeasible` records the reason, and its commit proves that this head still
leads and the victim is still damaged. The node is then asked to return the bundles, and reports that as a draining
node does.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from msgspec import Struct, field

from ftray.base.wire.group_messages import ReturnBundles
from ftray.gcs.state.commands import GroupInfeasible
from ftray.gcs.state.effects import Effect, Submit, ToNode
from ftray.gcs.state.group_placement import choose_nodes, choose_some, search_cost
from ftray.gcs.state.group_preemption import PRUNE_TRIES_MAX, Victim, plan_preemption, preemptible
from ftray.gcs.state.groups import unplaced
from ftray.gcs.state.placement import Placement, to_units
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import GroupRecord, GroupState

PREEMPT_AFTER_MS = 8_000.0
"""Preemption restarts actors, so a rebooting node gets this long to make it unnecessary."""
PARTIAL_CLAIM_MS = 10_000.0


class _Damaged(Struct, eq=False):
    record: GroupRecord
    since_ms: float = inf
    claim: dict[int, bytes] = field(default_factory=dict)
    ready: bool = False
    """The claim covers all lost bundles, and its resources are free."""
    preempted_for: dict[int, bytes] = field(default_factory=dict)
    """The nodes that its lost bundles will fit on, once its victims have returned theirs."""
    claim_until_ms: float = 0.0
    claimed_max: int = 0
    claimed_nodes: set[bytes] = field(default_factory=set)


class _Eviction(Struct, eq=False):
    victim: Victim
    beneficiary: bytes
    announcement: GroupInfeasible
    committed: bool = False

    def request(self) -> ToNode:
        victim = self.victim
        return ToNode(victim.node_id, ReturnBundles(victim.group_id, victim.attempt, self.announcement.missing, True))


class GroupRepairs:
    """The claims and preemptions of all damaged groups."""

    def __init__(self, placement: Placement, preempts: bool) -> None:
        self._placement = placement
        self._preempts = preempts
        self._damaged: dict[bytes, _Damaged] = {}
        self._evictions: list[_Eviction] = []
        self._pass: Iterator[int] | None = None
        self._seen = -1
        """`Placement.changes` after our own last change, or -1 if a pass is due anyway."""
        self._wake_ms = inf
        self.effects: list[Effect] = []
        """The effects that the manager has yet to take."""

    # --- events -------------------------------------------------------------------------------------------------------

    def on_group(self, group_id: bytes, group: GroupRecord | None, proposed: bool) -> None:
        """A record has changed. `proposed`: nodes for its current attempt have been submitted already."""
        if self._evictions:
            held = {(bundle.node_id, bundle.attempt) for bundle in group.bundles} if group is not None else set()
            self._evictions = [
                each
                for each in self._evictions
                if each.victim.group_id != group_id or (each.victim.node_id, each.victim.attempt) in held
            ]
        damaged = self._damaged.get(group_id)
        if group is None or group.state is not GroupState.RESCHEDULING or proposed:
            if damaged is not None:
                self._set_claim(self._damaged.pop(group_id), {})
                self._seen = -1
        elif damaged is None:
            self._damaged[group_id] = _Damaged(group)
            self._seen = -1
        else:
            if group.attempt != damaged.record.attempt:
                self._set_claim(damaged, {})
                damaged.preempted_for = {}
                self._seen = -1
            damaged.record = group

    def on_announced(self, state: GcsState, command: GroupInfeasible, ok: bool) -> None:
        """Sends the evictions that waited for this command, unless they have become unnecessary or unsafe."""
        for eviction in [each for each in self._evictions if each.announcement == command and not each.committed]:
            damaged = self._damaged.get(command.group_id)
            allowed = preemptible(state, damaged.record) if ok and damaged is not None else []
            if eviction.beneficiary in self._damaged and eviction.victim in allowed:
                eviction.committed = True
                self.effects.append(eviction.request())
            else:
                self._evictions.remove(eviction)
                self._seen = -1

    def on_node_connected(self, node_id: bytes) -> None:
        """Repeats requests that may have been lost with the node's previous link."""
        self.effects += [
            each.request() for each in self._evictions if each.committed and each.victim.node_id == node_id
        ]

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """A pass is unfinished, so some claims are missing."""
        return self._pass is not None

    def next_wake_ms(self) -> float:
        """When there is something to do without a further event; infinity if never."""
        if self.effects or (self._damaged and self._placement.changes != self._seen):
            return 0.0
        return self._wake_ms if self._damaged else inf

    def has_claims(self) -> bool:
        """Whether any free resources are set aside."""
        return any(damaged.claim for damaged in self._damaged.values())

    def ready(self) -> list[bytes]:
        """The groups for which `take` returns nodes."""
        return [group_id for group_id, damaged in self._damaged.items() if damaged.ready]

    def take(self, group_id: bytes) -> dict[int, bytes] | None:
        """Nodes for all lost bundles, if there are any. The caller takes over the claim's holds."""
        damaged = self._damaged.get(group_id)
        return self._damaged.pop(group_id).claim if damaged is not None and damaged.ready else None

    # --- the pass -----------------------------------------------------------------------------------------------------

    def advance(self, state: GcsState, now_ms: float, cost_max: int) -> bool:
        """Starts or continues a pass until it has spent `cost_max`. Returns whether there was anything to do."""
        stale = self._placement.changes != self._seen
        if self._pass is None:
            if not self._damaged or not (stale or self._wake_ms <= now_ms):
                return False
            self._pass = self._run_pass(state, now_ms)
            stale = False
        spent = 0
        for cost in self._pass:
            spent += cost
            if spent >= cost_max:
                break
        else:
            self._pass = None
        self._seen = -1 if stale else self._placement.changes
        return True

    def _run_pass(self, state: GcsState, now_ms: float) -> Iterator[int]:
        """Yields the cost of each step. The tables may change between steps."""
        self._wake_ms = inf
        order = sorted(self._damaged.values(), key=lambda each: (not each.preempted_for, len(unplaced(each.record))))
        for damaged in order:
            damaged.since_ms = min(damaged.since_ms, now_ms)
            self._set_claim(damaged, {})
        for damaged in filter(self._is_waiting, order):
            self._claim_all(damaged)
            yield search_cost(self._placement, damaged.record)
        if self._preempts and len(order) > 1:
            overdue = [each for each in order if not self._wait_until(each.since_ms + PREEMPT_AFTER_MS, now_ms)]
            for restart_actors in (False, True):
                for damaged in filter(self._is_stuck, overdue):
                    yield self._preempt(state, damaged, overdue, restart_actors)
        for damaged in filter(self._is_stuck, order):
            if len(unplaced(damaged.record)) > 1:
                self._claim_some(damaged, now_ms)
                yield search_cost(self._placement, damaged.record)

    def _is_waiting(self, damaged: _Damaged) -> bool:
        """Still damaged, and not about to lose more bundles to a preemption."""
        group_id = damaged.record.group_id
        evicted = any(each.victim.group_id == group_id for each in self._evictions)
        return self._damaged.get(group_id) is damaged and not evicted

    def _is_stuck(self, damaged: _Damaged) -> bool:
        return not damaged.claim and self._is_waiting(damaged)

    def _wait_until(self, time_ms: float, now_ms: float) -> bool:
        """Whether the time is still ahead; if so, schedules a pass for it."""
        if time_ms > now_ms:
            self._wake_ms = min(self._wake_ms, time_ms)
        return time_ms > now_ms

    def _claim_all(self, damaged: _Damaged) -> None:
        nodes = choose_nodes(self._placement, damaged.record)
        if nodes is not None:
            self._set_claim(damaged, nodes, ready=True)
        elif any(each.beneficiary == damaged.record.group_id for each in self._evictions):
            self._set_claim(damaged, damaged.preempted_for)
        else:
            damaged.preempted_for = {}

    def _preempt(self, state: GcsState, damaged: _Damaged, overdue: list[_Damaged], restart_actors: bool) -> int:
        group = damaged.record
        # What will be free on a node is unknown until the evictions that are under way there have finished.
        unsettled = {each.victim.node_id for each in self._evictions}
        candidates = [
            victim
            for other in reversed(overdue)
            if other is not damaged and not other.claim and self._damaged.get(other.record.group_id) is other
            for victim in preemptible(state, other.record)
            if victim.node_id not in unsettled and (restart_actors or not victim.actors)
        ]
        plan = plan_preemption(self._placement, group, sorted(candidates, key=lambda victim: victim.actors))
        cost = search_cost(self._placement, group) + len(overdue) + 2 * len(candidates)
        if plan is None:
            return cost
        damaged.preempted_for = plan.nodes
        self._set_claim(damaged, plan.nodes)
        reason = f"preempted to repair placement group {group.group_id.hex()}, since both groups had lost bundles"
        announcements = {
            victim.group_id: GroupInfeasible(victim.group_id, self._damaged[victim.group_id].record.attempt, reason)
            for victim in plan.victims
        }
        self._evictions += [_Eviction(each, group.group_id, announcements[each.group_id]) for each in plan.victims]
        self.effects += map(Submit, announcements.values())
        return cost * (PRUNE_TRIES_MAX + 2)

    def _claim_some(self, damaged: _Damaged, now_ms: float) -> None:
        nodes = choose_some(self._placement, damaged.record)
        if len(nodes) > damaged.claimed_max or not damaged.claimed_nodes.issuperset(nodes.values()):
            damaged.claimed_max = max(damaged.claimed_max, len(nodes))
            damaged.claimed_nodes.update(nodes.values())
            damaged.claim_until_ms = now_ms + PARTIAL_CLAIM_MS
        if nodes and self._wait_until(damaged.claim_until_ms, now_ms):
            self._set_claim(damaged, nodes)

    def _set_claim(self, damaged: _Damaged, nodes: dict[int, bytes], ready: bool = False) -> None:
        group = damaged.record
        for index in damaged.claim:
            self._placement.release((group.group_id, index, group.attempt))
        for index, node_id in nodes.items():
            units = to_units(group.bundles[index].resources)
            self._placement.hold((group.group_id, index, group.attempt), node_id, units)
        damaged.claim = nodes
        damaged.ready = ready
