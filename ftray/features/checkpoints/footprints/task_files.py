"""Turns the kernel's events for one call into the files of its footprint.

Role: shell, in the call's worker. Events only collect while the call runs. Files are hashed afterwards, when they are
in the page cache and the task's timeout is stopped.

| the call has | the path counts |
| --- | --- |
| created, truncated, changed or removed it | as the call leaves it; not at all if it was a temporary file |
| created it as a folder | by the names that it leaves there |
| only appended to it | only in the summary, if its lines are gone |
| read it | by its content. If somebody has changed it meanwhile, it matches nothing |
| listed it | by its names, apart from those that the call has written |
| only tested for it | by its type; and a file by its size and time, if the call could see them |

A path counts as it was spelled. If it went through a link that may not last, the path to which it led counts too.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, suppress

from msgspec.structs import replace

from ftray.features.checkpoints.footprints import contents
from ftray.features.checkpoints.footprints.contents import EXISTING, State, description_of, state_of
from ftray.features.checkpoints.footprints.listener import (
    APPEND,
    LINK,
    LIST,
    MOVE,
    READ,
    STAT,
    UNSEEN,
    UPDATE,
    WRITE,
    Event,
    Stat,
)
from ftray.features.checkpoints.footprints.paths import Roots, is_transient
from ftray.features.checkpoints.footprints.records import (
    FILES_MAX,
    FOLDER,
    TOO_MANY_FILES,
    USED_NETWORK,
    File,
    Footprint,
    Kind,
)

NAME_BYTES_MAX = 256
_OF_CONNECTIONS = b"-shm", b"-wal"
_REPLACING = WRITE | MOVE
_WRITING = _REPLACING | UPDATE | APPEND


class _Use:
    """What a call has done with one path."""

    __slots__ = ("before", "directory", "is_new", "is_own", "link", "names", "operations", "path")

    def __init__(self, path: bytes, directory: bytes, before: Stat | None, is_new: bool) -> None:
        self.path = path
        self.directory = directory
        self.before = before
        self.is_new = is_new
        """The first operation has created it."""
        self.is_own = True
        """No child process has used it."""
        self.operations = 0
        self.link = b""
        self.names: bytes | None = None


class TaskFiles:
    """`is_code` says whether a path is the source of a loaded module, which the evidence about code covers."""

    def __init__(
        self, roots: Roots, is_code: Callable[[bytes], bool], unwatched: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._unwatched = unwatched
        self._roots = roots
        self._is_code = is_code
        self.uses: dict[bytes, _Use] = {}
        self._untaken: dict[bytes, _Use] = {}
        self._written_in: dict[bytes, set[bytes]] = {}
        """The names that the call or its subtasks have written, by folder."""
        self._listed: set[bytes] = set()
        self._through_links: list[Event] = []
        self._budget = contents.Budget()
        self.unchecked = ""
        self.used_network = False

    def __bool__(self) -> bool:
        return bool(self.uses or self.unchecked or self.used_network)

    @property
    def has_news(self) -> bool:
        """Whether there were events since the last `take`."""
        return bool(self._untaken or self.unchecked or self.used_network)

    def add(self, event: Event) -> None:
        _, is_own, operation, path, directory, before, detail, real = event
        if not path:
            if isinstance(detail, bytes) and operation == UNSEEN:
                self.unchecked = detail.decode()
            else:
                self.used_network = True
            return
        if (use := self.uses.get(path)) is None:
            if len(self.uses) >= FILES_MAX:
                self.unchecked = TOO_MANY_FILES
                return
            use = self.uses[path] = _Use(path, directory, before, before is None and operation & _REPLACING != 0)
        elif use.operations == LINK:
            use.before = before
        use.operations |= operation
        use.is_own &= is_own
        if operation == LINK and isinstance(detail, bytes):
            use.link = use.link or detail
        elif operation == LIST and isinstance(detail, bytes) and use.names is None:
            use.names = detail
        self._untaken[path] = use
        if real:
            self._through_links.append(event)

    def add_targets(self, of_all_links: bool) -> None:
        """Adds where the paths have led whose links are gone. A parent, or the call later on, may remove any link."""
        events, self._through_links = self._through_links, []
        for thread, is_own, operation, path, _, before, detail, real in events:
            if of_all_links or state_of(path) != state_of(real):
                self.add((thread, is_own, operation, real, b"", before, detail, b""))

    def add_related(self, footprint: Footprint) -> None:
        """Takes note of what subtasks have written, and of the files of the saved progress from which the call goes
        on."""
        of_progress = {file.name: file.root for file in footprint.files if not file.site and file.digest in EXISTING}
        for name in footprint.written:
            path = os.path.normpath(self._roots.path_of(name, of_progress.get(name, b"")))
            self._note_written(path)
            if name in of_progress:
                is_plain = not of_progress[name] and not name.startswith(b"/")
                self.add((0, True, WRITE, path, self._roots.working_dir if is_plain else b"", None, b"", b""))

    def _note_written(self, path: bytes) -> None:
        folder, _, name = path.rpartition(b"/")
        self._written_in.setdefault(folder, set()).add(name)

    # --- afterwards ---------------------------------------------------------------------------------------------------

    def take(self, has_ended: bool) -> Footprint:
        """What is new since the last call. While the call goes on, the files that it writes only have to exist."""
        uses, self._untaken = self._untaken, {}
        if has_ended and len(uses) < len(self.uses):
            uses |= {path: use for path, use in list(self.uses.items()) if use.operations & (_WRITING | LIST)}
        files, written = self._examine(uses.values(), has_ended)
        if not has_ended:
            self._listed.update(file.name for file in files if file.kind is Kind.LISTING)
        elif self._listed:  # These are replaced, since the call may have written there since.
            written += self._listed
        caveats = (USED_NETWORK,) if self.used_network else ()
        return Footprint(tuple(files), caveats=caveats, written=tuple(written), unchecked=self.unchecked)

    def inherited(self) -> Footprint:
        """The files on which later calls depend, if this one has left their content in the process."""
        uses = [
            use
            for use in list(self.uses.values())
            if use.operations & READ or not use.operations & _REPLACING or use.path.startswith(self._roots.downloads)
        ]
        files, written = self._examine(uses, has_ended=True)
        own = set(written)
        kept = [
            replace(file, kind=Kind.CACHED) if file.kind is Kind.OUTPUT else file
            for file in files
            if file.name not in own or file.kind in (Kind.OUTPUT, Kind.UPDATED)
        ]
        caveats = (USED_NETWORK,) if self.used_network else ()
        return Footprint(tuple(kept), caveats=caveats, doubt=self._why_truncating(), unchecked=self.unchecked)

    def _why_truncating(self) -> str:
        """Later calls write to a file that stays open without an event, and the next run's first call truncates it."""
        written = [x.path for x in list(self.uses.values()) if x.operations & WRITE and not is_transient(x.path)]
        counted = [path for path in written if not self._roots.is_ignored(path)]
        if not counted or (path := contents.first_open_for_writing(counted)) is None:
            return ""
        return f"its process keeps {os.fsdecode(path)} open, which it has truncated. Give each call a file of its own"

    def _examine(self, uses: Iterable[_Use], has_ended: bool) -> tuple[list[File], list[bytes]]:
        """The files for a footprint, and the names that the call has written."""
        files: dict[bytes, list[File]] = {}
        written = []
        read = []
        for use in uses:
            path = use.path
            if self._roots.is_ignored(path) or (use.is_own and not use.operations & _WRITING and self._is_code(path)):
                continue
            if path in self._roots.incidental and use.names is None:
                continue
            if path.startswith(self._roots.downloads):
                files[path] = list(self._download(use))
            elif path.endswith(_OF_CONNECTIONS) and (idle := self._of_idle_connection(use)) is not None:
                files[path] = idle
            elif use.operations & _WRITING and (left := self._as_left(use, has_ended)) is not None:
                files[path] = left
                written.append(self._roots.name_of(path, use.directory)[0])
                self._note_written(path)
            else:
                read.append(use)
        for use in read:
            files[use.path] = list(self._as_found(use))
        return self._without_implied(files), written

    def _file(self, kind: Kind, use: _Use, digest: bytes = b"", stamp: int = 0) -> File:
        return File(kind, *self._roots.name_of(use.path, use.directory), stamp, digest)

    def _with_content(self, kind: Kind, use: _Use, state: State) -> File:
        return self._file(kind, use, self._budget.digest(use.path, state), state.proof)

    def _download(self, use: _Use) -> Iterator[File]:
        """A small file that the call has written there may name the version that it has fetched."""
        if use.operations & (READ | _REPLACING) and (state := state_of(use.path)) is not None and state.is_file:
            if use.operations & READ or 0 < state.size <= NAME_BYTES_MAX:
                yield self._with_content(Kind.CACHED, use, state)

    def _of_idle_connection(self, use: _Use) -> list[File] | None:
        """SQLite keeps an index and a log beside a database while it is open. Only entries in the log are data."""
        if use.path[:-4] not in self.uses or (state := state_of(use.path)) is None:
            return None
        if use.path.endswith(b"-shm"):
            return []
        return None if state.size else [self._with_content(Kind.CACHED, use, state)]

    def _as_found(self, use: _Use) -> Iterator[File]:
        path, before, operations = use.path, use.before, use.operations
        if use.link:
            yield self._file(Kind.LINK, use, use.link)
        if use.names is not None:
            own = self._written_in.get(path, set())
            digest = contents.names_digest(use.names.split(b"\0"), own)
            yield replace(self._file(Kind.LISTING, use, digest), own_names=tuple(sorted(own)))
        elif before is None:
            yield self._file(Kind.ABSENT, use)
        elif stat.S_ISREG(before[0]) and operations & (READ | UPDATE):
            state = state_of(path)
            is_same = state is not None and state.stat[1:] == before[1:]
            yield self._with_content(Kind.INPUT, use, state) if state and is_same else self._file(Kind.INPUT, use)
        elif stat.S_ISREG(before[0]) or stat.S_ISDIR(before[0]):
            yield self._file(Kind.TESTED, use, description_of(before, path if operations & STAT else None))

    def _as_left(self, use: _Use, has_ended: bool) -> list[File] | None:
        """None if the call has not changed the path after all."""
        path, before, operations = use.path, use.before, use.operations
        # A call may write a header if it finds no log.
        began_log = operations & APPEND and not operations & (UPDATE | READ) and before is None and not use.is_new
        if began_log or not operations & (_REPLACING | UPDATE | READ):
            state = state_of(path) if has_ended and not is_transient(path) else None
            return [self._file(Kind.APPENDED, use, stamp=state.size)] if state is not None and state.is_file else []
        state = state_of(path, follows=False)
        files = []
        if state is not None and stat.S_ISLNK(state.stat[0]):
            with suppress(OSError), self._unwatched():
                files.append(self._file(Kind.LINK, use, os.readlink(path)))
            state = state_of(path)
        if state is None:
            return files or ([] if use.is_new else [self._file(Kind.ABSENT, use)])
        if state.is_folder:
            if before is not None and before[1] == state.stat[1] and (use.names is not None or not operations & MOVE):
                return None
            if operations & MOVE and not files:
                with self._unwatched():
                    files += self._moved_in(use)
            if (files and files[0].kind is Kind.LINK) or not has_ended:
                return [*files, self._file(Kind.TESTED, use, FOLDER)]
            if os.path.dirname(path) in (os.environb.get(b"TMPDIR", b"/tmp").rstrip(b"/"), b"/dev/shm"):
                return files  # A library may keep a temporary folder until its process exits.
            return [*files, self._file(Kind.CREATED, use, contents.folder_digest(path))]
        if not state.is_file:
            return files
        if not operations & _REPLACING and before is not None and before[1:] == state.stat[1:]:
            return None if operations & (READ | UPDATE) else []
        if not has_ended:
            return [*files, self._file(Kind.TESTED, use, description_of(state.stat, None))]
        if operations & _REPLACING:
            return [*files, self._with_content(Kind.OUTPUT, use, state)]
        if state.size > contents.SMALL_BYTES:  # Each of many calls would hash a large database.
            return [*files, self._file(Kind.UPDATED, use, stamp=state.proof)]
        return [*files, self._with_content(Kind.UPDATED, use, state)]

    def _moved_in(self, folder: _Use) -> Iterator[File]:
        """The files of a folder that the call has renamed."""
        count = 0
        for parent, _, names in os.walk(folder.path):
            if (count := count + len(names) + 1) > FILES_MAX:
                self.unchecked = TOO_MANY_FILES
                return
            for path in (parent + b"/" + name for name in names):
                if path not in self.uses and (state := state_of(path)) is not None and state.is_file:
                    yield self._with_content(Kind.OUTPUT, _Use(path, folder.directory, None, True), state)

    def _without_implied(self, files: dict[bytes, list[File]]) -> list[File]:
        """Leaves out the tests for folders that other files imply."""
        found = [file for each in files.values() for file in each]
        if not any(file.digest == FOLDER for file in found):
            return found
        implied: set[bytes] = set()
        present = [path for path, each in files.items() if each and each[-1].kind is not Kind.ABSENT]
        for path in (self._roots.working_dir + b"/", *present):
            while (path := path.rpartition(b"/")[0]) and path not in implied:
                implied.add(path)
        return [file for path, each in files.items() for file in each if file.digest != FOLDER or path not in implied]
