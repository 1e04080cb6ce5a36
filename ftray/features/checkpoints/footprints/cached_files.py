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

Rejected: charging all files of a worker to all its later calls (an edit of one input would rerun most of them).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from pathlib import PurePath
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from ftray.base import system
from ftray.features.checkpoints.footprints.holders import OF_ACTOR, Holders, How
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


class _Key(NamedTuple):
    """A cache with neither a holder nor a module nor a function concerns all calls."""

    holder: str = ""
    module: str = ""
    function: str = ""
    is_passing: bool = False
    """The holder is a number, or has been replaced before. So it is a counter or the last call's scratch value, or has
    been read anew, and only the files of its latest change count."""


class _Cache:
    def __init__(self) -> None:
        self.common = Union()
        self.footprint = Footprint()
        self.named: dict[bytes, dict[File, None]] = {}
        """The files that were named in the arguments of their calls, by the part of their paths that was named."""
        self._first: list[File] | None = None
        """The files of the first call, while they do not count for all."""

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
        return self._caches.get(key) or self._caches.setdefault(key, _Cache())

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
            passing = {name for name, how in changes if how is How.NUMBERS or (how is How.REPLACED and name in filled)}
            for key in [key for key in self._caches if key.is_passing and key.holder in passing]:
                del self._caches[key]
            for function in {reader.name for reader in readers}:
                calls = [reader for reader in readers if reader.name == function]
                footprint = joined([call.files.inherited() for call in calls if call.files is not None])
                named = _names_in([argument for call in calls for argument in call.arguments])
                for holder, how in changes:
                    may_be_baseline = how is How.REPLACED or not self.holders.is_library_object_of_actor(holder)
                    self._cache(_Key(holder, "", function, holder in passing)).add(footprint, named, may_be_baseline)

    def footprints(self, call: Call) -> Iterator[Footprint]:
        """The cached files on which a call depends."""
        reached = call.reached() or Reached(frozenset(), frozenset())
        for key, cache in list(self._caches.items()):
            if key.function == call.name:
                names: Iterable[bytes] = _names_in(call.arguments) & cache.named.keys() if cache.named else ()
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
