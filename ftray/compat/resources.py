"""Nodes and resources as Ray reports them.

These have `object_store_memory` and the `node:...` resources, no exhausted resources, and none on dead nodes.

Rule: a store's size is left out if its node does not report it. It never changes, so each node is asked once. The
store of a driver's private node is left out too: no task writes there, and Ray Data would count on it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from ftray.api import context
from ftray.api.entry import running_core
from ftray.base import system
from ftray.base.ids import HEAD_RESOURCE
from ftray.base.wire.node_queries import GetResources, GetStoreSizes
from ftray.base.wire.placement import is_driver_node
from ftray.exceptions import FtrayError

STORE = "object_store_memory"
ASK_AGAIN_S = 30.0
"""The pause before a node that did not answer is asked again."""

_capacities: dict[str, float] = {}
_asked_s: dict[str, float] = {}
_is_private: dict[str, bool] = {}


def nodes() -> list[dict[str, Any]]:
    """The nodes of the cluster, dead ones included, with ids, addresses, resources and labels.

    A caller on a head gets that head first: Serve takes the first head for the one on which its controller must run.
    """
    own = context.get_runtime_context().get_node_id()
    rows = sorted(context.nodes(), key=lambda row: not (row["NodeID"] == own and HEAD_RESOURCE in row["Resources"]))
    _is_private.update((row["NodeID"], is_driver_node(row["Labels"])) for row in rows)
    _learn_capacities([row["NodeID"] for row in rows if row["Alive"] and not _is_private[row["NodeID"]]])
    for row in rows:
        row["alive"] = row["Alive"]
        if not row["Alive"]:
            row["Resources"] = {}
        elif row["NodeID"] in _capacities and not _is_private[row["NodeID"]]:
            row["Resources"][STORE] = _capacities[row["NodeID"]]
        row["Resources"] = {name: amount for name, amount in row["Resources"].items() if amount}
    return rows


def cluster_resources() -> dict[str, float]:
    """The total resources of all live nodes."""
    total: Counter[str] = Counter()
    for row in nodes():
        total.update(row["Resources"])
    return dict(total)


def available_resources() -> dict[str, float]:
    """The cluster's currently free resources, without those that are exhausted."""
    free = context.free_resources(addresses=True)  # This also makes all nodes report their stores.
    stores = _stores(())
    if not stores.keys() <= _is_private.keys():
        nodes()
    free[STORE] = float(sum(free_bytes for x, (_, free_bytes) in stores.items() if not _is_private.get(x)))
    return {name: amount for name, amount in free.items() if amount}


def available_resources_per_node() -> dict[str, dict[str, float]]:
    """The parts of `available_resources` by the id of each live node. What a placement group reserves is not free."""
    core = running_core()
    context._flush_releases(core)
    answer = context.ask_node(GetResources(asker=core.runtime.worker_id.hex(), per_node=True))
    if "per_node" not in answer:  # local mode
        return {core.runtime.node_id.hex(): available_resources()}
    free = answer["per_node"]
    for node_id, (_, free_bytes) in _stores(()).items():
        free.setdefault(node_id, {})[STORE] = float(free_bytes)
    return {
        row["NodeID"]: {
            name: amount
            for name, amount in free.get(row["NodeID"], {}).items()
            if amount > 0 and name in row["Resources"]
        }
        for row in nodes()
        if row["Alive"]
    }


def _learn_capacities(node_ids: list[str]) -> None:
    now_s = system.monotonic()
    due = [x for x in node_ids if x not in _capacities and (x not in _asked_s or now_s > _asked_s[x] + ASK_AGAIN_S)]
    if due:
        _capacities.update((node_id, float(capacity)) for node_id, (capacity, _) in _stores(due).items())
        _asked_s.update((node_id, system.monotonic()) for node_id in due if node_id not in _capacities)


def _stores(ask: Sequence[str]) -> dict[str, list[int]]:
    """The capacity and free bytes of each store, as last reported once the nodes in `ask` have been asked."""
    try:
        stores = context.ask_node(GetStoreSizes(list(ask)))["stores"]
    except FtrayError:  # local mode
        return {}
    return stores
