"""Finds the files whose content stays in a worker, so that later calls depend on them without opening them.

Role: shell. The kernel reports a read once, and cannot say where its content went. So the files of these are *cached*:

| who has used the files | the calls that depend on them |
| --- | --- |
| a setup hook, or an actor's constructor | all |
| a module of the user, while it is imported | those whose code reaches that module |
| a call that has also changed a *holder* (`holders.py`) | its function's, and those whose code names the holder |
| any earlier call, since a package may have kept what it has read | those whose arguments name the file |

A call that fills a cache usually reads an input of its own too. So if its arguments name a file, other calls of its
function depend on that file only if theirs do. The first call is an exception, since its input may be everybody's
baseline: that file counts for all, unless other files explain the change and no later call changes the holder. A
library's object in an actor is no baseline, because a model sets itself up in its first call.

A table whose keys name the files is another exception, since a call may look up any of them, such as the day before its
own. All files of a dict then count. A cached function counts its lookups, so its files all count only for a call that
has made more lookups than its arguments explain.

Rejected: charging all files of a worker to all its later calls (an edit of one input would rerun most of them).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from pathlib import PurePath
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from ftray.base import system
from ftray.base.serialization.reached_code import CACHED_FUNCTION
from ftray.features.checkpoints.footprints.holders import OF_ACTOR, Change, Holders, How, tables_in
from ftray.features.checkpoints.footprints.listener import PATH_BYTES_MAX, READ, Event
from ftray.features.checkpoints.footprints.records import FILES_MAX, File, Footprint, Kind, Union, joined
from ftray.features.checkpoints.footprints.task_files import TaskFiles
from ftray.features.checkpoints.reach import Reached
from ftray.owner.shell.runtime.current_directory import current_directory

CACHED_MAX = 2_000
"""The most files of one cache, since the record of each later call has all of them."""
TOO_MANY_CACHED = f"it has used a cache of more than {CACHED_MAX:,} files"


class Call(Protocol):
    name: str
    """Identifies its function."""
    arguments: Sequence[Any]
    files: TaskFiles | None
    reached: Callable[[], Reached | None]
    """Returns None if that is not known."""
    lookups: dict[int, int]
    """What `CachedFiles.lookups` has returned at its start."""


class _Key(NamedTuple):
    """A cache with neither a holder nor a module nor a function concerns all calls."""

    holder: str = ""
    module: str = ""
    function: str = ""
    places: frozenset[int] = frozenset()
    """Not empty if only these numbers in the holder have changed, or if it has been replaced before. It may be a
    counter or a scratch value, or have been read anew. So the files count until all these places change again."""


class _Cache:
    def __init__(self, places: frozenset[int]) -> None:
        self.places = places
        """The places of its key that have not changed again."""
        self.common = Union()
        self.footprint = Footprint()
        self.named: dict[bytes, dict[File, None]] = {}
        """The files that were named in the arguments of their calls, by the part of their paths that was named."""
        self._first: list[File] | None = None
        """The files of the first call, while they do not count for all."""
        self._is_dict_of_files = False
        self.functions: WeakKeyDictionary[Any, set[bytes]] = WeakKeyDictionary()
        """The cached functions in the holder whose keys name files, each with those names."""

    def add_tables(self, tables: Iterable[tuple[Any, list[Any]]], named: Set[bytes]) -> None:
        """Looks for the files that a call's arguments have `named` among the keys of the holder's tables."""
        for table, keys in tables:
            names = {name for name in _names_in(keys) & named if name in self.named or name + b"/" in self.named}
            if names and type(table) is CACHED_FUNCTION:
                self.functions.setdefault(table, set()).update(name.removesuffix(b"/") for name in names)
            elif names:
                self._is_dict_of_files = True

    def names_used_by(self, call: Call) -> Iterable[bytes]:
        """The keys of `named` that count for a call of the function that has filled the cache."""
        names = _names_in(call.arguments) if self.named else set()
        has_looked_further = self._is_dict_of_files or any(
            _lookups_of(function) - call.lookups.get(id(function), 0) > len(names & keys)
            for function, keys in list(self.functions.items())
        )
        return list(self.named) if has_looked_further else names & self.named.keys()

    def add(self, footprint: Footprint, named: Set[bytes] = frozenset(), may_be_baseline: bool = True) -> None:
        if self.footprint.unchecked:
            return
        common, own = [], []
        for file in footprint.files:
            *folders, last = file.name.split(b"/")
            if name := next(filter(named.__contains__, (last, *(x + b"/" for x in reversed(folders)))), None):
                self.named.setdefault(name, {})[file] = None
                own.append(file)
            else:
                common.append(file)
        if self._first is not None or not may_be_baseline:
            common += self._first or ()
            self._first = []
        elif any(file.kind in (Kind.INPUT, Kind.CACHED) for file in common):
            self._first = own
        else:
            common += own
            self._first = []
        self.common.add(replace(footprint, files=tuple(common)))
        self.footprint = _bounded(self.common.footprint())


def _lookups_of(function: Any) -> int:
    info = function.cache_info()
    return int(info.hits + info.misses)


def _bounded(footprint: Footprint) -> Footprint:
    return footprint if len(footprint.files) <= CACHED_MAX else Footprint(unchecked=TOO_MANY_CACHED)


class CachedFiles:
    def __init__(self) -> None:
        self.holders = Holders()
        self._caches: dict[_Key, _Cache] = {}
        self._reads: dict[str, Event] = {}
        """The latest read of each file."""
        self.lock = system.RLock()

    def __bool__(self) -> bool:
        return bool(self._caches)

    def _cache(self, key: _Key) -> _Cache:
        return self._caches.get(key) or self._caches.setdefault(key, _Cache(key.places))

    def lookups(self) -> dict[int, int]:
        """How often each cached function with files has been called, by its id."""
        return {id(each): _lookups_of(each) for cache in list(self._caches.values()) for each in list(cache.functions)}

    def keep(self, files: TaskFiles, module: str = "", function: str = "") -> None:
        """Keeps the files of an import, of the unpickling of a function, or for all calls."""
        if files and (footprint := files.inherited()) != Footprint():
            with self.lock:
                self._cache(_Key("", module, function)).add(footprint)

    def note_reads(self, files: TaskFiles) -> None:
        if len(self._reads) > FILES_MAX:
            self._reads = dict(list(self._reads.items())[FILES_MAX // 2 :])
        for use in list(files.uses.values()):
            if use.operations & READ:
                self._reads[os.fsdecode(use.path)] = 0, True, READ, use.path, use.directory, use.before, b"", b""

    def add_named_reads(self, call: Call) -> None:
        """Gives a call the earlier reads of the files that its arguments name, and that it has not opened."""
        if self._reads and (files := call.files) is not None:
            for text in _texts_in(call.arguments):
                spelled = str(text)
                if len(spelled) < PATH_BYTES_MAX and (event := self._reads.get(_absolute(spelled))):
                    if (use := files.uses.get(event[3])) is None or use.operations < READ:
                        files.add(event)

    def on_import(self, module: str, files: TaskFiles) -> None:
        if module in sys.modules:
            self.holders.add_module(module)
        self.keep(files, module)

    def settle(self, readers: Sequence[Call]) -> None:
        """Decides whether the running calls that have used files have filled a cache."""
        with self.lock:
            reached = [each.reached() for each in {each.name: each for each in readers}.values()]
            changes = self.holders.changes([each and each.names for each in reached])
            if not changes:
                return
            filled = {key.holder for key in self._caches}
            passing = [x for x in changes if x.how is How.NUMBERS or (x.how is How.REPLACED and x.holder in filled)]
            for change in passing:
                self._supersede(change)
            for function in {reader.name for reader in readers}:
                calls = [reader for reader in readers if reader.name == function]
                footprint = joined([call.files.inherited() for call in calls if call.files is not None])
                texts = _texts_in([argument for call in calls for argument in call.arguments])
                named = _names_in(texts)
                for change, values in changes.items():
                    holder, how, places = change
                    may_be_baseline = how is How.REPLACED or not self.holders.is_library_object_of_actor(holder)
                    cache = self._cache(_Key(holder, "", function, places if change in passing else frozenset()))
                    cache.add(footprint, named, may_be_baseline)
                    if cache.named:
                        cache.add_tables(tables_in(values, texts), named)

    def _supersede(self, change: Change) -> None:
        for key, cache in list(self._caches.items()):
            if key.places and key.holder == change.holder:
                cache.places -= change.places
                if not cache.places:
                    del self._caches[key]

    def footprints(self, call: Call) -> Iterator[Footprint]:
        """The cached files on which a call depends."""
        reached = call.reached() or Reached(frozenset(), frozenset())
        for key, cache in list(self._caches.items()):
            if key.function == call.name:
                names = cache.names_used_by(call)
            elif (
                key == _Key()
                or key.holder.startswith(OF_ACTOR)
                or key.holder in reached.names
                or key.module in reached.modules
            ):
                names = list(cache.named)
            else:
                continue
            yield cache.footprint
            if names:
                yield _bounded(Footprint(tuple(file for name in names for file in list(cache.named[name]))))


def _absolute(path: str) -> str:
    return os.path.normpath(path if path.startswith("/") else f"{current_directory()}/{path}")


def _texts_in(arguments: Sequence[Any]) -> list[str | PurePath]:
    """The strings and paths among the arguments, and in their lists and dicts."""
    values = list(arguments)
    for argument in arguments:
        if type(argument) in (list, tuple, dict):
            values += argument.values() if type(argument) is dict else argument
    return [value for value in values if type(value) is str or issubclass(type(value), PurePath)]


def _names_in(arguments: Sequence[Any]) -> set[bytes]:
    """The last parts of these. What looks like a path may also name a folder, which ends with a slash."""
    names: set[bytes] = set()
    for value in _texts_in(arguments):
        _, slash, last = str(value)[-1024:].rstrip("/").encode(errors="replace").rpartition(b"/")
        names.update((last, last + b"/") if slash or type(value) is not str else (last,))
    return names
