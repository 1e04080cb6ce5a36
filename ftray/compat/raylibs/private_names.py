"""Puts the private names of Ray's core that only its libraries use where they look for them.

Role: wiring, done when the first module is loaded from the installed Ray. Until then these names do not exist, so other
libraries that probe for them are not misled. Names that the alias always has are in `compat/ray_only/`.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from typing import Any

import ftray
from ftray.compat.raylibs import handles, helpers, process
from ftray.compat.raylibs.gcs_client import GcsClient
from ftray.scheduling.resources import UNITS_PER_ONE

INT32_MAX = 2**31 - 1
TPU_FUNCTIONS = (
    "SlicePlacementGroup", "get_current_pod_name", "get_num_tpu_slices", "get_tpu_coordinator_env_vars",
    "get_tpu_num_slices_for_workers", "get_tpu_version_from_type", "get_tpu_worker_resources",
)  # fmt: skip


def _job_name(name: str) -> Any:
    """Looked up late, because only Train needs the job client."""
    if name != "JobStatus":
        raise AttributeError(name)
    return import_module("ftray.job_submission").JobStatus


def _common_module(name: str) -> Any:
    """The libraries expect that Ray's core has imported these."""
    if name not in ("formatters", "utils"):
        raise AttributeError(f"module 'ray._common' has no attribute {name!r}")
    return import_module(f"ray._common.{name}")


NEW_MODULES: dict[str, dict[str, Any]] = {
    "ray._common.network_utils": {
        "build_address": helpers.build_address,
        "find_free_port": helpers.find_free_port,
        "get_all_interfaces_ip": helpers.all_interfaces_ip,
        "get_localhost_ip": helpers.localhost_ip,
        "is_ipv6": helpers.is_ipv6,
    },
    "ray._common.observability": {"__path__": []},
    "ray._common.usage": {"__path__": []},
    "ray._common.usage.usage_lib": {
        "TagKey": helpers.TAG_KEYS,
        "record_extra_usage_tag": helpers.do_nothing,
        "record_library_usage": helpers.do_nothing,
        "usage_stats_enabled": helpers.never,
    },
    "ray._private.internal_api": {
        "get_local_ongoing_lineage_reconstruction_tasks": process.ongoing_reconstructions,
        "get_memory_info_reply": helpers.refuse_memory_info,
        "get_state_from_address": helpers.refuse_memory_info,
    },
    "ray._private.ray_logging": {"NUMBERS": helpers.NUMBERS},
    "ray._private.utils": {"INT32_MAX": INT32_MAX, "get_ray_doc_version": helpers.documentation_version},
    "ray.dashboard.modules.job.common": {"__getattr__": _job_name},
    "ray.util.client.common": {"ClientObjectRef": helpers.ClientObjectRef},
    "ray.util.rpdb": {"_is_ray_debugger_post_mortem_enabled": helpers.never},
    "ray.util.tpu": {
        **dict.fromkeys(TPU_FUNCTIONS, helpers.refuse_tpus),
        "get_tpu_slice_name_from_node": helpers.tpu_slice_of,
    },
}
ADDED_NAMES: dict[str, dict[str, Any]] = {
    "ray._common": {"__getattr__": _common_module},
    "ray._private.worker": {"SPILL_WORKER_MODE": 3, "RESTORE_WORKER_MODE": 4},  # No process of ftray has these modes.
    "ray._raylet": {
        "GcsClient": GcsClient,
        "NodeID": ftray.NodeID,
        "RAY_NODE_ID_KEY": "ray.io/node-id",
        "RESOURCE_UNIT_SCALING": UNITS_PER_ONE,
        "StreamingGeneratorStats": handles.StreamingGeneratorStats,
    },
    "ray.cloudpickle": {"dumps_debug": import_module("ray.cloudpickle").dumps},
    "ray.util.annotations": {"_mark_annotated": helpers.do_nothing},
    "ray.util.scheduling_strategies": {"SchedulingStrategyT": Any},
    "ray.util.placement_group": {"_valid_resource_shape": helpers.fits_a_bundle},
}


def add(new_modules: Mapping[str, Mapping[str, Any]], added_names: Mapping[str, Mapping[str, Any]]) -> None:
    """Makes modules, and adds to existing ones. Several threads may run this at once, with the same result."""
    for name, added in added_names.items():
        vars(import_module(name)).update(added)
    for name, contents in new_modules.items():
        made = module_from_spec(ModuleSpec(name, None))
        vars(made).update(contents)
        module = sys.modules.setdefault(name, made)
        parent, _, child = name.rpartition(".")
        if not parent.startswith("ray.dashboard"):
            setattr(import_module(parent), child, module)


def add_all() -> None:
    add(NEW_MODULES, ADDED_NAMES)
    handles.add_methods()
    import_module("ray._private.log").generate_logging_config()
