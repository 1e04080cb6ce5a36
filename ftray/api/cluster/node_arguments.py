"""The arguments of a test cluster node, under ftray's names or those of Ray's test clusters.

Role: checks. Both kinds become fields of the node specification (`session/spec.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from ftray.base.config import Config
from ftray.driver.init_arguments import check_new_node
from ftray.driver.init_types import folder_of, warn_ignored
from ftray.exceptions import did_you_mean
from ftray.raylet.session.spec import NodeSpec

log = logging.getLogger("ftray")

INIT_ARGUMENTS = ("num_cpus", "num_gpus", "memory", "resources", "labels", "object_store_memory")
"""The arguments of a node that have the same meaning as in `init`."""
_RAY_ONLY_ARGUMENTS = (
    "dashboard", "include_", "metrics_", "min_worker_port", "max_worker_port", "node_ip_address", "node_manager_port",
    "node_name", "object_manager_port", "plasma_", "ray_client_server_port", "raylet_", "redis_",
    "runtime_env_", "temp_dir", "worker_port_list", "gcs_server_port", "huge_pages", "no_monitor", "num_redis_shards",
    "enable_object_reconstruction", "driver_object_store_memory", "tracing_startup_hook", "ray_debugger_external",
    "redirect_output", "log_to_stderr", "resource_isolation_config", "proxy_server_url", "skip_env_hook",
)  # fmt: skip
"""Prefixes of ignored arguments: ports, directories and processes that ftray nodes lack or choose themselves."""


def node_fields(given: Mapping[str, Any], config: Mapping[str, Any]) -> dict[str, Any]:
    """Converts `given` to fields of a node specification. `config` holds the cluster's node settings.

    Raises TypeError for an unknown name, TypeError or ValueError for invalid resources or labels.
    """
    # Ray's `init` has the same options with an underscore, and tests pass either.
    given = {name if name == "_system_config" else name.removeprefix("_"): value for name, value in given.items()}
    check_new_node({name: given.get(name) for name in INIT_ARGUMENTS})
    known = NodeSpec.__struct_fields__
    fields: dict[str, Any] = {}
    for name, value in given.items():
        if name == "object_store_memory":
            if value is not None:
                fields["object_store_bytes"] = int(value)
        elif name == "object_spilling_directory":
            fields["spill_directory"] = None if value is None else folder_of(name, value)
        elif name == "_system_config":
            fields["config"] = {**config, **_settings(value)}
        elif value is None and name in ("include_dashboard", "dashboard_host"):  # Ray's defaults
            continue
        elif name in known:
            fields[name] = dict(value) if isinstance(value, Mapping) else value
        elif name.startswith(_RAY_ONLY_ARGUMENTS):
            if value and not name.startswith(("redis_", "enable_object")):
                warn_ignored(f"add_node({name}=...)", "the nodes of a test cluster choose their ports and folders")
        else:
            hint = did_you_mean(name, [*INIT_ARGUMENTS, *known], f": it has {', '.join(INIT_ARGUMENTS)}")
            raise TypeError(f"a node of a test cluster has no argument {name!r}{hint}")
    return fields


def _settings(given: Any) -> dict[str, Any]:
    """Keeps only ftray's settings. Tests written for Ray set periods of Ray's processes, which do not apply here."""
    if given is None:
        return {}
    if not isinstance(given, Mapping):
        raise TypeError(f"_system_config must be a dict of settings, not {given!r}")
    ours = Config.__struct_fields__
    others = sorted(str(name) for name in given if name not in ours)
    if others:
        log.warning("ignoring unknown settings in _system_config: %s", ", ".join(others))
    return {name: value for name, value in given.items() if name in ours}
