"""Placement groups: resources on several nodes, reserved atomically. Names and arguments match Ray's.

Role: the API; the GCS and the nodes do the rest. `ready` and `wait` use the group's record, which this process watches
(`owner/shell/submission/placement_groups.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ftray.api.entry import get_core, running_core
from ftray.api.strategies import Bundles, PlacementGroupSchedulingStrategy, rules_of_selector
from ftray.base import system
from ftray.base.ids import GROUP_ID_BYTES, PlacementGroupID, actor_group_id, group_ready_id, task_group_id
from ftray.base.serialization.codec import serialize
from ftray.base.wire.placement import LabelRule
from ftray.driver.init_types import warn_ignored
from ftray.driver.restarts import free_group_name
from ftray.exceptions import (
    FtrayError,
    GetTimeoutError,
    SystemFailure,
    TaskPlacementGroupRemoved,
    UsageTypeError,
    UsageValueError,
    also,
)
from ftray.gcs.state.commands import CreateLateGroup, RemoveGroup
from ftray.gcs.state.groups import reason_of
from ftray.gcs.state.tables import GroupRecord, GroupState
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.raylet.scheduling.resources import MEMORY, ResourceSet, whole_bytes

if TYPE_CHECKING:
    from ftray.features.core import Core

STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")


class PlacementGroup(Bundles):
    """A handle to a placement group, which can be passed to others. The group lives until its program ends or it is
    removed, regardless of handles."""

    def __init__(
        self,
        id: bytes | PlacementGroupID,
        bundle_cache: Sequence[Mapping[str, float]] | None = None,
        *,
        bundles: Sequence[Mapping[str, float]] | None = None,
    ) -> None:
        """`bundle_cache` is Ray's name for `bundles`."""
        self._id = PlacementGroupID(id).binary()
        known = bundles if bundle_cache is None else bundle_cache
        self._bundles = None if known is None else [dict(each) for each in known]

    @staticmethod
    def empty() -> PlacementGroup:
        """Returns a handle to no group."""
        return PlacementGroup(b"", ())

    @property
    def id(self) -> PlacementGroupID:
        """The group's id, with `hex()` and `binary()`."""
        return PlacementGroupID(self._id)

    def binary(self) -> bytes:
        """The group's id as bytes."""
        return self._id

    @property
    def is_empty(self) -> bool:
        """Whether this is the handle to no group."""
        return not self._id

    @property
    def bundle_specs(self) -> list[dict[str, float]]:
        """The resources of each bundle. Raises FtrayError if the group is no longer known."""
        if self._bundles is None:
            core = running_core()
            record = ask_gcs(core, "the placement group", core.gcs.group, self._id)
            if record is None:
                raise FtrayError(f"placement group {self._id.hex()} is not known to this cluster")
            self._bundles = [dict(bundle.resources) for bundle in record.bundles]
        return self._bundles

    @property
    def bundle_count(self) -> int:
        """The number of bundles."""
        return len(self.bundle_specs)

    def ready(self) -> ObjectRef[PlacementGroup]:
        """Returns a reference that resolves to this handle once all bundles are reserved. If the group is removed
        first, `get` raises TaskPlacementGroupRemoved."""
        core = get_core()
        return core.on_cluster(PlacementGroup._watch_readiness, self, core)

    def _watch_readiness(self, core: Core) -> ObjectRef[PlacementGroup]:
        context = core.runtime.context()
        object_id = group_ready_id(context.prefix, context.counter())
        value = serialize(self, "placement group").to_bytes()

        def on_result(there: bool) -> None:
            entry = core.runtime.entries.get(object_id)
            if entry is None or entry.state is not PENDING:
                return
            if there:
                core.runtime.states.resolve(object_id, entry, value)
            else:
                error = TaskPlacementGroupRemoved(f"placement group {self._id.hex()} was removed before it was ready")
                core.runtime.states.fail(object_id, entry, error)

        with core.runtime.lock:
            core.runtime.process_releases()
            core.runtime.table.add_owned(object_id)
            core.groups.when_settled(self._id, object_id, on_result)
            core.runtime.tick_soon()
            core.runtime.flush()
        return ObjectRef(object_id, core.objects)

    def wait(self, timeout_seconds: float = 30) -> bool:
        """Waits at most `timeout_seconds` for the group, and returns whether it became ready."""
        ref = self.ready()
        try:
            ref._objects.get((ref,), timeout_seconds)
        except GetTimeoutError, TaskPlacementGroupRemoved:
            return False
        return True

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PlacementGroup) and other._id == self._id

    def __hash__(self) -> int:
        return hash(self._id)

    def __reduce__(self) -> tuple[Any, ...]:
        return PlacementGroup, (self._id, self._bundles)

    def __repr__(self) -> str:
        return f"PlacementGroup({self._id.hex() or 'none'})"


