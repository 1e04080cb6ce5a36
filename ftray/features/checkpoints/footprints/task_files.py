"""Decides which of the files that one task has touched are its inputs, and hashes them.

Role: shell, in the task's worker. The task's threads may add to it at any time.

| the task | the file counts |
| --- | --- |
| opens it for reading | as it was at that moment |
| only *names* it: an argument, a word of a command, a database | unless it has changed since: the task has written it |
| opens it for writing, creates it, or renames another to it | only if the task returns its path |

A small file is hashed at once, since the task may delete it. A large one is hashed afterwards, when it is in the page
cache and the task's timeout is stopped.
"""

from __future__ import annotations

import enum
import os
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple, TypeVar

from ftray.features.checkpoints.footprints import contents
from ftray.features.checkpoints.footprints.contents import State, state_of
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.records import FILES_MAX, TOO_MANY_FILES, File, Footprint, Kind

SMALL_BYTES = 1 << 20
SMALL_DATABASE_BYTES = 16 << 20
"""A reader may rewrite a database from its log, and only the content tells that from a write."""
RECHECKED_MAX = 64
"""The most named files that are checked for changes each time that a task saves its progress or yields."""
SHARED_DATABASE = "written to an existing database and returned its path, and its content was not checked"
T = TypeVar("T")


class Use(enum.Enum):
    READ = enum.auto()
    NAME = enum.auto()
    WRITE = enum.auto()
    APPEND = enum.auto()


class Access(NamedTuple):
    path: bytes
    """The absolute path."""
    was_relative: bool
    use: Use
    kind: Kind = Kind.INPUT
    patterns: tuple[str, ...] = ()


@dataclass(slots=True)
class _Seen:
    access: Access
    name: bytes
    root: bytes
    state: State | None
    digest: bytes = b""
    names: set[bytes] | None = None
    """The entries of a listed folder."""


