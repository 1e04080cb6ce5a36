"""The leader's placement group manager: derives the next effects from the group table.

Role: pure, like `managers.ActorManager`, whose `Placement` it shares. It runs a two-phase commit. Once `GroupPlacing`
is committed, the nodes are asked to prepare. The last node's confirmation is the decision (`groups.prepared`); then
they are asked to commit. If the leader dies, the next one resends the unanswered requests from the table.

Rules
- A leader sends each request to a node once, unless the node reconnects.
- A group that does not fit waits, with a reason, until more may be free (`waiting_lines.py`). If nodes keep refusing
  it, it is retried with backoff.
- Groups that have lost bundles come first: `group_repair.py` chooses their nodes before any new group is considered.
- A search scans all nodes, so with many nodes one `plan` considers few groups, and equal groups once. Skipped groups go
  first next time, so none starves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from itertools import groupby
from math import inf

import msgspec

from ftray.base.backoff import Backoff
from ftray.base.ids import bundle_resources, short
from ftray.base.wire.group_messages import CommitBundles, PrepareBundles, ReturnBundles
from ftray.base.wire.text import listed
from ftray.gcs.state.commands import AnyCommand, GroupInfeasible, GroupPlacing
from ftray.gcs.state.effects import Effect, Submit, ToNode
from ftray.gcs.state.group_placement import choose_nodes, missing, search_cost
from ftray.gcs.state.group_repair import GroupRepairs
from ftray.gcs.state.groups import WAITING_GROUP
from ftray.gcs.state.managers import INFEASIBLE_AFTER_MS
from ftray.gcs.state.placement import Placement, to_units
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import Bundle, BundleState, Change, GroupRecord, GroupState, Result, Table
from ftray.gcs.state.waiting_lines import WaitingLines

SEARCH_COST_MAX = 6_000
"""The search budget of one `plan`, in nodes times distinct bundles: about 20 ms."""
SEARCH_RETRY_MS = 50.0
"""Delay for groups that did not fit into the budget."""
FAILURES_FREE = 1
"""Consecutive failed attempts that are retried at once; later retries back off exponentially."""
RETRY_DELAY_MS = Backoff(50.0, 2_000.0)

_PREPARE = "prepare"
_COMMIT = "commit"
_RETURN = "return"
NodeRequest = tuple[str, bytes, int]
"""A request: its kind, the node, and the attempt."""
_Key = tuple[bytes, int, int]
"""A bundle's key in `Placement`: group, index, attempt."""


class _Tracked(msgspec.Struct, eq=False):
    """The manager's state for one group. Lost with the leader, at the cost of a duplicate effect."""

    sent: set[NodeRequest] = set()
    proposed: int = -1
    """The attempt for which nodes have been proposed."""
    proposal: dict[int, bytes] = {}
    waits: int = -1
    """The attempt that was found waiting last."""
    failures: int = 0
    """Consecutive failed attempts."""
    due_ms: float = 0.0
    report_ms: float | None = None
    """When to write the reason for waiting into the record."""
    holds: set[_Key] = set()
    """The group's entries in `Placement`."""
    offers: set[_Key] = set()
    reason: str = ""


