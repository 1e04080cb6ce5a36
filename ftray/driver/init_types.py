"""Checks the names and types of the arguments of `init` before anything starts.

Role: checks. It imports almost nothing, because node startup waits for it. `init_arguments.py` checks the values.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping

from ftray.base.wire.text import is_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

WITHOUT_EFFECT = frozenset(
    (
        "configure_logging", "logging_format", "_redis_username", "_redis_password",
        "_redis_max_memory", "_enable_object_reconstruction", "_skip_env_hook",
    )
)  # fmt: skip
"""Options of Ray's `init` that configure what ftray does not have, or always does. They are accepted silently."""
IGNORED = {
    "_plasma_directory": "the object store is in memory, and spills to `object_spilling_directory`",
    "_driver_object_store_memory": "drivers share their node's store, whose size is `object_store_memory`",
    "_node_ip_address": "the address of a node is set by `ftray start --host`, or by FTRAY_NODE_HOST",
    "_node_name": "nodes are told apart by their `labels`",
    "_metrics_export_port": "the dashboard serves the metrics, with `include_dashboard=True`",
    "_tracing_startup_hook": "`trace=True` records a trace",
    "proxy_server_url": "the dashboard needs no proxy to reach the nodes",
    **dict.fromkeys(
        ("enable_resource_isolation", "cgroup_path", "system_reserved_cpu", "system_reserved_memory"),
        "ftray creates no control groups; run it in a container or a systemd unit",
    ),
}
"""Options of Ray's `init` that are ignored with a warning -> what to do instead."""
RENAMED = frozenset(("_memory", "_temp_dir", "object_spilling_directory", "_object_spilling_directory"))
"""Options of Ray's `init` that `node_options` translates."""
RAY_SETTINGS = (
    "object_spilling_", "automatic_object_spilling", "max_io_workers", "min_spilling_size", "local_fs_capacity",
    "health_check_", "num_heartbeats", "raylet_", "gcs_rpc_", "gcs_server_", "task_retry_delay", "object_timeout",
    "object_manager_", "object_store_full", "max_direct_call", "lineage_pinning", "memory_monitor_refresh",
    "memory_usage_threshold", "scheduler_", "enable_", "worker_register_timeout", "metrics_report_interval",
    "idle_worker_killing", "kill_idle_workers", "task_events_", "fetch_",
)  # fmt: skip
"""Prefixes of the entries of `_system_config` that tune Ray's own processes."""


def warn_ignored(what: str, advice: str) -> None:
    import logging

    logging.getLogger("ftray").warning("%s has no effect: %s", what, advice)


def node_options(others: Mapping[str, Any]) -> dict[str, Any]:
    """The `session_root` and `spill_directory` of a new node, from Ray's options. Warns of those that are ignored.

    Raises TypeError or ValueError for an invalid folder."""
    for name, advice in IGNORED.items():
        if others.get(name):
            warn_ignored(f"ftray.init({name}=...)", advice)
    spill = "object_spilling_directory" if "object_spilling_directory" in others else "_object_spilling_directory"
    names = {"session_root": "_temp_dir", "spill_directory": spill}
    return {field: folder_of(name, others[name]) for field, name in names.items() if others.get(name) is not None}


def folder_of(name: str, given: object) -> str:
    """The absolute path of a folder that an option names. Raises TypeError or ValueError."""
    path = os.fspath(given) if isinstance(given, os.PathLike) else given
    if not isinstance(path, str):
        raise TypeError(f"{name} must be the path of a folder, not {given!r:.80}")
    if not path or "\0" in path:
        raise ValueError(f"{name} must be the path of a folder, not {given!r:.80}")
    return os.path.abspath(path)


