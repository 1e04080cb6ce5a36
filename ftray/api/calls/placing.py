"""Translates task and actor options into constraints: resources, nodes, a placement group, a runtime environment.

Role: checks and translation. It runs once per option set, on a function's first call in a session.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.api.calls.options import check_text, resource_needs
from ftray.api.strategies import (
    NodeAffinitySchedulingStrategy,
    NodeLabelSchedulingStrategy,
    PlacementGroupSchedulingStrategy,
    rules_of,
    rules_of_selector,
)
from ftray.base.ids import BUNDLE, GROUP_ID_BYTES, group_resource
from ftray.base.wire.placement import SPILLS, Where, is_driver_node, labels_of
from ftray.exceptions import UsageTypeError, UsageValueError
from ftray.features.current_core import core_or_none
from ftray.owner.shell.gcs_queries import node_rows
from ftray.owner.shell.runtime.state import current

if TYPE_CHECKING:
    from ftray.features.core import Core

PLACE = 0.001
"""The share of a bundle that every task or actor in it requests, so that it is placed there even without resources."""
ACCELERATOR = "accelerator_type:"
"""Prefix of the resource that nodes with accelerators offer; the model name follows."""
CAPTURES = b"\1"
STRATEGIES = (NodeAffinitySchedulingStrategy, NodeLabelSchedulingStrategy, PlacementGroupSchedulingStrategy)


class Placing(NamedTuple):
    """The constraints on where a task or actor runs."""

    needs: dict[str, float]
    where: Where | None = None
    spread: bool = False
    group: bytes = b""
    """The placement group id, followed by `CAPTURES` if the group captures child tasks."""


def strategy_of(options: Mapping[str, Any], what: str) -> Any:
    """Returns the strategy from any of Ray's option forms. Raises TypeError or ValueError."""
    strategy = options.get("scheduling_strategy")
    if strategy is not None and not isinstance(strategy, STRATEGIES) and strategy not in ("DEFAULT", "SPREAD"):
        names = ", ".join(('"DEFAULT"', '"SPREAD"', *(f"a {each.__name__}" for each in STRATEGIES)))
        raise UsageValueError(f"scheduling_strategy of {what} must be one of {names}, not {strategy!r}")
    if _is_unset(strategy):
        strategy = None
    group = options.get("placement_group")
    index = options.get("placement_group_bundle_index")
    if group in (None, "default"):
        has_group = isinstance(strategy, PlacementGroupSchedulingStrategy)
        if index not in (None, -1) and not has_group and not _will_be_captured(options):
            raise UsageValueError(f"placement_group_bundle_index of {what} needs a placement_group")
        if isinstance(strategy, PlacementGroupSchedulingStrategy) and strategy.placement_group is None:
            return "DEFAULT"
        return strategy
    if strategy is not None:
        raise UsageValueError(f"{what} has both a placement_group and a scheduling_strategy: give only the strategy")
    return PlacementGroupSchedulingStrategy(
        group, -1 if index is None else index, options.get("placement_group_capture_child_tasks")
    )


def placing_of(options: Mapping[str, Any], needs: Mapping[str, float], what: str) -> Placing:
    """Returns the placement for these options. Raises TypeError or ValueError if they conflict."""
    strategy = strategy_of(options, what)
    wanted = dict(needs)
    accelerator = options.get("accelerator_type")
    if accelerator is not None:
        if not isinstance(accelerator, str) or not accelerator:
            raise UsageTypeError(f"accelerator_type of {what} must be the name of a model, not {accelerator!r}")
        check_text(f"accelerator_type of {what}", accelerator)
        wanted[ACCELERATOR + accelerator] = PLACE
    fallback_selectors(options, what)
    selector = options.get("label_selector")
    hard = rules_of_selector(selector) if selector else ()
    if isinstance(strategy, PlacementGroupSchedulingStrategy):
        if hard:
            raise UsageValueError(
                f"label_selector of {what} cannot be used in a placement group, which has its nodes already"
            )
        return _in_group(strategy, wanted, what)
    if isinstance(strategy, NodeAffinitySchedulingStrategy):
        preferred = (SPILLS,) if getattr(strategy, "spills", False) else ()  # Earlier releases' pickles lack it.
        return Placing(wanted, Where(bytes.fromhex(strategy.node_id), strategy.soft, hard, preferred))
    if isinstance(strategy, NodeLabelSchedulingStrategy):
        return Placing(wanted, Where(hard=(*hard, *rules_of(strategy.hard)), preferred=rules_of(strategy.soft)))
    return Placing(wanted, Where(hard=hard) if hard else None, strategy == "SPREAD")


