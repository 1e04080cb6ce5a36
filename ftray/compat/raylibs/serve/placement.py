"""Where Serve's replicas may run: label selectors, placement groups, and the limit of replicas on a node.

Ray enforces `max_replicas_per_node` with a resource of which every node has one unit, under any name. ftray's nodes
have only the resources that they declare, so Serve's scheduler is made to choose such a replica's node itself.

In Ray an actor that no node can host waits for one; ftray fails it unless an autoscaler may help. Three such failures
would end a deployment for good, as when nodes join late after a power cut. So such a replica waits in the scheduler.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

from ftray.api.placement_groups import checked_request
from ftray.api.strategies import rules_of_selector
from ftray.base.wire.placement import NODE_ID_LABELS
from ftray.compat.raylibs import cluster

IMPLICIT_RESOURCE_PREFIX = "node:__internal_implicit_resource_"


def labels_match(labels: Mapping[str, str], selector: Mapping[str, str]) -> bool:
    return all(rule.holds(labels) for rule in rules_of_selector(selector))


def validate_group(
    bundles: Sequence[Mapping[str, float]],
    strategy: str = "PACK",
    lifetime: str | None = None,
    _soft_target_node_id: str | None = None,
    bundle_label_selector: Sequence[Mapping[str, str]] | None = None,
) -> bool:
    """Raises what `placement_group` would raise for these arguments."""
    checked_request(bundles, strategy, lifetime, bundle_label_selector)
    return True


def adapt_scheduler(module: ModuleType) -> None:
    schedule = module.DeploymentScheduler._schedule_replica

    def schedule_when_possible(
        scheduler: Any,
        scheduling_request: Any,
        default_scheduling_strategy: str,
        target_node_id: str | None = None,
        target_labels: Any = None,
    ) -> Any:
        request = scheduling_request
        if not request.max_replicas_per_node:
            if not _could_be_hosted(scheduler, request) and cluster.get_cluster_config() is None:
                return False
            return schedule(scheduler, request, default_scheduling_strategy, target_node_id, target_labels)
        node_id = _node_below_limit(scheduler, request, target_node_id)
        if node_id is None:
            return False  # It stays pending, and is tried again in the controller's next round.
        selector = {**(request.actor_options.get("label_selector") or {}), NODE_ID_LABELS[0]: node_id}
        options = {**request.actor_options, "label_selector": selector, "fallback_strategy": None}
        pinned = dataclasses.replace(request, max_replicas_per_node=None, actor_options=options)
        scheduled = schedule(scheduler, pinned, default_scheduling_strategy, node_id, None)
        request.status = pinned.status
        return scheduled

    module.DeploymentScheduler._schedule_replica = schedule_when_possible


def _needs(request: Any) -> list[tuple[str, float]]:
    return [(name, x) for name, x in request.actor_resources.items() if not name.startswith(IMPLICIT_RESOURCE_PREFIX)]


def _selected(scheduler: Any, request: Any, node_ids: Sequence[str]) -> list[str]:
    """The nodes that match the first of the replica's selectors which any of them matches."""
    labels_of = scheduler._cluster_node_info_cache.get_node_labels
    for choice in (request.actor_options, *(request.actor_options.get("fallback_strategy") or ())):
        if matching := [x for x in node_ids if labels_match(labels_of(x), choice.get("label_selector") or {})]:
            return matching
    return []


def _could_be_hosted(scheduler: Any, request: Any) -> bool:
    if request.placement_group_bundles is not None or request.gang_placement_group is not None:
        return True  # Its group does the waiting.
    totals = scheduler._cluster_node_info_cache.get_total_resources_per_node()
    large = [x for x, total in totals.items() if all(total.get(name, 0) >= amount for name, amount in _needs(request))]
    return bool(_selected(scheduler, request, large))


def _node_below_limit(scheduler: Any, request: Any, preferred: str | None) -> str | None:
    """A node with room for the replica: the preferred one, or else one with the fewest of its deployment."""
    deployment = request.replica_id.deployment_id
    counts = Counter(scheduler._running_replicas[deployment].values())
    counts.update(each.target_node_id for each in scheduler._launching_replicas[deployment].values())
    required = getattr(request, "target_node_id", None)
    roomy: list[str] = [
        node_id
        for node_id, free in sorted(scheduler._get_available_resources_per_node().items())
        if counts[node_id] < request.max_replicas_per_node
        and required in (None, node_id)
        and all(free.get(name) >= amount for name, amount in _needs(request))
    ]
    return min(_selected(scheduler, request, roomy), key=lambda x: (x != preferred, counts[x]), default=None)
