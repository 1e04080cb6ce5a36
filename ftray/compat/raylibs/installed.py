"""Finds the installed Ray without running any of its code."""

from __future__ import annotations

import os
import re
from importlib.machinery import PathFinder
from typing import NamedTuple

from ftray.compat.api_version import RAY_VERSION


class InstalledRay(NamedTuple):
    folder: str
    version: str
    commit: str


in_use: list[InstalledRay] = []
"""The installed Ray that is in use, if any. Once a module is loaded, all others come from the same Ray, even if
`sys.path` changes."""


def installed_ray() -> InstalledRay | None:
    """The Ray that `import ray` would load without the alias."""
    if in_use:
        return in_use[0]
    spec = PathFinder.find_spec("ray")
    if spec is None or spec.origin is None or spec.submodule_search_locations is None:
        return None
    folder = os.path.dirname(spec.origin)
    for file in ("_version.py", "__init__.py"):  # the latter in old releases
        try:
            with open(os.path.join(folder, file), encoding="utf-8", errors="replace") as source:
                found = dict(re.findall(r"^_*(version|commit)_* = [\"']([\w.+-]+)[\"']", source.read(), re.MULTILINE))
        except OSError:
            continue
        if "version" in found:
            return InstalledRay(folder, found["version"], found.get("commit", ""))
    return None


def reported_ray() -> InstalledRay:
    """What `ray.__version__` describes: the installed Ray, or without one the release whose API ftray has."""
    return installed_ray() or InstalledRay("", RAY_VERSION, "")
