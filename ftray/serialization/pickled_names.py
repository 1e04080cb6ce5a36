"""The module names under which ftray's own functions and classes appear in pickles.

Role: shell. Journals, durable states and checkpoints store pickles, so these names are part of their formats. They stay
fixed when the code moves.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType
from typing import Any, TypeVar

T = TypeVar("T")

PICKLED_AS = {
    "ftray.serialization.pickler": "ftray.worker.pickler",
    "ftray.durable.pickling.actor_state": "ftray.serialization.actor_state",
    "ftray.serialization.by_value": "ftray.worker.by_value",
    "ftray.serialization.class_skeletons": "ftray.serialization.class_skeletons",
    "ftray.serialization.deferred_names": "ftray.worker.late_names",
    "ftray.serialization.polars_frames": "ftray.serialization.polars_frames",
    "ftray.worker.rpc.function_table": "ftray.worker.exports",
    "ftray.worker.objects.refs": "ftray.worker.refs",
    "ftray.worker.objects.dynamic_results": "ftray.worker.streams",
    "ftray.worker.execution.gpus": "ftray.worker.gpus",
    "ftray.checkpoints.api.functions": "ftray.api.checkpointing",
    "ftray.checkpoints.api.evidence": "ftray.api.checkpoint_evidence",
    "ftray.util.dask.callbacks": "ftray.util.dask.progress",
}
"""The name in pickles, by the module that has the code."""
MOVED_DEFINITIONS = (
    "AcceleratorIds", "DynamicObjectRefGenerator", "ObjectRef", "ProgressBarCallback", "Refused", "Runner",
    "_load_exception", "_load_memoryview", "_set_array_state", "_set_exception_state", "_unbound", "actor_class",
    "examine", "get_gpu_ids", "hash_first", "hash_value", "imported", "load_map", "load_ref", "load_sentinel",
    "load_storage", "make_cached_function", "make_class", "make_forward_ref", "make_function", "make_type_alias",
    "preset_class", "set_class_state", "set_function_state",
)  # fmt: skip
"""What pickles look up under the former names of these modules."""


def stable_name(definition: T) -> T:
    """Decorates a function or class that pickles name. Do not rename it."""
    name = PICKLED_AS[definition.__module__]
    sys.modules[name] = sys.modules[definition.__module__]
    definition.__module__ = name
    return definition


class _Alias(ModuleType):
    """Stands in for a module under its pickled name until a pickle needs the module."""

    def __init__(self, name: str, target: str) -> None:
        super().__init__(name)
        self._target = target

    def __getattr__(self, name: str) -> Any:
        # To name a compiled function, pickle asks all of `sys.modules` for it. That must not import Dask.
        if name not in MOVED_DEFINITIONS:
            raise AttributeError(name)
        return getattr(import_module(self._target), name)


def install_aliases() -> None:
    """Makes every pickled name importable."""
    for target, name in PICKLED_AS.items():
        if name != target:
            sys.modules.setdefault(name, _Alias(name, target))
