"""The alias: makes `ray` mean ftray, for programs and libraries whose imports cannot be changed.

    import ftray.compat

    ftray.compat.install()  # before anything imports ray

`ftray run` does the same for a whole program. Nothing outside the opted-in processes changes.

| module | job |
| --- | --- |
| `finder` | resolves `ray` and `ray.x.y` |
| `ray_only/` | modules and names that exist only under the alias, laid out like Ray's package |
| `substitutes/` | stand in for helper modules of Ray's where none is installed |
| `patches` | attributes and values of ftray's own classes that differ under the alias |
| `resources` | nodes and resources as Ray reports them |
| `raylibs/` | loads Tune, Train, Data, Serve and RLlib from the installed Ray |
| `check/` | `ftray run --check`: finds what would fail in a project's source |
| `inheritance`, `startup/` | carry the alias to workers and child processes |

Rule: every aliased Python process imports this package at startup, so it imports almost nothing.
"""

from __future__ import annotations

import _thread
import os
import sys

from ftray.compat import finder
from ftray.compat.api_version import RAY_VERSION
from ftray.compat.inheritance import child_variables

__all__ = ["RAY_VERSION", "child_variables", "install", "is_installed"]

_lock = _thread.RLock()


def install() -> None:
    """Makes `import ray` give ftray in this process, its child processes, and the tasks and actors that it submits.

    Call it before anything imports Ray. It may follow `ftray.init()`, but actors that already exist keep their
    modules. Calling it again does nothing. Raises RuntimeError if Ray itself has been imported.
    """
    with _lock:
        if not is_installed():
            _refuse_imported_ray()
            finder.install()
        os.environ.update(child_variables(os.environ))
    if "ftray.features.current_core" in sys.modules:
        from ftray.compat.setup_hooks import extend_running_job

        extend_running_job()


def is_installed() -> bool:
    """Whether `ray` means ftray in this process."""
    return finder.FINDER in sys.meta_path


def _refuse_imported_ray() -> None:
    ray = sys.modules.get("ray")
    if ray is not None and ray is not sys.modules["ftray"]:
        raise RuntimeError(
            f"Ray is already imported (from {getattr(ray, '__file__', None) or 'an unknown place'}), so `ray` cannot "
            "become ftray in this process. Call ftray.compat.install() before importing Ray or a library that uses it "
            "(in a notebook, restart the kernel first), or start the program with `ftray run`"
        )