class TaskFiles:
    def __init__(self, roots: Roots, started_s: float) -> None:
        self._roots = roots
        self._started_ns = int(started_s * 1e9)
        self._seen: dict[tuple[bytes, Kind, tuple[str, ...]], _Seen] = {}
        self._named: dict[bytes, _Seen] = {}
        self._written: dict[bytes, Use] = {}
        self._written_in: dict[bytes, set[bytes]] = defaultdict(set)
        self._read_in: set[bytes] = set()
        """The folders below which the task has read or named something."""
        self._new: deque[_Seen] = deque()
        self._newly_written: deque[bytes] = deque()
        self._caveats: deque[str] = deque()
        self._bytes_left = contents.HASHED_BYTES_MAX
        self._is_full = False
        self.arguments: set[bytes] = set()

    # --- while the task runs ------------------------------------------------------------------------------------------

    def add_arguments(self, texts: Iterable[str]) -> None:
        for access in self._accesses(texts):
            self.arguments.add(access.path)
            self._add_input(access)

    def _accesses(self, texts: Iterable[str]) -> Iterator[Access]:
        for text in texts:
            with suppress(OSError, UnicodeError):
                path = os.fsencode(os.path.abspath(text))
                if not self._roots.is_ignored(path, by_library=False):
                    yield Access(path, not text.startswith("/"), Use.NAME)

    def add(self, access: Access) -> None:
        if access.use in (Use.WRITE, Use.APPEND):
            self._add_written(access.path, access.use)
        elif not self._is_full:
            self._mark_folders(access.path)
            self._add_input(access)

    def add_related(self, footprint: Footprint) -> None:
        """Takes note of what subtasks, or earlier attempts, have read and written."""
        for file in footprint.files:
            self._mark_folders(os.path.normpath(self._roots.path_of(file.name, file.root)))
        for name in footprint.written:
            self._add_written(os.path.normpath(self._roots.path_of(name)), Use.WRITE)

    def _mark_folders(self, path: bytes) -> None:
        while (path := path.rpartition(b"/")[0]) and path not in self._read_in:
            self._read_in.add(path)

    def _add_written(self, path: bytes, use: Use) -> None:
        if path not in self._written and len(self._written) < FILES_MAX:
            self._written[path] = use
            self._newly_written.append(self._roots.name_of(path)[0])
            if (named := self._named.pop(path, None)) is not None:
                self._newly_written.append(named.name)
            folder, entry = os.path.split(path)
            self._written_in[folder].add(entry)

    def _add_input(self, access: Access) -> None:
        path = access.path
        key = path, access.kind, access.patterns
        if (access.use is Use.READ or key not in self._seen) and (named := self._named.pop(path, None)) is not None:
            if self._has_changed(named):  # The task reads what its subprocess or a library has written.
                self._add_written(path, Use.WRITE)
            elif named.access.kind is access.kind and named.state is not None and not named.state.is_folder:
                named.access = access
            else:
                self._seen.pop((path, named.access.kind, ()), None)
                named.state = None  # This access says more, and replaces it.
        if key in self._seen or path in self._written:
            return
        if len(self._seen) >= FILES_MAX:
            self._is_full = True
            self._caveats.append(TOO_MANY_FILES)
            return
        seen = _Seen(access, *self._roots.name_of(path, access.was_relative), state_of(path, access.kind))
        if seen.state is None and access.use is Use.READ and os.path.exists(path):  # a device, or a FIFO
            return
        self._look_at(seen)
        self._seen[key] = seen
        self._new.append(seen)
        if access.use is Use.NAME:
            self._named[path] = seen

    def _look_at(self, seen: _Seen) -> None:
        path, _, _, kind, patterns = seen.access
        if seen.state is None:
            return
        small_bytes = SMALL_DATABASE_BYTES if kind is Kind.DATABASE else SMALL_BYTES
        try:
            if kind is Kind.LISTING:
                seen.names = contents.names_in(path, patterns)
            elif not seen.state.is_folder and seen.state.size <= small_bytes:
                seen.digest = contents.file_digest(path, kind, seen.state, sampled=False)
        except OSError as error:
            self._on_error(error)

    def _on_error(self, error: OSError) -> None:
        """What cannot be hashed counts as changed, unless its stamp is the same."""
        if isinstance(error, contents.TooLargeError):
            self._caveats.append("used a folder that has too many entries to be checked")

    def _has_changed(self, seen: _Seen) -> bool:
        path, _, _, kind, _ = seen.access
        before = seen.state
        now = state_of(path, kind)
        if before is None or now is None:
            return now is not None
        if before.is_folder or now.stamp == before.proof:
            return False
        if not seen.digest or (now.stamp != before.stamp and kind is not Kind.DATABASE):
            return now.stamp != before.stamp
        try:
            return contents.file_digest(path, kind, now, now.size > SMALL_DATABASE_BYTES) != seen.digest
        except OSError:
            return True

    # --- afterwards ---------------------------------------------------------------------------------------------------

    def take(self, returned: Iterable[str] | None, may_read_unseen: bool = True) -> Footprint:
        """What is new since the last call. `returned` has the paths in the result, or is None if the task goes on.
        Named folders count only if the task's code `may_read_unseen`, that is, without audit events."""
        for seen in list(islice(self._named.values(), RECHECKED_MAX if returned is None else None)):
            if self._has_changed(seen):
                is_shared = seen.access.kind is Kind.DATABASE and seen.state is not None
                self._add_written(seen.access.path, Use.APPEND if is_shared else Use.WRITE)
        new = [seen for seen in drain(self._new) if seen.access.path not in self._written]
        files = [self._input(seen, may_read_unseen) for seen in new]
        for access in self._accesses(returned) if returned else ():
            with suppress(OSError):
                files += self._outputs(access)
        return Footprint(
            tuple(filter(None, files)), caveats=tuple(drain(self._caveats)), written=tuple(drain(self._newly_written))
        )

    def _input(self, seen: _Seen, may_read_unseen: bool) -> File | None:
        path, _, use, kind, _ = seen.access
        state = seen.state
        if state is None:
            return File(Kind.ABSENT, seen.name, seen.root, 0, b"") if use is Use.READ else None
        if kind is Kind.LISTING:
            return self._listing(seen, state)
        if state.is_folder:
            return self._tree(seen) if use is Use.NAME and may_read_unseen else None
        return File(kind, seen.name, seen.root, state.proof, seen.digest or self._digest(path, kind, state))

    def _digest(self, path: bytes, kind: Kind, state: State) -> bytes:
        """The hash of a file; empty if it is no longer in that state."""
        try:
            digest = contents.file_digest(path, kind, state, not self._may_hash(state.size))
        except OSError:
            return b""
        now = state_of(path, kind)
        return digest if now is not None and now.stamp == state.stamp else b""

    def _may_hash(self, size: int) -> bool:
        if size > max(self._bytes_left, SMALL_BYTES):
            return False
        self._bytes_left -= size
        return True

    def _listing(self, seen: _Seen, state: State) -> File | None:
        path = seen.access.path
        own = set(self._written_in.get(path, ()))
        is_for_output = bool(own) and path not in self._read_in and not seen.access.patterns
        if seen.names is None or is_for_output:
            return None
        digest = contents.names_digest(seen.names - own)
        patterns = seen.access.patterns
        return File(Kind.LISTING, seen.name, seen.root, state.proof, digest, b"", patterns, tuple(sorted(own)))

    def _tree(self, seen: _Seen) -> File | None:
        """A named folder counts as a whole if nothing shows what the task has done in it, and nothing there is new."""
        path = seen.access.path
        if path in self._read_in or self._written_below(path) or self._contains_job(path):
            return None
        try:
            files = contents.files_below(path)
            if not files or any(state.changed_ns >= self._started_ns for state in files.values()):
                return None
            sampled = not self._may_hash(sum(state.size for state in files.values()))
            return File(Kind.TREE, seen.name, seen.root, 0, contents.tree_digest(path, files, sampled))
        except OSError as error:
            self._on_error(error)
            return None

    def _contains_job(self, folder: bytes) -> bool:
        """Strings such as "." and "/" are seldom meant as data sets."""
        return (self._roots.working_dir + b"/").startswith(folder.rstrip(b"/") + b"/")

    def _written_below(self, folder: bytes) -> list[bytes]:
        folders = [each for each in list(self._written_in) if (each + b"/").startswith(folder + b"/")]
        return [os.path.join(each, entry) for each in folders for entry in sorted(self._written_in[each])]

    def _outputs(self, returned: Access) -> Iterator[File]:
        """The files that the task has written at or below a returned path. Raises OSError."""
        path = returned.path
        if (state := state_of(path)) is None or self._contains_job(path):
            return
        paths = self._written_below(path) if state.is_folder else [path]
        if not paths and path not in self._read_in:
            paths = list(contents.files_below(path))
        for each in paths:
            state = state_of(each)
            if state is not None and not state.is_folder and (digest := self._output_digest(each, state)) is not None:
                name, root = self._roots.name_of(each, returned.was_relative)
                yield File(Kind.OUTPUT, name, root, state.proof, digest)

    def _output_digest(self, path: bytes, state: State) -> bytes | None:
        """None if the file is no output. A database that existed before may have other writers, and a rerun for each
        of their changes would repeat the task's inserts."""
        if self._written.get(path) is Use.APPEND and (path, Kind.DATABASE, ()) in self._seen:
            self._caveats.append(SHARED_DATABASE)
            return contents.ANY_CONTENT
        return self._digest(path, Kind.OUTPUT, state) if self._is_output(path, state) else None

    def _is_output(self, path: bytes, state: State) -> bool:
        """A file to which the task has appended, such as a log, is expected to go on changing."""
        if path in self._written:
            return self._written[path] is Use.WRITE
        is_input = (path, Kind.INPUT, ()) in self._seen or (path, Kind.DATABASE, ()) in self._seen
        return not is_input and state.changed_ns >= self._started_ns - contents.TICK_NS


def drain(queue: deque[T]) -> list[T]:
    """Takes the items of a queue, to which other threads may be adding."""
    return [queue.popleft() for _ in range(len(queue))] if queue else []
