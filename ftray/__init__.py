"""ftray: a fault-tolerant distributed runtime for Python.

    import ftray

    ftray.init()

    @ftray.remote
    def square(x):
        return x * x

    print(ftray.get([square.remote(i) for i in range(4)]))

Names are loaded when they are first used, so that importing ftray is cheap.

PYTEST_DONT_REWRITE: ftray ships a pytest plugin, so pytest would otherwise warn if ftray was imported first.
"""

from __future__ import annotations

import sys
from importlib import import_module

TYPE_CHECKING = False
"""Type checkers treat this as true. Importing `typing` would dominate this module's import time."""
if TYPE_CHECKING:
    from typing import Any

VERSION = "0.4.0"
__version__ = VERSION
"""The version for users. Under the alias of `ftray.compat` this is Ray's version, so ftray itself reads `VERSION`."""

SCRIPT_MODE, WORKER_MODE, LOCAL_MODE = 0, 1, 2
"""Ray's numbers for a driver, a worker and a driver in local mode."""

_WHERE = {
    "init": "ftray.api.lifecycle",
    "shutdown": "ftray.api.lifecycle",
    "is_initialized": "ftray.api.lifecycle",
    "remote": "ftray.api.remote_function",
    "get": "ftray.api.objects",
    "put": "ftray.api.objects",
    "wait": "ftray.api.objects",
    "cancel": "ftray.api.cancel",
    "cancel_all": "ftray.api.cancel",
    "ObjectRef": "ftray.api.objects",
    "ObjectRefGenerator": "ftray.api.generators",
    "DynamicObjectRefGenerator": "ftray.api.generators",
    "method": "ftray.api.actor",
    "get_actor": "ftray.api.actor",
    "list_named_actors": "ftray.api.actor",
    "kill": "ftray.api.actor",
    "exit_actor": "ftray.api.actor",
    "restart_actor": "ftray.api.actor_restart",
    "ActorHandle": "ftray.api.actor",
    "get_runtime_context": "ftray.api.context",
    "save_progress": "ftray.api.task_progress",
    "load_progress": "ftray.api.task_progress",
    "get_gpu_ids": "ftray.api.context",
    "nodes": "ftray.api.context",
    "cluster_resources": "ftray.api.context",
    "available_resources": "ftray.api.context",
    "timeline": "ftray.api.timeline",
    "LoggingConfig": "ftray.api.logging_config",
    "ObjectID": "ftray.api.objects",
    "JobID": "ftray.base.ids",
    "NodeID": "ftray.base.ids",
    "WorkerID": "ftray.base.ids",
    "TaskID": "ftray.base.ids",
    "ActorID": "ftray.base.ids",
    "PlacementGroupID": "ftray.base.ids",
    "FunctionID": "ftray.base.ids",
    "ActorClassID": "ftray.base.ids",
    "UniqueID": "ftray.base.ids",
}
_MODULES = (
    "exceptions",
    "actor",
    "autoscaler",
    "cloudpickle",
    "compat",
    "dag",
    "experimental",
    "job_config",
    "remote_function",
    "runtime_context",
    "runtime_env",
    "sim",
    "types",
    "util",
)

__all__ = ["__version__", *_WHERE]


def __getattr__(name: str) -> Any:
    where = _WHERE.get(name)
    if where is not None:
        from ftray.base.importing import load

        value = getattr(load(where), name)
        globals()[name] = value
        return value
    if name in _MODULES:
        return import_module(f"ftray.{name}")
    from ftray.api.absent import attribute

    return attribute("ftray", name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_WHERE, *_MODULES])


class _Absent:
    """The last-resort module finder. It resolves the names in stored pickles, and suggests alternatives to the modules
    of Ray that ftray lacks."""

    @staticmethod
    def find_spec(name: str, path: Any = None, target: Any = None) -> Any:
        if not name.startswith("ftray."):
            return None
        from ftray.base.import_lock import ImportLockReleased

        with ImportLockReleased():
            from ftray.api.absent import find
            from ftray.base.pickled_names import find_spec

        find(name)
        return find_spec(name)


sys.meta_path.append(_Absent)

if TYPE_CHECKING:
    from ftray.api.actor import ActorHandle as ActorHandle
    from ftray.api.actor import exit_actor as exit_actor
    from ftray.api.actor import get_actor as get_actor
    from ftray.api.actor import kill as kill
    from ftray.api.actor import list_named_actors as list_named_actors
    from ftray.api.actor import method as method
    from ftray.api.actor_restart import restart_actor as restart_actor
    from ftray.api.cancel import cancel as cancel
    from ftray.api.cancel import cancel_all as cancel_all
    from ftray.api.context import available_resources as available_resources
    from ftray.api.context import cluster_resources as cluster_resources
    from ftray.api.context import get_gpu_ids as get_gpu_ids
    from ftray.api.context import get_runtime_context as get_runtime_context
    from ftray.api.context import nodes as nodes
    from ftray.api.generators import DynamicObjectRefGenerator as DynamicObjectRefGenerator
    from ftray.api.generators import ObjectRefGenerator as ObjectRefGenerator
    from ftray.api.lifecycle import init as init
    from ftray.api.lifecycle import is_initialized as is_initialized
    from ftray.api.lifecycle import shutdown as shutdown
    from ftray.api.logging_config import LoggingConfig as LoggingConfig
    from ftray.api.objects import ObjectID as ObjectID
    from ftray.api.objects import ObjectRef as ObjectRef
    from ftray.api.objects import get as get
    from ftray.api.objects import put as put
    from ftray.api.objects import wait as wait
    from ftray.api.remote_function import remote as remote
    from ftray.api.task_progress import load_progress as load_progress
    from ftray.api.task_progress import save_progress as save_progress
    from ftray.api.timeline import timeline as timeline
    from ftray.base.ids import ActorClassID as ActorClassID
    from ftray.base.ids import ActorID as ActorID
    from ftray.base.ids import FunctionID as FunctionID
    from ftray.base.ids import JobID as JobID
    from ftray.base.ids import NodeID as NodeID
    from ftray.base.ids import PlacementGroupID as PlacementGroupID
    from ftray.base.ids import TaskID as TaskID
    from ftray.base.ids import UniqueID as UniqueID
    from ftray.base.ids import WorkerID as WorkerID
