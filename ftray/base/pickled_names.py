"""The module names under which ftray's own functions and classes appear in pickles.

Role: leaf. Journals, durable states and checkpoints store pickles, so these names are part of their formats. They stay
fixed when the code moves: `stable_name` writes them, and `find_spec` resolves them when a pickle is loaded.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType

PICKLED_AS = {
    "ftray.base.ids": "ftray.ids",
    "ftray.base.requirements": "ftray.requirements",
    "ftray.base.serialization.by_value": "ftray.worker.by_value",
    "ftray.base.serialization.class_skeletons": "ftray.serialization.class_skeletons",
    "ftray.base.serialization.codec": "ftray.serialization.codec",
    "ftray.base.serialization.deferred_names": "ftray.worker.late_names",
    "ftray.base.serialization.pickler": "ftray.worker.pickler",
    "ftray.base.serialization.polars_frames": "ftray.serialization.polars_frames",
    "ftray.base.wire.ancestry": "ftray.wire.ancestry",
    "ftray.base.wire.metrics": "ftray.wire.metrics",
    "ftray.api.checkpoints.evidence": "ftray.api.checkpoint_evidence",
    "ftray.api.checkpoints.runner": "ftray.api.checkpointing",
    "ftray.features.checkpoints.requests": "ftray.checkpoints.requests",
    "ftray.features.checkpoints.session": "ftray.checkpoints.session",
    "ftray.features.durable.pickling.actor_state": "ftray.serialization.actor_state",
    "ftray.features.durable.pickling.entries": "ftray.durable.pickling.entries",
    "ftray.features.durable.pickling.entry_rows": "ftray.durable.pickling.entry_rows",
    "ftray.operations.admin.dashboard_client": "ftray.admin.dashboard_client",
    "ftray.operations.jobs.client": "ftray.jobs.client",
    "ftray.operations.jobs.details": "ftray.jobs.details",
    "ftray.owner.references.objects": "ftray.ownership.objects",
    "ftray.features.current_core": "ftray.worker.core",
    "ftray.owner.shell.objects.dynamic_results": "ftray.worker.streams",
    "ftray.owner.shell.objects.refs": "ftray.worker.refs",
    "ftray.owner.shell.rpc.function_table": "ftray.worker.exports",
    "ftray.util.dask.callbacks": "ftray.util.dask.progress",
    "ftray.util.executor_futures": "ftray.util.executor_engine",
    "ftray.worker.execution.gpus": "ftray.worker.gpus",
}
"""The name in pickles, by the module that has the code."""
_MODULE_OF = {name: module for module, name in PICKLED_AS.items()}


def stable_name[T](definition: T) -> T:
    """Decorates a function or class that pickles name. Do not rename it."""
    name = PICKLED_AS[definition.__module__]
    sys.modules[name] = sys.modules[definition.__module__]
    definition.__module__ = name
    return definition


class _Loader:
    """Loads a pickled name as the module that has its code, and any other name as an empty package."""

    @staticmethod
    def create_module(spec: ModuleSpec) -> None:
        return None

    @staticmethod
    def exec_module(module: ModuleType) -> None:
        if module.__name__ in _MODULE_OF:
            sys.modules[module.__name__] = import_module(_MODULE_OF[module.__name__])


def find_spec(name: str) -> ModuleSpec | None:
    """The spec of a module that does not exist, if a stored pickle may import it.

    With a function that uses `ftray`, cloudpickle stores each submodule whose name the code mentions in any role, such
    as `ftray.history` for `self.history`. The function does not use these modules, so empty ones do."""
    if any(f"{each}.".startswith(f"{name}.") for each in _MODULE_OF) or _is_imported_by_pickle(sys._getframe()):
        return ModuleSpec(name, _Loader, is_package=True)  # type: ignore[arg-type]
    return None


def _is_imported_by_pickle(frame: FrameType | None) -> bool:
    while frame is not None and (frame.f_code.co_name == "find_spec" or "importlib" in frame.f_code.co_filename):
        frame = frame.f_back
    return frame is not None and frame.f_code.co_name == "subimport"
