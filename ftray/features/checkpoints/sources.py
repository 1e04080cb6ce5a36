"""Finds the source of the user's modules, as it is on disk now or as this process has loaded it.

Role: shell; it reads the real file system, and imports nothing.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from functools import cache, lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from typing import NamedTuple

from ftray.base.origins import file_of
from ftray.features.checkpoints import packages
from ftray.features.checkpoints.outline import Outline
from ftray.features.checkpoints.packages import read


class Loaded(NamedTuple):
    """A module of the user."""

    path: str
    source: bytes | None
    """None if it is not known what the process has executed."""


outline_of = lru_cache(maxsize=4096)(Outline)


class Modules:
    """One view of the modules; `find` is a `reach.Find`. Those in `loaded` are not read from disk. `paths` has the
    files of modules that were loaded by path, and `otherwise` those to use if no import finds a module."""

    def __init__(
        self,
        loaded: Mapping[str, Loaded] | None = None,
        paths: Mapping[str, str] | None = None,
        otherwise: Mapping[str, str] | None = None,
    ) -> None:
        self._loaded = loaded or {}
        self._paths = paths or {name: each.path for name, each in self._loaded.items()}
        self._otherwise = otherwise or {}
        self.find = cache(self._find)
        self.locate = cache(self._locate)
        self.places: dict[str, str] = {}
        """The locations of the installed packages that were found, except Python's and ftray's."""
        self.unknown: set[str] = set()
        """The modules that were found, but whose source was not."""

    def _find(self, module: str) -> Outline | str | None:
        top = module.partition(".")[0]
        parent = module.rpartition(".")[0]
        if top in ("ftray", "__main__"):  # What a task uses of the main program travels with it.
            return top
        if parent and isinstance(package := self.find(parent), str):
            return package
        loaded = self._loaded.get(module)
        path = self.path_of(module)
        if path is None:
            return None
        if packages.is_exempt(module, path):
            return top
        if path and (installed := packages.installed_root(module, path)) is not None:
            self.places[installed[0]] = installed[1]
            return installed[0]
        source = loaded.source if loaded is not None else read(path) if path else b""
        if source is None:
            self.unknown.add(module)
        return outline_of(module, source or b"", not path or os.path.basename(path).startswith("__init__."))

    def path_of(self, module: str) -> str | None:
        """Empty for a module without a file."""
        if module in self._paths:
            return self._paths[module]
        found = self.locate(module)
        return self._otherwise.get(module) if found is None else found[0]

    def importable(self, module: str) -> str | None:
        """The file that an import would load if the module were not loaded."""
        found = self._search(module)
        return None if found is None else found[0]

    def _locate(self, module: str) -> tuple[str, list[str]] | None:
        """The file that an import would load, and the folders of its submodules."""
        if (loaded := sys.modules.get(module)) is not None and (file := file_of(loaded)):
            return file, list(vars(loaded).get("__path__") or ())
        return self._search(module)

    def _search(self, module: str) -> tuple[str, list[str]] | None:
        parent, _, name = module.rpartition(".")
        spec: ModuleSpec | None = None
        try:
            if not parent:  # Finders after the path's, such as the worker's own, are tried too.
                spec = next(filter(None, (finder.find_spec(name, None) for finder in list(sys.meta_path))), None)
            elif (around := self.locate(parent)) is not None and around[1]:
                spec = PathFinder.find_spec(name, around[1])
            if spec is None:
                return None
            return (spec.origin or "") if spec.has_location else "", list(spec.submodule_search_locations or ())
        except Exception:  # an invalid name, or an import hook that fails
            return None