class GroupManager:
    """Places, commits and returns bundles. `placement` belongs to the actor manager, which updates its nodes."""

    __slots__ = (
        "_dirty", "_infeasible_after_ms", "_search_ms", "_placement", "_queued", "_repair_ms", "_repairs", "_waiting",
        "_tracked",
    )  # fmt: skip

    def __init__(
        self,
        state: GcsState,
        placement: Placement,
        *,
        infeasible_after_ms: float = INFEASIBLE_AFTER_MS,
        preempts: bool = True,
    ) -> None:
        self._placement = placement
        self._infeasible_after_ms = infeasible_after_ms
        self._tracked: dict[bytes, _Tracked] = {}
        self._dirty: dict[bytes, None] = {}
        self._waiting = WaitingLines(placement)
        """Groups that have found no nodes, or whose next attempt is delayed."""
        self._search_ms = 0.0
        """The earliest next search, after the budget was exceeded."""
        self._queued: list[Effect] = []
        self._repairs = GroupRepairs(placement, preempts)
        self._repair_ms = 0.0
        """Repairs pause until then, because their last pass exceeded the budget of one `plan`."""
        for group in state.store.placement_groups.values():
            self._on_record(group.group_id, group)

    # --- events -------------------------------------------------------------------------------------------------------

    def on_changes(self, changes: Iterable[Change]) -> None:
        """The tables have changed. Notify the actor manager first."""
        of_groups = (change for change in changes if change.table is Table.PLACEMENT_GROUPS)
        # Each node's reply changes the whole record. Of consecutive ones in the same phase, only the last matters.
        for _, (*_, change) in groupby(of_groups, _phase):
            assert change.record is None or isinstance(change.record, GroupRecord)
            self._on_record(change.key, change.record)

    def on_result(self, state: GcsState, command: AnyCommand, result: Result) -> None:
        """The result of a submitted command. A rejected one is reconsidered in the next plan."""
        if isinstance(command, GroupPlacing) and not result.ok:
            tracked = self._tracked.get(command.group_id)
            if tracked is not None and tracked.proposed == command.attempt:
                tracked.proposed = -1
                self._on_record(command.group_id, state.group(command.group_id))
        elif isinstance(command, GroupInfeasible):
            self._repairs.on_announced(state, command, result.ok)

    def on_node_connected(self, state: GcsState, node_id: bytes) -> None:
        """A raylet has connected or reconnected: resends the requests made over an earlier link."""
        self._repairs.on_node_connected(node_id)
        for group in state.store.groups_on(node_id):
            tracked = self._tracked.get(group.group_id)
            if tracked is not None:
                tracked.sent = {ask for ask in tracked.sent if ask[1] != node_id}
            self._dirty[group.group_id] = None

    def on_node_report(self, state: GcsState, node_id: bytes, held: Sequence[tuple[bytes, int]]) -> None:
        """A newly connected raylet reports the groups and attempts for which it holds bundles.

        It must return bundles that it should not hold. For missing bundles it gets the request again, and reports the
        loss itself: this report may come from a delayed link, and be older than its messages to another leader.
        Unanswered requests are resent, since a node drops them until it knows that it is a member (again).
        """
        self.on_node_connected(state, node_id)
        here = set(held)
        known: set[tuple[bytes, int]] = set()
        for group in state.store.groups_on(node_id):
            known.update((group.group_id, left.attempt) for left in group.leftovers if left.node_id == node_id)
            on_node: dict[int, dict[int, Bundle]] = {}
            for index, bundle in enumerate(group.bundles):
                if bundle.node_id == node_id:
                    on_node.setdefault(bundle.attempt, {})[index] = bundle
            known.update((group.group_id, attempt) for attempt in on_node)
            for attempt, bundles in on_node.items():
                if (group.group_id, attempt) not in here:
                    stage = next(iter(bundles.values())).state  # all are in the same state
                    if stage is BundleState.COMMITTED:
                        self._queued.append(ToNode(node_id, CommitBundles(group.group_id, attempt)))
                    elif stage is BundleState.PREPARED:
                        asked = {index: bundle.resources for index, bundle in bundles.items()}
                        self._queued.append(ToNode(node_id, PrepareBundles(group.group_id, attempt, asked)))
        for group_id, attempt in held:
            if (group_id, attempt) not in known:
                give_back = ReturnBundles(group_id, attempt, "it is not wanted any more")
                self._queued.append(ToNode(node_id, give_back))

    def _on_record(self, group_id: bytes, group: GroupRecord | None) -> None:
        """Updates the group's holds and offers in `Placement`."""
        tracked = self._tracked.get(group_id)
        if tracked is None:
            if group is None or (group.state is GroupState.REMOVED and not group.leftovers):
                return
            tracked = self._tracked[group_id] = _Tracked()
        self._repairs.on_group(group_id, group, group is not None and tracked.proposed == group.attempt)
        held: dict[_Key, tuple[bytes, int]] = {}
        offered: set[_Key] = set()
        if group is not None:
            held, offered = _reserved(group, tracked)
            for key, (node_id, index) in held.items():
                resources = group.bundles[index].resources
                if key not in tracked.holds:
                    self._placement.hold(key, node_id, to_units(resources))
                if key in offered and key not in tracked.offers:
                    self._placement.offer(key, node_id, to_units(bundle_resources(group_id, index, resources)))
        for key in tracked.holds - held.keys():
            self._placement.release(key)
        for key in tracked.offers - offered:
            self._placement.withdraw(key)
        tracked.holds = set(held)
        tracked.offers = offered
        self._dirty[group_id] = None

    def _forget(self, group_id: bytes) -> None:
        self._tracked.pop(group_id, None)
        self._waiting.leave(group_id)

    # --- plan ---------------------------------------------------------------------------------------------------------

    def claim_for_repairs(self, state: GcsState, now_ms: float) -> None:
        """Sets free resources aside for groups that have lost bundles. Call it before actors are placed."""
        resumed = self._repairs.busy
        if self._repair_ms <= now_ms and self._repairs.advance(state, now_ms, SEARCH_COST_MAX):
            # The pause after a long pass lets new groups have a turn before the next pass starts.
            self._repair_ms = now_ms + SEARCH_RETRY_MS if resumed or self._repairs.busy else 0.0
            self._waiting.due.update(dict.fromkeys(each for each in self._repairs.ready() if each in self._waiting))

    def plan(self, state: GcsState, now_ms: float) -> list[Effect]:
        """Returns the effects that are due. Call it after events, and by `next_wake_ms`."""
        self.claim_for_repairs(state, now_ms)
        effects = self._queued + self._repairs.effects
        self._queued = []
        self._repairs.effects = []
        self._waiting.collect(now_ms)
        dirty, self._dirty = self._dirty, {}
        for group_id in dirty:
            group = state.group(group_id)
            if group is None or (group.state is GroupState.REMOVED and not group.leftovers):
                self._forget(group_id)
            elif group_id in self._tracked:
                self._reconcile(group, self._tracked[group_id], now_ms, effects)
        if self._waiting.due and self._search_ms <= now_ms:
            self._place_some(state, now_ms, effects)
        return effects

    def next_wake_ms(self) -> float:
        """When `plan` has work without a further event; infinity if never."""
        repair_ms = self._repair_ms if self._repairs.busy else max(self._repair_ms, self._repairs.next_wake_ms())
        return min(repair_ms, self._waiting.next_wake_ms(), self._search_ms if self._waiting.due else inf)

    def pending_reason(self, group_id: bytes) -> str:
        """A human-readable reason why the group's creation or removal is pending; empty if none."""
        tracked = self._tracked.get(group_id)
        return tracked.reason if tracked is not None else ""

    def _reconcile(self, group: GroupRecord, tracked: _Tracked, now_ms: float, effects: list[Effect]) -> None:
        """Sends the requests that the nodes have not received yet."""
        needed = self._needed(group)
        effects += [effect for ask, effect in needed.items() if ask not in tracked.sent]
        tracked.sent = set(needed)
        if group.state in WAITING_GROUP and not group.leftovers:
            self._wait(group, tracked, now_ms)
            return
        self._waiting.leave(group.group_id)
        if group.state in (GroupState.COMMITTING, GroupState.CREATED):
            tracked.failures = 0
        tracked.reason = _reason(group, needed)

    @staticmethod
    def _needed(group: GroupRecord) -> dict[NodeRequest, Effect]:
        needed: dict[NodeRequest, Effect] = {}
        reason = group.cause.reason if group.cause is not None else "it is not wanted any more"
        for left in group.leftovers:
            give_back = ReturnBundles(group.group_id, left.attempt, reason)
            needed[_RETURN, left.node_id, left.attempt] = ToNode(left.node_id, give_back)
        to_prepare: dict[tuple[bytes, int], dict[int, dict[str, float]]] = {}
        for index, bundle in enumerate(group.bundles):
            if bundle.state is BundleState.PREPARING:
                to_prepare.setdefault((bundle.node_id, bundle.attempt), {})[index] = bundle.resources
            elif bundle.state is BundleState.COMMITTING:
                ask = (_COMMIT, bundle.node_id, bundle.attempt)
                needed[ask] = ToNode(bundle.node_id, CommitBundles(group.group_id, bundle.attempt))
        for (node_id, attempt), bundles in to_prepare.items():
            prepare = PrepareBundles(group.group_id, attempt, bundles)
            needed[_PREPARE, node_id, attempt] = ToNode(node_id, prepare)
        return needed

    def _wait(self, group: GroupRecord, tracked: _Tracked, now_ms: float) -> None:
        """Schedules the search for a group that waits for nodes."""
        if tracked.proposed == group.attempt:
            return
        if tracked.waits != group.attempt:
            first = tracked.waits < 0
            tracked.waits = group.attempt
            tracked.failures += not first
            delays = tracked.failures - FAILURES_FREE
            if delays > 0:
                tracked.due_ms = now_ms + RETRY_DELAY_MS.pause(delays - 1)
                why = f": {group.cause.reason}" if group.cause is not None else ""
                tracked.reason = f"{tracked.failures} attempts have failed, the next one is delayed{why}"
        elif group.missing and group.missing == tracked.reason and group.group_id in self._waiting:
            # the reason is recorded, and nothing else has changed
            tracked.report_ms = None
            self._waiting.set_timer(group.group_id, tracked.due_ms or inf)
            return
        self._waiting.due[group.group_id] = None

    def _place_some(self, state: GcsState, now_ms: float, effects: list[Effect]) -> None:
        """Searches nodes for as many due groups as the budget allows."""
        no_room: dict[Hashable, str] = {}
        claimed = self._repairs.has_claims()
        cost = 0
        due = self._waiting.due
        skipped: dict[bytes, None] = {}
        while due:
            group_id, _ = due.popitem(last=False)
            group = state.group(group_id)
            tracked = self._tracked[group_id]
            if group is None or group.state not in WAITING_GROUP:
                continue  # changed: reconsidered when the change is handled
            if tracked.due_ms > now_ms:
                self._waiting.wait(group_id, group_id, {}, tracked.due_ms)
                continue
            nodes = self._repairs.take(group_id)
            if nodes is not None:
                self._propose(group, tracked, nodes, effects)
                continue
            kind = _kind(group)
            lacks = no_room.get(kind)
            if lacks is None:
                if self._repairs.busy or cost >= SEARCH_COST_MAX:
                    skipped[group_id] = None
                    continue
                look = search_cost(self._placement, group)
                nodes = None if group.made else choose_nodes(self._placement, group)
                cost += look if nodes is not None else 3 * look
                if nodes is not None:
                    self._propose(group, tracked, nodes, effects)
                    continue
                lacks = no_room[kind] = missing(self._placement, group)
            tracked.due_ms = 0.0
            self._report_unplaced(group, tracked, lacks, now_ms, effects)
            report_ms = inf if tracked.report_ms is None else tracked.report_ms
            self._waiting.wait(group_id, kind, {} if group.made else _units_of(group), report_ms)
            if claimed and not lacks and not group.made:
                tracked.reason += "; placement groups that have lost bundles are repaired first"
        due.update(skipped)
        self._search_ms = now_ms + SEARCH_RETRY_MS if due else 0.0

    def _propose(self, group: GroupRecord, tracked: _Tracked, nodes: dict[int, bytes], effects: list[Effect]) -> None:
        tracked.proposed = group.attempt
        tracked.proposal = nodes
        tracked.due_ms = 0.0
        tracked.report_ms = None
        tracked.reason = "is being placed"
        for index, node_id in nodes.items():
            key = (group.group_id, index, group.attempt)
            self._placement.hold(key, node_id, to_units(group.bundles[index].resources))
            tracked.holds.add(key)
        self._waiting.leave(group.group_id)
        effects.append(Submit(GroupPlacing(group.group_id, group.attempt, nodes)))

    def _report_unplaced(
        self, group: GroupRecord, tracked: _Tracked, lacks: str, now_ms: float, effects: list[Effect]
    ) -> None:
        """The group does not fit. If it stays infeasible for a while, records the reason."""
        tracked.reason = lacks or "waits until actors or other placement groups release resources"
        if lacks == group.missing:
            tracked.report_ms = None
        elif tracked.report_ms is None:
            tracked.report_ms = now_ms + self._infeasible_after_ms
        elif tracked.report_ms <= now_ms:
            tracked.report_ms = now_ms + self._infeasible_after_ms
            effects.append(Submit(GroupInfeasible(group.group_id, group.attempt, lacks)))