def placement_group(
    bundles: Sequence[Mapping[str, float]],
    strategy: str | None = None,
    name: str = "",
    lifetime: str | None = None,
    _soft_target_node_id: str | None = None,
    bundle_label_selector: Sequence[Mapping[str, str]] | None = None,
    topology_strategy: None = None,
) -> PlacementGroup:
    """Reserves resource bundles atomically. Returns immediately; see `PlacementGroup.ready`.

    `strategy`: "PACK" on few nodes, "SPREAD" over many, "STRICT_PACK" on one, "STRICT_SPREAD" one bundle per node.
    `bundle_label_selector` has a `label_selector` for each bundle. With `lifetime="detached"` the group outlives its
    program. Raises TypeError or ValueError for invalid arguments or a name that is taken.

    `get_placement_group` finds a group by its `name`. Ray's `topology_strategy` is refused.
    """
    specs, chosen, where = checked_request(bundles, strategy, lifetime, bundle_label_selector)
    if _soft_target_node_id:
        warn_ignored("_soft_target_node_id", "name a node with bundle_label_selector=[{'ftray.io/node-id': ...}]")
    if topology_strategy:
        raise ValueError("ftray has no topology_strategy: name a rack or zone with bundle_label_selector")
    if not isinstance(name, str):
        raise UsageTypeError(f"name must be a string, not {name!r}")
    core = get_core()
    detached = lifetime == "detached"
    group_id = system.urandom(GROUP_ID_BYTES)
    worker = core.worker_state
    if not detached and worker is not None and worker.actor_id:
        group_id = actor_group_id(group_id, worker.actor_id, worker.incarnation)
    elif not (detached or name) and core.execution is not None and core.execution.state.running is not None:
        from ftray.features.task_groups import note_creation  # No driver needs it.

        group_id = task_group_id(group_id)
        note_creation(core, core.execution.state, group_id)
    command = CreateLateGroup(
        group_id,
        core.runtime.job_id,
        None if detached else core.runtime.worker_id,
        core.runtime.node_id,
        specs,
        chosen,
        name,
        core.runtime.namespace,
        detached,
        where=where or [()] * len(specs),
    )
    if name:
        free_group_name(core, core.runtime.namespace, name)
    result = ask_gcs(core, "the placement group", core.gcs.command, command)
    if not result.ok:
        raise also(ValueError, SystemFailure)(f"cannot create the placement group: {result.message or result.code}")
    return PlacementGroup(group_id, specs)


def remove_placement_group(placement_group: PlacementGroup) -> None:
    """Releases the group's resources. Its tasks fail with TaskPlacementGroupRemoved, its actors with
    ActorPlacementGroupRemoved."""
    if not isinstance(placement_group, PlacementGroup):
        raise also(TypeError, AssertionError, AttributeError)(
            f"remove_placement_group takes a PlacementGroup, not {placement_group!r}"
        )
    if not placement_group.is_empty:
        core = running_core()
        command = RemoveGroup(placement_group.binary(), "removed by request")
        ask_gcs(core, "the removal of the group", core.gcs.command, command)
        if core.task_groups is not None:
            core.task_groups.created.pop(placement_group.binary(), None)


def get_placement_group(placement_group_name: str) -> PlacementGroup:
    """Returns the group with that name in this namespace. Raises ValueError if there is none."""
    if not placement_group_name or not isinstance(placement_group_name, str):
        raise UsageValueError("the name of a placement group must be a non-empty string")
    core = running_core()
    record = ask_gcs(core, "get_placement_group", core.gcs.named_group, core.runtime.namespace, placement_group_name)
    if record is None:
        raise ValueError(
            f"no placement group has the name {placement_group_name!r} in namespace {core.runtime.namespace!r}"
        )
    return PlacementGroup(record.group_id, [bundle.resources for bundle in record.bundles])


