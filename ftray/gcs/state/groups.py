"""The placement group lifecycle: one table of legal transitions, and pure functions from record to record.

Role: pure. This module decides a failure's effect on one group; `failures.py` decides which groups it reaches.

    PENDING ──PLACE──► PREPARING ──DECIDE──► COMMITTING ──FINISH──► CREATED
       ▲                  │  │ ▲                 │                     │
       └─────GIVE_UP──────┘  │ └──PLACE──┐       │ LOSE                │ LOSE
                             └───LOSE──► RESCHEDULING ◄────────────────┘       any but REMOVED ──END──► REMOVED

Two-phase commit: all nodes reserve their bundles (prepared) before any offers them (committed). The command that
reports the last node as prepared also takes the decision, so no group is ever fully prepared but undecided.

Rules: before the decision, one failed node aborts the whole attempt. After it the group is `made`: lost bundles are
placed again in a new attempt, and the others stay. The attempt number rises whenever bundles are given up or lost, so
stale messages are recognised. Bundles of an earlier attempt on a live node stay in the record until the node has
returned them.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.lifecycle import IllegalTransition
from ftray.gcs.state.tables import Bundle, BundleState, DeathKind, GroupRecord, GroupState, Reservation, Strategy


class GroupEvent(enum.Enum):
    PLACE = "place"
    DECIDE = "decide"
    FINISH = "finish"
    GIVE_UP = "give up"
    LOSE = "lose"
    END = "end"


TRANSITIONS: dict[tuple[GroupState, GroupEvent], GroupState] = {
    (GroupState.PENDING, GroupEvent.PLACE): GroupState.PREPARING,
    (GroupState.PENDING, GroupEvent.END): GroupState.REMOVED,
    (GroupState.PREPARING, GroupEvent.DECIDE): GroupState.COMMITTING,
    (GroupState.PREPARING, GroupEvent.GIVE_UP): GroupState.PENDING,
    (GroupState.PREPARING, GroupEvent.LOSE): GroupState.RESCHEDULING,
    (GroupState.PREPARING, GroupEvent.END): GroupState.REMOVED,
    (GroupState.COMMITTING, GroupEvent.FINISH): GroupState.CREATED,
    (GroupState.COMMITTING, GroupEvent.LOSE): GroupState.RESCHEDULING,
    (GroupState.COMMITTING, GroupEvent.END): GroupState.REMOVED,
    (GroupState.CREATED, GroupEvent.LOSE): GroupState.RESCHEDULING,
    (GroupState.CREATED, GroupEvent.END): GroupState.REMOVED,
    (GroupState.RESCHEDULING, GroupEvent.PLACE): GroupState.PREPARING,
    (GroupState.RESCHEDULING, GroupEvent.LOSE): GroupState.RESCHEDULING,
    (GroupState.RESCHEDULING, GroupEvent.END): GroupState.REMOVED,
}
"""All legal transitions. Any other is a late or invalid command, which is rejected, or a bug."""

WAITING_GROUP = (GroupState.PENDING, GroupState.RESCHEDULING)
"""States in which bundles wait to be placed."""

UNDECIDED = (BundleState.PREPARING, BundleState.PREPARED)
"""The fate of these bundles depends on all others of their attempt."""


def step(group: GroupRecord, event: GroupEvent) -> GroupState:
    """The state after `event`. Raises IllegalTransition."""
    after = TRANSITIONS.get((group.state, event))
    if after is None:
        raise IllegalTransition(
            f"placement group {group.group_id.hex()} is {group.state.name}: {event.value} is not possible"
        )
    return after


def unplaced(group: GroupRecord) -> list[int]:
    """The indexes of bundles without a node."""
    return [index for index, bundle in enumerate(group.bundles) if bundle.state is BundleState.UNPLACED]


def nodes_of(group: GroupRecord) -> list[bytes]:
    """The distinct nodes that hold or prepare bundles, in bundle order."""
    return list(dict.fromkeys(bundle.node_id for bundle in group.bundles if bundle.node_id))


def breaks_strategy(strategy: Strategy, nodes: Sequence[bytes]) -> str:
    """Why these nodes, one per bundle, violate the strategy; '' if they do not."""
    different = len(set(nodes))
    if strategy is Strategy.STRICT_PACK and different > 1:
        return f"STRICT_PACK puts all bundles on one node, not on {different}"
    if strategy is Strategy.STRICT_SPREAD and different < len(nodes):
        return f"STRICT_SPREAD puts each bundle on another node, not {len(nodes)} on {different}"
    return ""


def placed(group: GroupRecord, nodes: Mapping[int, bytes]) -> GroupRecord:
    """Waiting -> PREPARING: the bundles without a node have one."""
    bundles = list(group.bundles)
    for index, node_id in nodes.items():
        bundles[index] = replace(bundles[index], state=BundleState.PREPARING, node_id=node_id, attempt=group.attempt)
    return replace(group, state=step(group, GroupEvent.PLACE), bundles=bundles, missing="")


def _unplaced(bundle: Bundle) -> Bundle:
    return Bundle(bundle.resources, where=bundle.where)


def prepared(group: GroupRecord, node_id: bytes) -> GroupRecord:
    """A node has reserved its bundles of the current attempt. After the last node: COMMITTING."""
    if group.state is not GroupState.PREPARING:
        raise IllegalTransition(f"placement group {group.group_id.hex()} is {group.state.name}: nothing is prepared")
    bundles = _changed(
        group, lambda bundle: bundle.state is BundleState.PREPARING and bundle.node_id == node_id, BundleState.PREPARED
    )
    group = replace(group, bundles=bundles)
    return decided(group) if all_prepared(group) else group


def all_prepared(group: GroupRecord) -> bool:
    """Whether every bundle is held by its node."""
    return all(bundle.state >= BundleState.PREPARED for bundle in group.bundles)


def decided(group: GroupRecord) -> GroupRecord:
    """PREPARING -> COMMITTING: no node can refuse any more."""
    bundles = _changed(group, lambda bundle: bundle.state in UNDECIDED, BundleState.COMMITTING)
    return replace(group, state=step(group, GroupEvent.DECIDE), bundles=bundles, made=True)


def committed(group: GroupRecord, node_id: bytes, attempt: int) -> GroupRecord:
    """A node offers its bundles of an attempt. When all do: CREATED."""
    bundles = _changed(
        group,
        lambda bundle: (bundle.state, bundle.node_id, bundle.attempt) == (BundleState.COMMITTING, node_id, attempt),
        BundleState.COMMITTED,
    )
    group = replace(group, bundles=bundles)
    if all(bundle.state is BundleState.COMMITTED for bundle in bundles):
        group = replace(group, state=step(group, GroupEvent.FINISH))
    return group


def lost(
    group: GroupRecord, gone: Callable[[Bundle], bool], cause: DeathCauseRecord, alive: Callable[[bytes], bool]
) -> GroupRecord:
    """Unplaces the bundles for which `gone` is true; their nodes no longer hold them.

    This aborts an attempt in progress, and live nodes must return its other bundles.
    """
    given_up = group.state is GroupState.PREPARING
    bundles = []
    left = group
    if given_up:
        left = _with_leftovers(group, lambda bundle: bundle.state in UNDECIDED and not gone(bundle), alive)
    for bundle in group.bundles:
        out = gone(bundle) or (given_up and bundle.state in UNDECIDED)
        bundles.append(_unplaced(bundle) if out else bundle)
    event = GroupEvent.LOSE if group.made else GroupEvent.GIVE_UP
    return replace(left, state=step(group, event), attempt=group.attempt + 1, bundles=bundles, cause=cause, missing="")


REMOVED_BUNDLES_MAX = 16
"""A removed group with more bundles drops them, since a thousand removed groups are kept."""


def returned(group: GroupRecord, node_id: bytes, attempt: int | None = None) -> GroupRecord:
    """The node holds nothing of this attempt any more (None: of any)."""
    leftovers = [
        left for left in group.leftovers if left.node_id != node_id or (attempt is not None and left.attempt != attempt)
    ]
    if len(leftovers) == len(group.leftovers):
        return group
    return _over(replace(group, leftovers=leftovers))


def removed(
    group: GroupRecord, kind: DeathKind, cause: DeathCauseRecord, alive: Callable[[bytes], bool]
) -> GroupRecord:
    """Any state -> REMOVED, permanently. Live nodes must return their bundles."""
    left = _with_leftovers(group, lambda bundle: bundle.state is not BundleState.UNPLACED, alive)
    return _over(
        replace(
            left,
            state=step(group, GroupEvent.END),
            attempt=group.attempt + 1,
            bundles=[_unplaced(bundle) for bundle in group.bundles],
            kind=kind,
            cause=cause,
            missing="",
        )
    )


def _over(group: GroupRecord) -> GroupRecord:
    """Drops a long bundle list once a removed group has no leftovers."""
    done = group.state is GroupState.REMOVED and not group.leftovers
    return replace(group, bundles=[]) if done and len(group.bundles) > REMOVED_BUNDLES_MAX else group


def _changed(group: GroupRecord, which: Callable[[Bundle], bool], state: BundleState) -> list[Bundle]:
    return [replace(bundle, state=state) if which(bundle) else bundle for bundle in group.bundles]


def _with_leftovers(group: GroupRecord, which: Callable[[Bundle], bool], alive: Callable[[bytes], bool]) -> GroupRecord:
    held: dict[tuple[bytes, int], list[int]] = {}
    for index, bundle in enumerate(group.bundles):
        if which(bundle) and alive(bundle.node_id):
            held.setdefault((bundle.node_id, bundle.attempt), []).append(index)
    leftovers = [Reservation(node_id, attempt, indices) for (node_id, attempt), indices in held.items()]
    return replace(group, leftovers=[*group.leftovers, *leftovers])


def reason_of(group: GroupRecord) -> str:
    """A human-readable reason why a group waits or was removed; empty if it is CREATED."""
    if group.state is GroupState.CREATED:
        return ""
    cause = group.cause.reason if group.cause is not None else ""
    if group.state is GroupState.REMOVED:
        return cause
    if group.state not in WAITING_GROUP:
        return "its nodes reserve its resources, as soon as tasks that run there have ended"
    if group.state is GroupState.RESCHEDULING:
        loss = f"lost {len(unplaced(group))} of {len(group.bundles)} bundles" + (f" ({cause})" if cause else "")
        return f"{loss} and waits for resources" + (f": {group.missing}" if group.missing else " to become free")
    return group.missing or cause or "waits for resources: the nodes do not have enough free"