def _reserved(group: GroupRecord, tracked: _Tracked) -> tuple[dict[_Key, tuple[bytes, int]], set[_Key]]:
    """The node and index of each bundle that holds resources or is proposed, and the bundles that offer theirs."""
    group_id = group.group_id
    held: dict[_Key, tuple[bytes, int]] = {}
    offered: set[_Key] = set()
    for index, bundle in enumerate(group.bundles):
        if bundle.node_id:
            key = (group_id, index, bundle.attempt)
            held[key] = (bundle.node_id, index)
            if bundle.state is BundleState.COMMITTED:
                offered.add(key)
    for left in group.leftovers:
        held.update(((group_id, index, left.attempt), (left.node_id, index)) for index in left.indices)
    if group.state in WAITING_GROUP and tracked.proposed == group.attempt:
        for index, node_id in tracked.proposal.items():
            held[group_id, index, group.attempt] = (node_id, index)
    return held, offered


def _phase(change: Change) -> Hashable:
    group = change.record
    return change.key, (group.state, group.attempt) if isinstance(group, GroupRecord) else None


def _kind(group: GroupRecord) -> Hashable:
    """Given one `Placement`, groups of the same kind all fit or all don't."""
    bundles = tuple((bundle.node_id, tuple(sorted(bundle.resources.items())), bundle.where) for bundle in group.bundles)
    return group.strategy, group.made, bundles


def _units_of(group: GroupRecord) -> Counter[str]:
    units: Counter[str] = Counter()
    for bundle in group.bundles:
        units.update(to_units(bundle.resources))
    return units


def _reason(group: GroupRecord, needed: dict[NodeRequest, Effect]) -> str:
    by_request: dict[str, list[bytes]] = {}
    for what, node_id, _ in needed:
        by_request.setdefault(what, []).append(node_id)
    if _RETURN in by_request:
        return f"waits until nodes have released the bundles of an earlier attempt: {_some(by_request[_RETURN])}"
    if _PREPARE in by_request:
        return f"waits until nodes have reserved its resources: {_some(by_request[_PREPARE])}"
    if _COMMIT in by_request:
        return f"is being committed on {len(by_request[_COMMIT])} nodes"
    return ""


def _some(nodes: list[bytes]) -> str:
    return listed([short(node_id) for node_id in nodes], 4)