def fallback_selectors(options: Mapping[str, Any], what: str) -> list[Mapping[str, str]]:
    """The label selectors of the option `fallback_strategy`. Raises TypeError or ValueError."""
    given = options.get("fallback_strategy")
    if given is None:
        return []
    if not isinstance(given, list | tuple) or not all(
        isinstance(x, Mapping) and [*x] == ["label_selector"] for x in given
    ):
        raise UsageTypeError(
            f"fallback_strategy of {what} must be a list like [{{'label_selector': {{'zone': 'b'}}}}], "
            f"not {given!r:.80}"
        )
    for each in given:
        rules_of_selector(each["label_selector"], f"a label_selector in fallback_strategy of {what}")
    return [each["label_selector"] for each in given]


def _in_group(strategy: PlacementGroupSchedulingStrategy, needs: Mapping[str, float], what: str) -> Placing:
    group = strategy.placement_group
    index = strategy.placement_group_bundle_index
    assert group is not None
    if group.is_empty:
        raise UsageValueError(f"the placement group of {what} is empty: create one with placement_group(bundles)")
    asked = {name: amount for name, amount in needs.items() if not name.startswith(ACCELERATOR)}
    bundles = group.bundle_specs if index < 0 else [group.bundle_specs[index]]
    if not any(all(bundle.get(name, 0.0) >= amount for name, amount in asked.items()) for bundle in bundles):
        if index < 0:
            where = "no bundle of its placement group has"
        else:
            where = f"bundle {index} of its placement group does not have"
        need = ", ".join(f"{amount:g} {name}" for name, amount in sorted(asked.items()))
        raise UsageValueError(f"{what} needs {need}, which {where}: the bundles are {group.bundle_specs}")
    number = None if index < 0 else index
    wanted = {name: amount for name, amount in needs.items() if name not in asked}
    for name, amount in (*asked.items(), (BUNDLE, PLACE)):
        wanted[group_resource(name, group.binary(), number)] = amount
        wanted[group_resource(name, group.binary())] = amount  # also unavailable to requests for any bundle
    captures = CAPTURES if strategy.placement_group_capture_child_tasks else b""
    return Placing(wanted, group=group.binary() + captures)


def _will_be_captured(options: Mapping[str, Any]) -> bool:
    runtime = current.runtime
    return runtime is not None and len(runtime.place()) > GROUP_ID_BYTES and not is_placed(options)


def is_placed(options: Mapping[str, Any]) -> bool:
    """Whether the options set a placement, even the default one. If so, no placement group captures the call."""
    return (
        not _is_unset(options.get("scheduling_strategy"))
        or options.get("placement_group", "default") != "default"
        or bool(options.get("label_selector"))
    )


def _is_unset(strategy: Any) -> bool:
    in_group = isinstance(strategy, PlacementGroupSchedulingStrategy)
    return strategy is None or (in_group and strategy.placement_group == "default")


def with_fallback(core: Core, options: Mapping[str, Any], default_cpus: float) -> Mapping[str, Any]:
    """Applies `fallback_strategy`: returns the options with the first label selector that a live node could serve, or
    unchanged. The choice is made once for an actor or a set of options, so schedulers and the GCS see one selector."""
    if not options.get("fallback_strategy"):
        return options
    needs = resource_needs(options, default_cpus).items()
    able = [
        labels_of(bytes.fromhex(node["NodeID"]), node["Labels"])
        for node in node_rows(core)
        if node["Alive"] and not is_driver_node(node["Labels"])
        if all(node["Resources"].get(name, 0.0) >= amount for name, amount in needs)
    ]
    for selector in (options.get("label_selector") or {}, *fallback_selectors(options, "a call")):
        where = Where(hard=rules_of_selector(selector))
        if any(where.allows(b"", labels) for labels in able):
            return {**options, "label_selector": selector}
    return options


def environment_for(core: Core, options: Mapping[str, Any]) -> str:
    """The encoded runtime environment of a task or actor. Call it without the lock. Raises as `environment_of` does."""
    if not options.get("runtime_env"):
        return core.runtime.environment
    from ftray.driver.packaging import environment_of  # Most programs start sooner without it.

    return environment_of(core, options["runtime_env"])


def portable_options(options: dict[str, Any]) -> dict[str, Any]:
    """The options for the pickle of a remote function or class, in which local paths would mean nothing."""
    if not options.get("runtime_env"):
        return options
    from ftray.driver.packaging import portable

    return portable(options, core_or_none())
