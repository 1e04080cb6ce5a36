"""Gives each simulated process its own copies of the user's modules.

Role: part of the simulated kernel. A restarted worker imports the user's modules afresh, as a real one does. Installed
libraries and extension modules are imported once, and all simulated processes share them.
"""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Mapping
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType
from typing import Any

from ftray.chaos.evidence.own_code import adopted, is_users, is_users_module
from ftray.sim.user.records import ALIAS, Program


def adopt(program: Program) -> None:
    """Makes a script, or the package of a module, the user's own code wherever it is."""
    found = PathFinder.find_spec(top) if (top := program.module.partition(".")[0]) and top not in sys.modules else None
    if found is not None:
        adopted.extend([f"{each}/" for each in found.submodule_search_locations or ()] or [str(found.origin)])
    elif program.path:
        adopted.append(os.path.join(program.folder, program.path))


class _Loader(SourceFileLoader):
    """Compiles a file once for all processes, and writes no bytecode."""

    rewrites_assertions = False

    def get_code(self, fullname: str) -> CodeType:
        return _compiled(self.path, self.rewrites_assertions)


@cache
def _compiled(path: str, rewrites_assertions: bool) -> CodeType:
    with open(path, "rb") as file:
        source = file.read()
    if not rewrites_assertions:
        return compile(source, path, "exec", dont_inherit=True)
    from _pytest.assertion.rewrite import rewrite_asserts

    tree = ast.parse(source, path)
    rewrite_asserts(tree, source, path)
    return compile(tree, path, "exec", dont_inherit=True)


class Imports:
    """The first import finder. `sources` are modules that the import path may not lead to."""

    def __init__(self, sources: Mapping[str, tuple[str, bool]]) -> None:
        self._sources = sources
        self._before = set(sys.modules)
        self._asked: dict[str, None] = {}
        self._new: list[str] = []
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        self._new.append(name)
        file, rewritten = self._sources.get(name, ("", False))
        if not file:
            found = None if name in sys.builtin_module_names else PathFinder.find_spec(name, path, target)
            if found is None or type(found.loader) is not SourceFileLoader or not is_users(found.origin or ""):
                if found is None or found.loader is not None:
                    self._asked[name] = None
                return None
            file = found.origin or ""
        loader = _Loader(name, file)
        loader.rewrites_assertions = rewritten
        return spec_from_file_location(name, file, loader=loader)

    def take_own(self, own: dict[str, ModuleType]) -> dict[str, ModuleType]:
        """Removes the running process's modules from `sys.modules`, and returns them. It began its turn with `own`."""
        names = [*own, *(name for name in self._new if is_users_module(sys.modules.get(name)))]
        self._new.clear()
        return {name: sys.modules.pop(name) for name in names if name in sys.modules}

    def libraries(self) -> tuple[str, ...]:
        """The libraries that the run has imported or failed to import, which is better done before the next run."""
        aliased = "ftray.compat" in sys.modules and sys.modules["ftray.compat"].is_installed()
        return ((ALIAS,) if aliased else ()) + tuple(x for x in self._asked if x not in self._before and _is_library(x))


def _is_library(name: str) -> bool:
    top = name.partition(".")[0]
    if top in sys.modules:
        return name in sys.modules and not is_users_module(sys.modules[top])
    found = PathFinder.find_spec(top)
    return name == top and found is not None and found.origin is not None and not is_users(found.origin)
