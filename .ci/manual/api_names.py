"""Which names the Python API reference has, and on which page.

A new name in one of these modules appears by itself. Only what is listed here as internal is left out.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from typing import Any, TypeVar

from released_api import is_ours, public_names


@dataclass(frozen=True)
class Page:
    file: str
    title: str
    about: str
    sources: str
    """Modules, and as `module:Class` the classes that programs only get as results."""


PAGES = (
    Page(
        "api.md", "Python API", "`init`, `remote`, `get`, `put`, `wait`, references, handles and ids",
        "ftray ftray.api.lifecycle:Session ftray.remote_function ftray.actor ftray.types",
    ),
    Page(
        "api-context.md", "API: context and environments", "`RuntimeContext`, `RuntimeEnv` and `JobConfig`",
        "ftray.runtime_context ftray.api.context:DrainNotice ftray.runtime_env ftray.job_config",
    ),
    Page(
        "api-placement.md", "API: placement", "placement groups, strategies, accelerators, requests to the autoscaler",
        """ftray.util.placement_group ftray.util.scheduling_strategies ftray.autoscaler.sdk
        ftray.util.accelerators""",
    ),
    Page(
        "api-util.md", "API: utilities", "pools, executors, queues, joblib, Dask and metrics",
        """ftray.util ftray.util.actor_pool ftray.util.executor ftray.util.multiprocessing ftray.util.queue
        ftray.util.joblib ftray.util.dask ftray.util.metrics""",
    ),
    Page("api-jobs.md", "API: jobs", "`JobSubmissionClient` and what it returns", "ftray.job_submission"),
    Page(
        "api-state.md", "API: cluster state", "listing tasks, actors, objects and logs",
        "ftray.util.state ftray.util.state.common ftray.util.state.exception",
    ),
    Page(
        "api-testing.md", "API: testing", "test clusters, the simulator, and checkers of histories",
        """ftray.cluster_utils ftray.sim ftray.chaos.checkers.history ftray.chaos.checkers.linearizability
        ftray.chaos.checkers.models ftray.chaos.checkers.exactly_once ftray.chaos.checkers.monotonic""",
    ),
    Page(
        "api-compat.md", "API: graphs and compatibility", "graphs, the alias, pickling, and the key-value store",
        "ftray.dag ftray.compat ftray.cloudpickle ftray.experimental ftray.experimental.internal_kv",
    ),
)  # fmt: skip

INTERNAL = {
    "ftray.runtime_env": """merge without_hooks encode decode has_installer has_preload key_of expand redacted
        is_module_name without_variables""",
    "ftray.chaos.checkers.exactly_once": "shown",
    "ftray.chaos.checkers.history": "clock counted",
    "AsyncResult": "abort deliver outcome",
    "CloudPickler": "reducer_override",
    "ObjectRef": "wire",
    "StateSchema": "of",
}
"""By module or class, the names without an underscore that only ftray itself uses."""

NOT_CONSTRUCTED = """
    ActorClass ActorHandle ActorMethod ActorState AsyncResult ClassMethodNode ClassNode CompiledDAG CounterReport
    DAGNode DrainNotice DriverInfo DynamicObjectRefGenerator Explanation FunctionNode InputAttributeNode JobDetails
    JobInfo JobState NodeProcess NodeState ObjectRef ObjectRefGenerator ObjectState PlacementGroupState RemoteFunction
    Report Result RuntimeContext RuntimeEnvState Session StateSchema StreamReport TaskState WorkerState
"""
"""Programs get instances of these from ftray, so their constructors are not shown."""


def names_in(source: str) -> Iterator[tuple[str, Any]]:
    """The public names of one of a page's sources, each with its value."""
    path, _, only = source.partition(":")
    module = import_module(path)
    for name in [only] if only else public_names(module):
        value = getattr(module, name)
        if inspect.ismodule(value):  # `ftray.util.placement_group` is both a module and its function.
            value = getattr(value, name, value)
        is_internal = name in INTERNAL.get(path, "").split()
        if not (is_internal or inspect.ismodule(value) or isinstance(value, TypeVar)):
            yield name, value


def members_of(cls: type) -> Iterator[tuple[str, Any]]:
    """The public methods and properties, inherited ones included."""
    names = [
        name
        for base in filter(is_ours, cls.__mro__)
        for name in vars(base)
        if not name.startswith("_") and name not in INTERNAL.get(base.__name__, "").split()
    ]
    for name in dict.fromkeys(names):
        value = getattr(cls, name, None)
        if inspect.isroutine(value) or isinstance(value, property):
            yield name, value
