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

from ftray.compat.raylibs import handles, helpers
from ftray.compat.substitutes.common_utils import env_integer
from ftray.worker.execution.generators import yield_results

TPU_FUNCTIONS = (
    "SlicePlacementGroup", "get_current_pod_name", "get_num_tpu_slices", "get_tpu_coordinator_env_vars",
    "get_tpu_num_slices_for_workers", "get_tpu_version_from_type", "get_tpu_worker_resources",
)  # fmt: skip


NEW_MODULES: dict[str, dict[str, Any]] = {
    "ray._common.observability": {"__path__": []},
    "ray.autoscaler._private": {"__path__": []},
    "ray.autoscaler._private.constants": {"env_integer": env_integer},
    "ray.util.rpdb": {"_is_ray_debugger_post_mortem_enabled": helpers.never},
    "ray.util.tpu": {
        **dict.fromkeys(TPU_FUNCTIONS, helpers.refuse_tpus),
        "get_tpu_slice_name_from_node": helpers.tpu_slice_of,
    },
}
ADDED_NAMES: dict[str, dict[str, Any]] = {
    "ray._raylet": {"StreamingGeneratorStats": handles.StreamingGeneratorStats},
    "ray.cloudpickle": {"dumps_debug": import_module("ray.cloudpickle").dumps},
    "ray.util.annotations": {"_mark_annotated": helpers.do_nothing},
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
        setattr(import_module(parent), child, module)


def add_methods(methods: Mapping[type, Mapping[str, Any]]) -> None:
    for cls, added in methods.items():
        for name, method in added.items():
            setattr(cls, name, method)


def add_all() -> None:
    add(NEW_MODULES, ADDED_NAMES)
    add_methods(handles.METHODS)
    yield_results["ray.data"] = handles.StreamingGeneratorStats
    import_module("ray._private.log").generate_logging_config()