def own_settings(system_config: Mapping[str, Any]) -> dict[str, Any]:
    """`_system_config` without Ray's settings, of which it warns. Other unknown names stay, and are refused later."""
    from ftray.base.config import Config

    rays = [x for x in system_config if x not in Config.__struct_fields__ and str(x).startswith(RAY_SETTINGS)]
    for name in rays:
        warn_ignored(f"_system_config[{name!r}]", "it is a setting of Ray's processes")
    return {name: value for name, value in system_config.items() if name not in rays}


def check_names(others: Mapping[str, Any], init: Callable[..., Any]) -> None:
    """Raises TypeError for options that `init` does not have."""
    unknown = sorted(set(others) - WITHOUT_EFFECT - RENAMED - IGNORED.keys())
    if unknown:
        import inspect

        from ftray.exceptions import also, did_you_mean

        known = [name for name in inspect.signature(init).parameters if name != "others"]
        hint = did_you_mean(unknown[0], known, "")
        raise also(TypeError, RuntimeError)(f"ftray.init() has no option {unknown[0]!r}{hint}")


def checkpoint_location(directory: object, environ: Mapping[str, str]) -> str:
    """The checkpoint directory as a string; empty for none. Raises TypeError or ValueError."""
    if directory is None:
        directory = environ.get("FTRAY_CHECKPOINT_DIR", "")
    elif hasattr(directory, "__fspath__"):
        directory = directory.__fspath__()
    if not isinstance(directory, str):
        raise TypeError(f"checkpoint_dir must be a path or a URL, not {directory!r}")
    if "\0" in directory or not is_text(directory):
        raise ValueError(f"checkpoint_dir must be valid UTF-8 text without NUL characters, not {directory!r}")
    return directory


def check_types(
    address: object, namespace: object, logging_level: object, system_config: object, flags: Mapping[str, object]
) -> None:
    """Raises TypeError, or ValueError for an unknown logging level name."""
    if address is not None and not isinstance(address, str):
        raise TypeError(f"address must be a string, not {address!r}")
    if namespace is not None and not isinstance(namespace, str):
        raise TypeError(f"namespace must be a string, not {namespace!r}")
    if namespace and not is_text(namespace):
        raise ValueError(f"namespace must be valid UTF-8 text, not {namespace!r}")
    if logging_level is not None:
        if isinstance(logging_level, bool) or not isinstance(logging_level, int | str):
            raise TypeError(f"logging_level must be a level of logging, such as 'INFO', not {logging_level!r}")
        import logging

        logging.Handler(logging_level)
    if system_config is not None and not isinstance(system_config, Mapping):
        raise TypeError(f"_system_config must be a dict of settings, not {system_config!r}")
    for name, value in flags.items():
        if isinstance(value, str | bytes) or value not in (False, True, None):
            raise TypeError(f"{name} must be True or False, not {value!r}")


def dashboard_fields(include: object, host: object, port: object) -> dict[str, Any]:
    """The fields of a new node's specification for its dashboard. Raises TypeError or ValueError."""
    if not include:
        return {}
    if host is not None and not (isinstance(host, str) and host.strip() and is_text(host)):
        raise TypeError(f"dashboard_host must be an address such as '127.0.0.1', not {host!r}")
    if port is not None and (isinstance(port, bool) or not isinstance(port, int)):
        raise TypeError(f"dashboard_port must be a port number, not {port!r}")
    if port is not None and not 0 <= port < 65536:
        raise ValueError(f"dashboard_port must be from 0 to 65535, not {port}")
    return {"include_dashboard": True, "dashboard_port": port, **({"dashboard_host": host} if host else {})}


def set_level(logging_level: int | str) -> None:
    """Sets the level of this process's "ftray" logger."""
    import logging

    logging.getLogger("ftray").setLevel(logging_level)


def check_trace(trace: object, local_mode: object) -> None:
    """Raises TypeError, or ValueError if tracing is combined with local mode."""
    if not isinstance(trace, bool | str):
        raise TypeError(f"trace must be True, or the name of a folder, not {trace!r}")
    if trace and local_mode:
        raise ValueError("trace=True cannot be combined with local_mode=True, which has no nodes or workers to trace")
