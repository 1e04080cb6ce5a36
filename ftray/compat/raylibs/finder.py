"""Finds the modules that are loaded from the installed Ray.

Role: shell around `versions.py`. Only the libraries and the plain Python helpers in `HELPERS` are loaded. No listed
module starts a process of Ray's or loads its compiled core.

Rule: checking an untested version takes seconds, so a worker does it only to explain an import that has failed.

Rejected: loading whatever module ftray lacks (sooner or later one would import Ray's core).
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import sys
import warnings
from collections.abc import Iterator
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from ftray.compat.raylibs import placeholders
from ftray.compat.raylibs.installed import InstalledRay, in_use, installed_ray
from ftray.compat.raylibs.versions import LIBRARIES, SUPPORTED, TESTED_VERSIONS, refusal, warning

HELPERS = (
    "ray._common.constants", "ray._common.deprecation", "ray._common.filters", "ray._common.formatters",
    "ray._common.logging_constants", "ray._common.pydantic_compat", "ray._common.ray_constants",
    "ray._common.ray_option_utils", "ray._common.retry", "ray._common.serialization",
    "ray._common.signature", "ray._common.utils", "ray._private.auto_init_hook", "ray._private.dict",
    "ray._private.inspect_util", "ray._private.label_utils", "ray._private.log", "ray._private.protobuf_compat",
    "ray._private.ray_constants", "ray.dag.base", "ray.dag.format_utils", "ray.dag.py_obj_scanner",
    "ray.dashboard.modules.job.pydantic_models",
    "ray.dashboard.modules.metrics", "ray.util.common", "ray.util.iter", "ray.util.iter_metrics", "ray.util.timer",
    "ray.experimental.channel.accelerator_context", "ray.experimental.channel.communicator",
)  # fmt: skip
NEWER_HELPERS = (
    "ray._common.observability.annotation", "ray._common.runtime_env_package", "ray._common.runtime_env_uri",
)  # fmt: skip
"""Helper modules that not every tested version of Ray has."""
HELPER_PACKAGES = (
    "ray._private.accelerators.", "ray._private.event.", "ray._private.thirdparty.", "ray.core.", "ray.widgets.",
    "ray.dashboard.modules.metrics.dashboards.", "ray.experimental.util.", "ray.util.collective.",
)  # fmt: skip
"""Helper packages, which are loaded with all their modules."""
SELF_CONTAINED = ("ray._private.log",)
"""Helpers that use no private name, and that `private_names` itself imports."""
ADDITIONS = {"ray.serve": "serve.names:add_all", "ray.rllib": "rllib_names:add_all"}
"""Library -> the function of this package that adds the private names which only it uses."""
ADAPTATIONS = {
    "ray.data._internal.execution.interfaces.physical_operator": ("handles:cancel_without_actor_ids",),
    "ray.data._internal.execution.operators.actor_pool_map_operator": ("handles:retire_released_actors",),
    "ray.util.collective.collective": ("collective:watch_declared_members",),
    "ray.serve.scripts": ("serve.commands:import_from_here",),
    "ray.serve._private.common": ("serve.proxies:use_kept_handles",),
    "ray.serve._private.replica": ("serve.proxies:keep_pushed_handles", "serve.replica_grpc:guard_direct_uses"),
    "ray.serve._private.request_router.replica_wrapper": ("serve.replica_grpc:guard_direct_uses",),
    "ray.serve._private.deployment_scheduler": ("serve.placement:adapt_scheduler",),
}
"""Module of Ray's -> functions of this package, which are called with it once it has run."""
IMPORT_THRESHOLD = 1_000_000


