"""Handlers for placement group commands: validate, then write. `handlers.py` has the dispatch table.

Role: pure, on the store.

Rules: a command about an attempt applies only to bundles placed in that attempt on that node. Any other is rejected,
which makes the sending node return its bundles.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from ftray.base.ids import BUNDLE
from ftray.gcs.state import commands as c
from ftray.gcs.state import failures, groups
from ftray.gcs.state.checks import (
    NAME_CHARS_MAX,
    Refusal,
    Value,
    because,
    check_id,
    check_may_create,
    check_name,
    check_not_draining,
    check_owner,
    check_resources,
)
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.placement import UNITS
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import Bundle, BundleState, Code, DeathKind, GroupRecord, GroupState, Strategy

BUNDLES_MAX = 1_000
"""Each node's reply rewrites the whole record, so the cost of creating a group is quadratic."""
AMOUNT_MAX = 1 << 60


def create_group(store: Store, command: c.CreateGroup) -> Value:
    check_id(command.group_id, "group_id")
    check_name(command.name, "name")
    check_name(command.namespace, "namespace")
    strategy = _strategy(command.strategy)
    _check_bundles(command.bundles)
    where = command.where if isinstance(command, c.CreateGroupWhere) else [()] * len(command.bundles)
    if len(where) != len(command.bundles):
        raise Refusal(Code.INVALID, f"conditions for {len(where)} bundles, of {len(command.bundles)}")
    if command.detached != (command.owner_worker_id is None):
        raise Refusal(Code.INVALID, "a detached placement group has no owner, any other has one")
    known = store.placement_groups.get(command.group_id)
    if known is not None:
        if (known.job_id, known.owner_worker_id) != (command.job_id, command.owner_worker_id):
            raise Refusal(Code.EXISTS, f"the id {command.group_id.hex()} is another placement group's: draw another")
        if known.state is GroupState.REMOVED:
            raise Refusal(
                Code.ENDED, f"placement group {known.group_id.hex()} has ended ({known.kind}){because(known.cause)}"
            )
        return known.group_id
    if command.name:
        named = store.named_group(command.namespace, command.name)
        if named is not None:
            raise Refusal(
                Code.EXISTS,
                f"the name {command.name!r} is taken in namespace {command.namespace!r} by placement group "
                f"{named.group_id.hex()}: use another name, or look that one up",
            )
    maker = None
    if command.owner_worker_id is not None:
        check_owner(store, command.owner_worker_id, command.owner_node_id)
        maker = store.actor_in(command.owner_worker_id)
        if maker is not None and maker.job_id != command.job_id:
            raise Refusal(Code.INVALID, f"actor {maker.actor_id.hex()} is not of job {command.job_id.hex()}")
    check_may_create(store, command.job_id, command.owner_worker_id, isinstance(command, c.CreateLateGroup))
    store.put(
        GroupRecord(
            command.group_id,
            command.job_id,
            command.owner_worker_id,
            command.owner_node_id,
            command.name,
            command.namespace,
            strategy,
            command.detached,
            [Bundle(resources, where=rules) for resources, rules in zip(command.bundles, where)],
            owner_actor_id=maker.actor_id if maker is not None else b"",
        )
    )
    return command.group_id


def group_placing(store: Store, command: c.GroupPlacing) -> None:
    group = _group(store, command.group_id, command.attempt)
    if group.state is GroupState.PREPARING:
        if all(
            0 <= index < len(group.bundles)
            and group.bundles[index].node_id == node_id
            and group.bundles[index].attempt == command.attempt
            for index, node_id in command.nodes.items()
        ):
            return
        raise Refusal(Code.ILLEGAL, f"placement group {group.group_id.hex()} has been placed otherwise")
    if group.leftovers:
        left = group.leftovers[0]
        raise Refusal(
            Code.ILLEGAL,
            f"placement group {group.group_id.hex()} can't be placed before node {left.node_id.hex()} has given back "
            f"what it holds of attempt {left.attempt}",
        )
    if sorted(command.nodes) != groups.unplaced(group):
        raise Refusal(Code.INVALID, "nodes are to be given for the bundles that have none, and for no others")
    for node_id in command.nodes.values():
        if not store.node_alive(node_id):
            raise Refusal(Code.NOT_FOUND, f"no live node {node_id.hex()} to place a bundle on")
        check_not_draining(store, node_id)
    nodes = [command.nodes.get(index, bundle.node_id) for index, bundle in enumerate(group.bundles)]
    wrong = groups.breaks_strategy(group.strategy, nodes)
    if wrong:
        raise Refusal(Code.INVALID, wrong)
    store.put(groups.placed(group, command.nodes))


def bundles_prepared(store: Store, command: c.BundlesPrepared) -> None:
    group, bundles = _held(store, command.group_id, command.attempt, command.node_id)
    if bundles[0].state is BundleState.PREPARING:
        store.put(groups.prepared(group, command.node_id))


def bundles_committed(store: Store, command: c.BundlesCommitted) -> None:
    group, bundles = _held(store, command.group_id, command.attempt, command.node_id)
    if bundles[0].state in groups.UNDECIDED:
        raise Refusal(
            Code.ILLEGAL, f"placement group {group.group_id.hex()} is not made yet: its bundles can't be committed"
        )
    if bundles[0].state is BundleState.COMMITTING:
        store.put(groups.committed(group, command.node_id, command.attempt))


