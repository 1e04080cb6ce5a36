"""Dask on ftray: `x.compute(scheduler=ftray_dask_get)`, or `enable_dask_on_ftray()` for the whole program.

Role: names; Dask is imported on first use. The scheduler is in `scheduler.py`, and the client for programs
of `dask.distributed` in `client.py`. docs/internals/dask.md has the design.
"""

from __future__ import annotations

import importlib
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

_WHERE = {
    "disable_dask_on_ftray": "scheduler",
    "enable_dask_on_ftray": "scheduler",
    "ftray_dask_get": "scheduler",
    "ftray_dask_get_sync": "scheduler",
    "persist": "scheduler",
    "dataframe_optimize": "scheduler",
    "Client": "client",
    "LocalCluster": "cluster",
    "RayDaskCallback": "callbacks",
    "ProgressBarCallback": "callbacks",
}
_RAY_ALIASES = {
    "disable_dask_on_ray": "disable_dask_on_ftray",
    "enable_dask_on_ray": "enable_dask_on_ftray",
    "ray_dask_get": "ftray_dask_get",
    "ray_dask_get_sync": "ftray_dask_get_sync",
    "ray_dask_persist": "persist",
}

__all__ = [*_WHERE, *_RAY_ALIASES]


def __getattr__(name: str) -> Any:
    known = _RAY_ALIASES.get(name, name)
    if known not in _WHERE:
        raise AttributeError(f"module 'ftray.util.dask' has no attribute {name!r}")
    try:
        import dask  # noqa: F401
    except ImportError as error:
        raise ImportError("ftray.util.dask needs Dask: pip install dask") from error
    if known in ("Client", "LocalCluster") and find_spec("distributed") is None:
        raise ImportError(f"ftray.util.dask.{known} needs the package distributed: install ftray with its extra `dask`")

    value = globals()[name] = getattr(importlib.import_module(f"ftray.util.dask.{_WHERE[known]}"), known)
    return value


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])


if TYPE_CHECKING:
    from ftray.util.dask.callbacks import ProgressBarCallback as ProgressBarCallback
    from ftray.util.dask.callbacks import RayDaskCallback as RayDaskCallback
    from ftray.util.dask.client import Client as Client
    from ftray.util.dask.cluster import LocalCluster as LocalCluster
    from ftray.util.dask.scheduler import dataframe_optimize as dataframe_optimize
    from ftray.util.dask.scheduler import disable_dask_on_ftray as disable_dask_on_ftray
    from ftray.util.dask.scheduler import enable_dask_on_ftray as enable_dask_on_ftray
    from ftray.util.dask.scheduler import ftray_dask_get as ftray_dask_get
    from ftray.util.dask.scheduler import ftray_dask_get_sync as ftray_dask_get_sync
    from ftray.util.dask.scheduler import persist as persist

    disable_dask_on_ray = disable_dask_on_ftray
    enable_dask_on_ray = enable_dask_on_ftray
    ray_dask_get = ftray_dask_get
    ray_dask_get_sync = ftray_dask_get_sync
    ray_dask_persist = persist
