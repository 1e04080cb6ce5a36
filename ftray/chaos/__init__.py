"""Chaos harness: injects faults into a cluster of real processes on a schedule, then checks its guarantees.

Role: this module only locates and imports the shipped files.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType

from ftray.base.origins import FTRAY_FOLDER

SHIPPED = Path(FTRAY_FOLDER).resolve().parent / "chaos"
"""The shipped suites and workloads. The directory is next to `ftray` in a checkout and in an installed wheel. It is
located by path, because `import chaos` may find a user's module."""


def import_shipped(name: str) -> ModuleType:
    """Imports a module that may use the shipped package `chaos`, even if a user's module has that name too. Only for
    processes that run no code of users."""
    if "chaos" not in sys.modules:
        spec = PathFinder.find_spec("chaos", [str(SHIPPED.parent)])
        assert spec is not None and spec.loader is not None
        sys.modules["chaos"] = package = module_from_spec(spec)
        spec.loader.exec_module(package)
    return import_module(name)