def bundles_gone(store: Store, command: c.BundlesRefused | c.BundlesReturned) -> None:
    """The node holds nothing of the attempt: its bundles were returned or lost."""
    group_id = command.group_id
    attempt = command.attempt
    node_id = command.node_id
    group = _known(store, group_id)
    if any((left.node_id, left.attempt) == (node_id, attempt) for left in group.leftovers):
        store.put(groups.returned(group, node_id, attempt))
        return
    if not _bundles(group, attempt, node_id):
        raise Refusal(
            Code.STALE_INCARNATION,
            f"placement group {group_id.hex()} has no bundle of attempt {attempt} on node {node_id.hex()}",
        )
    cause = failures.shortened(DeathCauseRecord(node_id=node_id.hex(), what="placement group", reason=command.reason))
    store.put(
        groups.lost(
            group, lambda bundle: (bundle.node_id, bundle.attempt) == (node_id, attempt), cause, store.node_alive
        )
    )


def remove_group(store: Store, command: c.RemoveGroup) -> None:
    cause = DeathCauseRecord(what="placement group", reason=command.reason or "removed by request")
    failures.end_group(store, _known(store, command.group_id), DeathKind.REMOVED, failures.shortened(cause))


def group_infeasible(store: Store, command: c.GroupInfeasible) -> None:
    group = _group(store, command.group_id, command.attempt)
    if group.state not in groups.WAITING_GROUP:
        raise Refusal(Code.STALE_INCARNATION, "the placement group has been placed since that was found")
    missing = command.missing[: failures.CAUSE_CHARS_MAX]
    if group.missing != missing:
        store.put(replace(group, missing=missing))


# --- checks ---------------------------------------------------------------------------------------------------------


def _strategy(name: str) -> Strategy:
    try:
        return Strategy(name)
    except ValueError:
        raise Refusal(Code.INVALID, f"there is no strategy {name[:80]!r}: there are {', '.join(Strategy)}") from None


def _check_bundles(bundles: list[dict[str, float]]) -> None:
    if not 1 <= len(bundles) <= BUNDLES_MAX:
        raise Refusal(Code.INVALID, f"a placement group of {len(bundles)} bundles: 1 to {BUNDLES_MAX} are allowed")
    for index, resources in enumerate(bundles):
        for name in resources:
            if not 1 <= len(name) <= NAME_CHARS_MAX or "\0" in name or name == BUNDLE:
                raise Refusal(
                    Code.INVALID,
                    f"bundle {index} asks for {name[:80]!r}: a resource has a name of 1 to {NAME_CHARS_MAX} characters "
                    f"without NUL, other than {BUNDLE!r}",
                )
        check_resources(resources)
        if not any(resources.values()):
            raise Refusal(Code.INVALID, f"bundle {index} asks for nothing: each needs an amount of some resource")
        for name, amount in resources.items():
            if "_group_" in name:
                raise Refusal(
                    Code.INVALID, f"bundle {index} asks for {name[:80]!r}: groups inside of groups can't be made"
                )
            units = amount * UNITS
            if amount >= AMOUNT_MAX or abs(units - round(units)) > max(1e-6, units * 1e-15):
                raise Refusal(
                    Code.INVALID,
                    f"bundle {index} asks for {amount!r} {name[:80]!r}: less than 2**60 in steps of 1/{UNITS} is "
                    "possible",
                )


def _known(store: Store, group_id: bytes) -> GroupRecord:
    group = store.placement_groups.get(group_id)
    if group is None:
        raise Refusal(
            Code.NOT_FOUND, f"no placement group {group_id.hex()} is known (never created, or removed for long)"
        )
    return group


def _group(store: Store, group_id: bytes, attempt: int) -> GroupRecord:
    """The live group at this attempt."""
    group = _known(store, group_id)
    if group.attempt != attempt or group.state is GroupState.REMOVED:
        raise Refusal(
            Code.STALE_INCARNATION,
            f"placement group {group_id.hex()} is {group.state.name} at attempt {group.attempt}, not {attempt}",
        )
    return group


def _bundles(group: GroupRecord, attempt: int, node_id: bytes) -> list[Bundle]:
    return [
        bundle
        for bundle in group.bundles
        if bundle.node_id == node_id and bundle.attempt == attempt and bundle.state is not BundleState.UNPLACED
    ]


def _held(store: Store, group_id: bytes, attempt: int, node_id: bytes) -> tuple[GroupRecord, list[Bundle]]:
    """The group, and its bundles that were placed on the live node in this attempt: at least one, all in one state."""
    if not store.node_alive(node_id):
        raise Refusal(Code.FENCED, f"node {node_id.hex()} is not a live member: what it holds does not count")
    group = _known(store, group_id)
    bundles = _bundles(group, attempt, node_id)
    if not bundles:
        raise Refusal(
            Code.STALE_INCARNATION,
            f"placement group {group_id.hex()} ({group.state.name}, attempt {group.attempt}) has no bundle of attempt "
            f"{attempt} on node {node_id.hex()}: it is to be given back",
        )
    return group, bundles


GROUP_HANDLERS: dict[type, Callable[[Store, Any], Value]] = {
    c.CreateGroup: create_group,
    c.CreateGroupWhere: create_group,
    c.CreateLateGroup: create_group,
    c.GroupPlacing: group_placing,
    c.BundlesPrepared: bundles_prepared,
    c.BundlesRefused: bundles_gone,
    c.BundlesCommitted: bundles_committed,
    c.BundlesReturned: bundles_gone,
    c.RemoveGroup: remove_group,
    c.GroupInfeasible: group_infeasible,
}
