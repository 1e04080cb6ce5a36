"""Validates the arguments of `init` before the node starts, so that a bad argument fails cheaply.

Role: checks; it reads the environment variables that hold settings.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from ftray.base.wire.text import is_text


def check_environment(runtime_env: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a validated copy of the job's environment. Raises TypeError, ValueError, RuntimeEnvSetupError."""
    from ftray.driver.packaging import check_paths
    from ftray.runtime_env import RuntimeEnv

    env = RuntimeEnv.of(runtime_env)
    check_paths(env)
    return env


def check_new_node(new_node: Mapping[str, Any]) -> None:
    """Raises TypeError or ValueError for invalid resources or labels."""
    from ftray.raylet.scheduling.resources import parse_resources

    parse_resources(new_node["num_cpus"], new_node["num_gpus"], new_node["memory"], new_node["resources"])
    store = new_node["object_store_memory"]
    if store is not None:
        if isinstance(store, bool) or not isinstance(store, int | float):
            raise TypeError(f"object_store_memory must be a number of bytes, not {store!r}")
        if not 1 << 20 <= store < 1 << 60:
            raise ValueError(f"object_store_memory must be at least 1 MiB, not {store} bytes")
    labels = new_node["labels"]
    if labels is None:
        return
    if not isinstance(labels, Mapping) or not all(isinstance(k, str) and isinstance(v, str) for k, v in labels.items()):
        raise TypeError(f"labels must be a dict that maps strings to strings, like {{'zone': 'b'}}, not {labels!r}")
    if not all(is_text(text) for label in labels.items() for text in label):
        raise ValueError(f"labels must be valid UTF-8 text, not {labels!r}")
    from ftray.base.wire.domains import check_labels  # Few programs give labels.

    check_labels(labels)


def node_spec(new_node: Mapping[str, Any], system_config: Mapping[str, Any] | None) -> dict[str, Any]:
    """Returns the specification of a new node. Raises ValueError for an invalid setting."""
    from ftray.base.config import config_from

    config_from(os.environ, system_config)  # raises here rather than in the node
    store = new_node["object_store_memory"]
    return {
        "head": True,
        "lifeline": True,
        "num_cpus": new_node["num_cpus"],
        "num_gpus": new_node["num_gpus"],
        "memory": new_node["memory"],
        "resources": dict(new_node["resources"] or {}),
        "labels": dict(new_node["labels"] or {}),
        "object_store_bytes": None if store is None else int(store),
        "config": dict(system_config or {}),
        "fsync": False,
    }
