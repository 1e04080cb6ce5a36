"""Utilities built on the public API, under Ray's names and module paths.

Names are loaded on first use, as in `ftray` itself, so importing this package is cheap.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

_WHERE = {
    "ActorPool": "ftray.util.actor_pool",
    "DurableDict": "ftray.util.durable_dict",
    "as_completed": "ftray.util.completion",
    "map_unordered": "ftray.util.completion",
    "prefetch": "ftray.util.prefetching",
    "list_named_actors": "ftray.api.actor",
    "get_node_ip_address": "ftray.api.context",
    "placement_group": "ftray.api.placement_groups",
    "remove_placement_group": "ftray.api.placement_groups",
    "get_placement_group": "ftray.api.placement_groups",
    "get_current_placement_group": "ftray.api.placement_groups",
    "placement_group_table": "ftray.api.placement_groups",
    "log_once": "ftray.util.debug",
    "disable_log_once_globally": "ftray.util.debug",
    "enable_periodic_logging": "ftray.util.debug",
    "FtrayExecutor": "ftray.util.executor",
    "inspect_serializability": "ftray.util.serialization",
    "register_serializer": "ftray.util.serialization",
    "deregister_serializer": "ftray.util.serialization",
}
_MODULES = (
    "accelerators", "actor_pool", "completion", "dask", "debug", "executor", "joblib", "metrics", "multiprocessing",
    "prefetching", "queue", "scheduling_strategies", "serialization", "state",
)  # fmt: skip

__all__ = [*_WHERE]


def __getattr__(name: str) -> Any:
    where = _WHERE.get(name)
    if where is not None:
        value = getattr(importlib.import_module(where), name)
        globals()[name] = value
        return value
    if name in _MODULES:
        return importlib.import_module(f"ftray.util.{name}")
    from ftray.api.absent import attribute

    return attribute("ftray.util", name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_WHERE, *_MODULES])


if TYPE_CHECKING:
    from ftray.api.actor import list_named_actors as list_named_actors
    from ftray.api.context import get_node_ip_address as get_node_ip_address
    from ftray.api.placement_groups import get_current_placement_group as get_current_placement_group
    from ftray.api.placement_groups import get_placement_group as get_placement_group
    from ftray.api.placement_groups import placement_group as placement_group
    from ftray.api.placement_groups import placement_group_table as placement_group_table
    from ftray.api.placement_groups import remove_placement_group as remove_placement_group
    from ftray.util.actor_pool import ActorPool as ActorPool
    from ftray.util.completion import as_completed as as_completed
    from ftray.util.completion import map_unordered as map_unordered
    from ftray.util.debug import disable_log_once_globally as disable_log_once_globally
    from ftray.util.debug import enable_periodic_logging as enable_periodic_logging
    from ftray.util.debug import log_once as log_once
    from ftray.util.durable_dict import DurableDict as DurableDict
    from ftray.util.executor import FtrayExecutor as FtrayExecutor
    from ftray.util.prefetching import prefetch as prefetch
    from ftray.util.serialization import deregister_serializer as deregister_serializer
    from ftray.util.serialization import inspect_serializability as inspect_serializability
    from ftray.util.serialization import register_serializer as register_serializer