def get_current_placement_group() -> PlacementGroup | None:
    """Returns the group that the calling task or actor runs in; None outside a group and in a driver."""
    core = running_core()
    place = core.runtime.place()
    return PlacementGroup(place[:GROUP_ID_BYTES]) if place else None


def placement_group_table(placement_group: PlacementGroup | None = None) -> dict[str, Any]:
    """Returns the state of `placement_group`, or without one that of all groups by id."""
    core = running_core()
    if placement_group is not None:
        record = ask_gcs(core, "the placement group", core.gcs.group, placement_group.binary())
        return {} if record is None else _row(record)
    records = ask_gcs(core, "placement_group_table", core.gcs.groups)
    return {record.group_id.hex(): _row(record) for record in records or ()}


def _row(record: GroupRecord) -> dict[str, Any]:
    state = record.state.name if record.state in _SHOWN else "PENDING"
    return {
        "placement_group_id": record.group_id.hex(),
        "name": record.name,
        "bundles": {index: dict(bundle.resources) for index, bundle in enumerate(record.bundles)},
        "bundles_to_node_id": {index: bundle.node_id.hex() for index, bundle in enumerate(record.bundles)},
        "strategy": record.strategy.name,
        "state": state,
        "reason": reason_of(record),
        "stats": {
            "scheduling_attempt": record.attempt + 1,
            "scheduling_state": _SCHEDULING_STATES.get(state, "QUEUED"),
        },
    }


_SCHEDULING_STATES = {"CREATED": "FINISHED", "REMOVED": "REMOVED"}
_SHOWN = (GroupState.CREATED, GroupState.RESCHEDULING, GroupState.REMOVED)


def checked_request(
    bundles: Any, strategy: str | None, lifetime: str | None, selectors: Any
) -> tuple[list[dict[str, float]], str, list[tuple[LabelRule, ...]]]:
    """A group's bundles, its strategy, and each bundle's conditions. Raises TypeError or ValueError."""
    specs = _checked(bundles)
    chosen = "PACK" if strategy is None else strategy
    if chosen not in STRATEGIES:
        raise UsageValueError(f"strategy must be one of {', '.join(STRATEGIES)}, not {strategy!r}")
    if lifetime not in (None, "detached"):
        raise UsageValueError(f"lifetime must be 'detached' or None, not {lifetime!r}")
    return specs, chosen, _conditions(selectors, len(specs))


def _checked(bundles: Any) -> list[dict[str, float]]:
    if isinstance(bundles, str | Mapping) or not isinstance(bundles, Sequence):
        raise UsageValueError(f"bundles must be a list of dicts of resources, not {bundles!r}")
    if not bundles:
        raise UsageValueError("a placement group needs at least one bundle")
    specs = []
    for index, bundle in enumerate(bundles):
        if not isinstance(bundle, Mapping):
            raise UsageValueError(f"bundle {index} must be a dict of resources, not {bundle!r}")
        try:
            amounts = ResourceSet.of(bundle).amounts()
        except (TypeError, ValueError) as error:
            raise UsageValueError(f"bundle {index}: {error}") from None
        if not amounts:
            raise UsageValueError(f"bundle {index} requests no resources: {dict(bundle)!r}")
        if MEMORY in amounts:
            amounts[MEMORY] = whole_bytes(amounts[MEMORY])
        specs.append(amounts)
    return specs


def _conditions(selectors: Any, bundles: int) -> list[tuple[LabelRule, ...]]:
    if selectors is None:
        return []
    if isinstance(selectors, str | Mapping) or not isinstance(selectors, Sequence):
        raise UsageTypeError(f"bundle_label_selector must be a list of dicts, not {selectors!r}")
    if selectors and len(selectors) != bundles:
        raise UsageValueError(
            f"bundle_label_selector has {len(selectors)} entries for {bundles} bundles: each needs one"
        )
    return [rules_of_selector(each, f"bundle_label_selector[{index}]") for index, each in enumerate(selectors)]


def captured(place: bytes, options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the further options of a call that a placement group captures."""
    group = PlacementGroup(place[:GROUP_ID_BYTES])
    index = options.get("placement_group_bundle_index")
    return {"scheduling_strategy": PlacementGroupSchedulingStrategy(group, -1 if index is None else index, True)}