def find_spec(name: str) -> ModuleSpec | None:
    """The spec of a module of Ray's libraries or of their helpers; None for other names.

    Raises ImportError for a library that is refused.
    """
    library = name.split(".")[1]
    is_helper = name in HELPERS or name in NEWER_HELPERS or f"{name}.".startswith(HELPER_PACKAGES)
    if library not in LIBRARIES and not is_helper:
        return None
    ray = installed_ray()
    if library in LIBRARIES and (reason := refusal(library, ray and ray.version, _refused.get(library, ()))):
        return placeholders.spec_or_refuse(name, reason)
    if ray is None:
        return None
    spec = PathFinder.find_spec(name, [os.path.join(ray.folder, *name.split(".")[1:-1])])
    is_library = name == f"ray.{library}" and library in SUPPORTED
    adapted = is_library or name in ADAPTATIONS or not (_prepared or name in SELF_CONTAINED)
    if adapted and spec is not None and isinstance(spec.loader, SourceFileLoader):
        spec.loader = _Loader(name, spec.loader.path, ray, library if is_library else None)
    return spec


_prepared: list[bool] = []
"""A flag: the list is not empty once the names that all libraries use have been added."""
_refused: dict[str, list[str]] = {}
"""The names that ftray lacks, for each library that was refused."""


@contextlib.contextmanager
def _fewer_collections() -> Iterator[None]:
    """Each trial's worker imports hundreds of Ray's modules, which leave no garbage. The collector stays enabled, since
    some libraries record that when they are imported."""
    before = gc.get_threshold()
    during = (IMPORT_THRESHOLD if before[0] else 0, *before[1:])
    gc.set_threshold(*during)
    try:
        yield
    finally:
        if gc.get_threshold() == during:
            gc.set_threshold(*before)


def _call(function: str, *arguments: object) -> None:
    where, _, name = function.partition(":")
    getattr(import_module(f"ftray.compat.raylibs.{where}"), name)(*arguments)


def _is_worker() -> bool:
    core = import_module("ftray.features.current_core").core_or_none()
    return core is not None and not core.runtime.is_driver


def _prepare(ray: InstalledRay, name: str) -> None:
    """Adds the private names that this module needs."""
    if not _prepared:
        in_use[:] = [ray]
        _call("private_names:add_all")
        _prepared.append(True)
    if name in ADDITIONS:
        _call(ADDITIONS[name])


@functools.cache
def _check(ray: InstalledRay, library: str) -> None:
    """Enters a library that lacks names into `_refused`."""
    from ftray.compat.raylibs.used_names import missing_names

    try:
        _prepare(ray, f"ray.{library}")
        missing = missing_names(ray.folder, library)
    except ImportError as error:
        if not (error.name or "").startswith(("ray.", "ftray.")):
            raise  # a dependency of the library is not installed
        missing = [str(error.name).removeprefix("ft")]
    if missing:
        _refused[library] = missing


class _Loader(SourceFileLoader):
    """Adds the private names before the first module runs. A finder must not: it holds the global import lock."""

    def __init__(self, name: str, path: str, ray: InstalledRay, library: str | None) -> None:
        super().__init__(name, path)
        self._ray = ray
        self._library = library

    def exec_module(self, module: ModuleType) -> None:
        with _fewer_collections():
            try:
                if self._library is None or self._ray.version in TESTED_VERSIONS:
                    self._exec(module)
                else:
                    self._exec_untested(module, self._library)
            except BaseException:
                if self._library is not None:
                    # A library imports itself as an attribute of `ray`, which would leave it there half initialised.
                    sys.modules.pop(f"ftray.{self._library}", None)
                    vars(sys.modules["ftray"]).pop(self._library, None)
                raise

    def _exec(self, module: ModuleType) -> None:
        _prepare(self._ray, self.name)
        super().exec_module(module)
        for adaptation in ADAPTATIONS.get(self.name, ()):
            _call(adaptation, module)

    def _exec_untested(self, module: ModuleType, library: str) -> None:
        if not _is_worker():
            if self._is_refused(module, library):
                return
            warnings.warn(warning(library, self._ray.version), stacklevel=1)
        try:
            self._exec(module)
        except ImportError, AttributeError:
            if not self._is_refused(module, library):
                raise

    def _is_refused(self, module: ModuleType, library: str) -> bool:
        """Raises the refusal, unless the importer is content with a placeholder."""
        _check(self._ray, library)
        reason = refusal(library, self._ray.version, _refused.get(library, ()))
        if reason is not None:
            placeholders.fill_or_refuse(module, reason)
        return reason is not None
