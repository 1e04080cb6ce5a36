"""The option `fallback_strategy`: label selectors to use if no node matches `label_selector`.

Role: shell. The choice is made by the live nodes, when an actor is created or a function is first called with these
options. Schedulers and the GCS see one selector.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftray.api.calls.options import resource_needs
from ftray.api.calls.placing import fallback_selectors
from ftray.api.strategies import rules_of_selector
from ftray.base.wire.placement import Where, is_driver_node, labels_of
from ftray.owner.shell.core import Core
from ftray.owner.shell.gcs_queries import node_rows


def with_fallback(core: Core, options: Mapping[str, Any], default_cpus: float) -> Mapping[str, Any]:
    """The options with the first selector that a live node could serve. If there is none, they are unchanged."""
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
