"""The fault-injection suites and workloads that ship with ftray; see README.md in this directory.

`chaos.checkers`, `chaos.suites`, `chaos.workloads` and their submodules are aliases: importing one returns the module
of the same name in `ftray.chaos`. A user's own `chaos` may shadow this package, so ftray imports it only
by its path (`ftray.chaos.import_shipped`).

PYTEST_DONT_REWRITE, for the reason that `ftray` gives.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

_ALIASED = (f"{__name__}.checkers.", f"{__name__}.suites.", f"{__name__}.workloads.")


class _Aliases(Loader):
    """An import hook that resolves `chaos.NAME` to `ftray.chaos.NAME`, so that no module is loaded twice."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if f"{name}.".startswith(_ALIASED) and find_spec(f"ftray.{name}") is not None:
            return ModuleSpec(name, self)
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(f"ftray.{module.__name__}")


sys.meta_path.insert(0, _Aliases())
