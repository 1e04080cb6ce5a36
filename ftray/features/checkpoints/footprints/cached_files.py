"""Finds the files whose content stays in a worker, so that later tasks depend on them without opening them.

Role: shell. A file is *cached* if a module of the user reads it while it is imported, or if a task reads it and then
changes a *holder*: a global, a class or a function's own state, which the code on the stack of the read names. That
covers `functools.cache`, a dict of loaded models, a template engine, and a connection that stays open. A later task
depends on the file if its code can reach that statement or holder.

Rejected: charging each file to all tasks that reach the code which has read it (with a shared `load(path)`, an edit of
one input would rerun all calls).
"""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from ftray.base import system
from ftray.base.origins import is_users_module
from ftray.base.serialization.reached_code import container_type
from ftray.features.checkpoints.footprints.file_events import Origin, Stack
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.records import File, Footprint
from ftray.features.checkpoints.footprints.task_files import Access, TaskFiles, Use
from ftray.features.checkpoints.watching import Place

CACHED_MAX = 200
"""The most files for one holder or statement, since the record of each later call has all of them."""
TOO_MANY_CACHED = f"used a cache of more than {CACHED_MAX} files, and the further ones were not checked"
TRIALS_MAX = 3
"""A stack whose reads have changed no holder in this many tasks is no longer examined."""
OBJECTS_MAX = 300
ITEMS_MAX = 64
"""A larger container is compared by its length."""
_UNCHANGING = frozenset(("ftray", "logging", "loguru", "pathlib", "pandas", "re", "threading", "typing", "_io", "_abc"))
"""The packages whose objects change only for their own bookkeeping."""


class Cache(NamedTuple):
    """The ways in which a task can reach cached files."""

    names: frozenset[str]
    places: frozenset[Place]
    function: str
    """The task that has filled the cache; empty for an import."""
    has_arguments: bool
    """The files were among that task's arguments. Other calls of its function name their own, and do not inherit."""


class _Holder(NamedTuple):
    variables: dict[str, Any]
    name: str
    place: Place
    shape: list[int]


@dataclass(slots=True)
class _Reads:
    """The reads from one stack during the running task."""

    files: TaskFiles
    statement: Place | None
    """The module's statement, if they are part of an import."""
    paths: set[bytes] = field(default_factory=set)
    holders: list[_Holder] = field(default_factory=list)
    """As they were at the first read."""


class CachedFiles:
    def __init__(self, roots: Roots) -> None:
        self._roots = roots
        self._reads: dict[tuple[Stack, bool], _Reads] = {}
        self._trials: Counter[Stack] = Counter()
        self._written: set[bytes] = set()
        self._incomplete: set[Cache] = set()
        self.caches: dict[Cache, dict[File, None]] = {}

    def examines(self, origin: Origin) -> bool:
        return bool(origin.frames) and self._trials.get(origin.stack, 0) < TRIALS_MAX

    def add(self, access: Access, origin: Origin, function: Any, is_argument: bool) -> None:
        """`function` is that of the running task, whose closure and defaults can hold files too."""
        stack = origin.stack
        reads = self._reads.get((stack, is_argument))
        writes = access.use in (Use.WRITE, Use.APPEND)
        if reads is None:
            statement = _place_of(origin.frames[-1]) if origin.is_import else None
            reads = self._reads[stack, is_argument] = _Reads(TaskFiles(self._roots, system.wall_time()), statement)
        if not writes and not reads.holders:  # A library's loader may write a lock file before it reads.
            reads.holders = _holders(origin, function)
        if len(reads.paths) <= CACHED_MAX:
            reads.paths.add(access.path)
            reads.files.add(access)
            if writes:
                self._written.add(self._roots.name_of(access.path)[0])

    def settle(self, function: str, has_ended: bool) -> None:
        """Decides which of the running task's reads have filled a cache."""
        for (stack, has_arguments), reads in list(self._reads.items()):
            changed = [each for each in reads.holders if _shape(each.variables.get(each.name)) != each.shape]
            places = {each.place for each in changed} | ({reads.statement} if reads.statement else set())
            if places:
                names = frozenset(name for each in changed for name in _names_of(each))
                cache = Cache(names, frozenset(places), "" if reads.statement else function, has_arguments)
                files = self.caches.setdefault(cache, {})
                if len(files) <= CACHED_MAX:
                    files.update((x, None) for x in reads.files.take(()).files if x.name not in self._written)
                if max(len(files), len(reads.paths)) > CACHED_MAX:
                    self._incomplete.add(cache)
                self._trials[stack] = 0 if len(files) <= CACHED_MAX else TRIALS_MAX
            elif has_ended:
                self._trials[stack] += 1
            if has_ended or reads.statement:
                self._reads.pop((stack, has_arguments), None)
        if has_ended:
            self._written.clear()

    @property
    def is_settled(self) -> bool:
        return not self._reads

    def footprints(self, is_reached: Callable[[Cache], bool]) -> Iterable[Footprint]:
        for cache, files in list(self.caches.items()):
            if files and is_reached(cache):
                yield Footprint(tuple(files), caveats=(TOO_MANY_CACHED,) if cache in self._incomplete else ())


def _place_of(frame: FrameType) -> Place:
    return str(frame.f_globals.get("__name__")), frame.f_lineno or 0


def _names_of(holder: _Holder) -> list[str]:
    """The holder's name, and that of its definition if it was imported under another."""
    value = holder.variables.get(holder.name)
    is_definition = type(value) in (FunctionType, type) or type(value).__name__ == "_lru_cache_wrapper"
    names = [holder.name, getattr(value, "__name__", "") if is_definition else ""]
    return [name for name in names if name]


def _holders(origin: Origin, function: Any) -> list[_Holder]:
    holders = [] if origin.is_import else [_Holder({"": function}, "", ("", 0), _shape(function))]
    for frame in origin.frames[:-1] if origin.is_import else origin.frames:
        names = frame.f_code.co_names
        modules: list[Any] = [frame.f_globals.get(name, sys.modules.get(name)) for name in names]
        own = [vars(each) for each in modules if issubclass(type(each), ModuleType) and is_users_module(each.__name__)]
        for variables in (frame.f_globals, *own):
            holders += [_Holder(variables, name, _place_of(frame), _shape(variables.get(name))) for name in names]
    return holders


def _shape(holder: Any) -> list[int]:
    """The identities and lengths of the first objects that a value refers to. Runs none of their code."""
    shape = []
    seen = set()
    ahead = [holder]
    for value in ahead:
        shape.append(identity := id(value))
        if identity in seen:
            continue
        seen.add(identity)
        length = _length(value)
        shape.append(length)
        if length <= ITEMS_MAX and len(ahead) < OBJECTS_MAX:
            ahead += _parts(value)[:OBJECTS_MAX]
    return shape


def _length(value: Any) -> int:
    return 0 if (base := container_type(value)) is None else int(base.__len__(value))


def _parts(value: Any) -> list[Any]:
    kind = type(value)
    if kind is FunctionType:
        own = [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
        if is_users_module(str(value.__globals__.get("__name__"))):
            own += [value.__globals__[name] for name in value.__code__.co_names if name in value.__globals__]
        return own
    if issubclass(kind, type):
        is_own = is_users_module(str(value.__module__))
        return [each for name, each in list(vars(value).items()) if not name.endswith("__")] if is_own else []
    if issubclass(kind, ModuleType | CodeType | FrameType) or str(kind.__module__).partition(".")[0] in _UNCHANGING:
        return []
    return gc.get_referents(value)
