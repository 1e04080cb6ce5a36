"""Finds out which processes can reach the target of a write, or the source of a read.

Role: shell. `survey` looks into a target as a pickler would. `Folders` asks the nodes whether they see a folder. For a
write it must be the program's own and no copy, so it gets a marker file until the computation ends.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

from ftray.api.context import nodes
from ftray.api.entry import get_core
from ftray.api.objects import get, wait
from ftray.api.strategies import NodeAffinitySchedulingStrategy
from ftray.api.task_function import RemoteFunction
from ftray.base import system
from ftray.base.origins import is_users_module
from ftray.base.serialization.pickler import ValuePickler
from ftray.exceptions import FtrayError
from ftray.owner.shell.objects.refs import unreported

PROBE_TIMEOUT_S = 30.0
"""A node that has not answered by then counts as one that does not see the folder."""
_IN_ONE_PROCESS = frozenset(("BytesIO", "KVStore", "MemoryFileSystem", "MemoryStore", "StringIO", "ZipStore"))
"""The classes, besides arrays, whose copies do not share their writes."""


@dataclass(slots=True)
class Survey:
    is_bound: bool = False
    """Whether only the process that has the target can write to it."""
    has_memory_files: bool = False
    """Whether it has fsspec's file system in memory, whose pickle lacks the files."""
    is_zarr: bool = False
    folders: set[str] = field(default_factory=set)
    """The folders of the local files that it names."""


class _Surveyor(ValuePickler):
    def __init__(self) -> None:
        super().__init__(io.BytesIO())
        self.found = Survey()
        self.has_url = False

    def persistent_id(self, part: Any) -> Any:
        if isinstance(part, str | PurePath):
            path = os.fspath(part)
            self.has_url |= "://" in path
            is_absolute = os.path.isabs(path) and path != os.sep and (path.count(os.sep) > 1 or os.path.isdir(path))
            if isinstance(part, PurePath) or is_absolute or os.path.isfile(path):
                self.found.folders.add(path if os.path.isdir(path) else os.path.dirname(path) or os.curdir)
            return None if part is path else 0
        self.found.is_zarr |= str(type(part).__module__).startswith("zarr.")
        self.found.has_memory_files |= type(part).__name__ == "MemoryFileSystem"
        arrays = getattr(sys.modules.get("numpy"), "ndarray", ())
        if isinstance(part, (arrays, bytearray)) or type(part).__name__ in _IN_ONE_PROCESS:
            self.found.is_bound = True
            return 0
        return None


def survey(target: Any) -> Survey:
    """An object of the user's class that names no file or URL is taken to keep its data itself."""
    surveyor = _Surveyor()
    found = surveyor.found
    try:
        surveyor.dump(target)
    except Exception:
        found.is_bound = True
    found.folders = set(filter(os.path.isdir, found.folders))
    found.is_bound |= is_users_module(type(target).__module__) and not (found.folders or surveyor.has_url)
    return found


def sees(paths: tuple[str, ...]) -> bool:
    return all(map(os.path.exists, paths))


def check_paths(paths: tuple[str, ...]) -> None:
    """Runs before a task, which may be on a node that has joined since the others were asked."""
    if missing := [path for path in paths if not os.path.exists(path)]:
        raise FtrayError(
            f"a Dask task has not run, because {system.hostname()} does not share the folder of {missing[0]!r} with "
            "the program. Use storage that all nodes share"
        )


@dataclass(slots=True, frozen=True)
class Access:
    """Who sees some folders."""

    node_ids: tuple[str, ...] | None = None
    """The nodes with CPUs that do. None: all nodes do."""
    paths: tuple[str, ...] = ()
    """What a further node must see."""


class Folders:
    """The answers for one computation, whose tasks have these options."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._environment = {name: options[name] for name in options.keys() & {"runtime_env"}}
        self._known: dict[object, Access] = {}
        self._markers: list[str] = []

    def access_to(self, targets: list[Survey], sources: list[Survey]) -> Access:
        if any(each.is_bound for each in targets) or any(each.has_memory_files for each in sources):
            return Access(())
        written = frozenset(folder for each in targets for folder in each.folders)
        read = frozenset(folder for each in sources for folder in each.folders)
        if (written, read) not in self._known:
            self._known[written, read] = self._ask(sorted(written), sorted(read)) if written or read else Access()
        return self._known[written, read]

    def _ask(self, written: list[str], read: list[str]) -> Access:
        live = [node for node in nodes() if node["Alive"]]
        if not get_core().is_client and not any(node["Endpoint"].startswith("tcp:") for node in live):
            return Access()  # No other machine can join.
        paths = (*filter(None, map(self._mark, written)), *read)
        probe = RemoteFunction(sees, {**self._environment, "num_cpus": 0})
        asked = {}
        for node in live:
            there = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
            asked[unreported(probe.options(scheduling_strategy=there).remote(paths))] = node
        seeing = []
        for ref in wait(list(asked), num_returns=len(asked), timeout=PROBE_TIMEOUT_S)[0]:
            with suppress(FtrayError):
                seeing += [asked[ref]] if get(ref) else []
        if len(seeing) == len(live):
            return Access(None, paths)
        return Access(tuple(node["NodeID"] for node in seeing if node["Resources"].get("CPU")))

    def _mark(self, folder: str) -> str | None:
        """None for a folder into which this process cannot write, and which is therefore not its target."""
        marker = os.path.join(folder, f".ftray-{os.urandom(8).hex()}")
        try:
            open(marker, "x").close()
        except OSError:
            return None
        self._markers.append(os.path.abspath(marker))
        return marker

    def close(self) -> None:
        while self._markers:
            with suppress(OSError):
                os.remove(self._markers.pop())
