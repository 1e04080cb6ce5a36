"""Reads the files that `--compare` names, and puts them back as they were before each run. `Written` finds
the other files that a run writes, which are left as they are.

Role: shell. A pattern is a file, a directory or a glob, relative to the program's working directory.

Rule: each run starts from the same files, or an append would differ in every run. What the user had is restored at the
end.
"""

from __future__ import annotations

import functools
import glob
import os
import shutil
import stat
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress

from ftray.chaos.verdicts.facts import Fact
from ftray.chaos.verdicts.observation import Content, content_of

FILES_MAX = 10_000
CHUNK_BYTES = 1 << 20
SCANNED_MAX = 5_000
"""The most entries of the folder that are scanned for written files which `--compare` does not name."""
WRITTEN_MAX = 200
"""The most such files that are read."""
WRITTEN_BYTES_MAX = 4 << 20
"""The most bytes of such files that are read."""
_SQLITE = b"SQLite format 3\0"
_SQLITE_PARTS = ("-wal", "-shm", "-journal")


class TooManyFilesError(OSError):
    """The patterns match more than FILES_MAX files."""


def _matches(patterns: Sequence[str], folder: str) -> Iterator[str]:
    """Files and directories, parents first."""
    for pattern in patterns:
        literal = os.path.lexists(os.path.join(folder, pattern))
        for name in [pattern] if literal else glob.iglob(pattern, root_dir=folder, recursive=True):
            yield (path := os.path.normpath(os.path.join(folder, name)))
            for parent, folders, files in os.walk(path):
                folders[:] = [each for each in folders if each != "__pycache__"]
                yield from (os.path.join(parent, each) for each in (*folders, *files))


def paths(patterns: Sequence[str], folder: str) -> list[str]:
    """All that the patterns match, sorted. Raises TooManyFilesError."""
    found = set()
    for path in _matches(patterns, folder):
        found.add(path)
        if len(found) > FILES_MAX:
            raise TooManyFilesError(f"--compare matches more than {FILES_MAX:,} files: name fewer")
    return sorted(found)


def read(
    patterns: Sequence[str], folder: str, ignore: Sequence[str] = (), aliases: Sequence[str] = ()
) -> dict[str, Content]:
    """The regular files that the patterns match, by their names for display. Raises OSError."""
    return {
        _shown(path, folder): _content(path, 0, ignore, aliases)
        for path in filter(os.path.isfile, paths(patterns, folder))
        if not _is_part_of_database(path)
    }


def _shown(path: str, folder: str) -> str:
    return os.fsencode(path.removeprefix(os.path.join(folder, ""))).decode("utf-8", "backslashreplace")


def _content(path: str, offset: int, ignore: Sequence[str], aliases: Sequence[str]) -> Content:
    with open(path, "rb") as file:
        if file.read(len(_SQLITE)) == _SQLITE and (rows := _rows(path, ignore, aliases)) is not None:
            return rows
        file.seek(offset)
        return content_of(iter(functools.partial(file.read, CHUNK_BYTES), b""), ignore=ignore, aliases=aliases)


def _is_part_of_database(path: str) -> bool:
    return path.endswith(_SQLITE_PARTS) and os.path.isfile(path.rpartition("-")[0])


def _rows(path: str, ignore: Sequence[str], aliases: Sequence[str]) -> Content | None:
    """An SQLite database as statements, because its bytes change with each transaction. Opening may change it, so a
    copy is read."""
    try:
        import sqlite3
    except ImportError:
        return None
    with tempfile.TemporaryDirectory() as folder, suppress(sqlite3.Error):
        for suffix in ("", "-wal", "-journal"):
            with suppress(FileNotFoundError):
                shutil.copyfile(path + suffix, os.path.join(folder, f"copy{suffix}"))
        with closing(sqlite3.Connection(os.path.join(folder, "copy"))) as database:
            lines = (f"{line.replace(',', ', ')}\n".encode("utf-8", "replace") for line in database.iterdump())
            return content_of(lines, ignore=ignore, aliases=aliases)
    return None


class Written:
    """Finds the files that a run writes from now on: those that its facts name, and those that change in its folder,
    where native code and subprocesses may write. `others` are paths under which nothing is the program's."""

    def __init__(self, folder: str, others: Sequence[str] = ()) -> None:
        self._folder = folder
        self._others = tuple(os.path.join(each, "") for each in ("/dev", "/proc", *others))
        self._before = self._scan()

    def _scan(self) -> dict[str, tuple[int, int]]:
        found: dict[str, tuple[int, int]] = {}
        folders = [self._folder]
        left = SCANNED_MAX
        for folder in folders:
            with suppress(OSError), os.scandir(folder) as entries:
                for entry in entries:
                    if (left := left - 1) < 0:
                        return found
                    if entry.is_dir(follow_symlinks=False):
                        if not entry.name.startswith((".", "__pycache__")):
                            folders.append(entry.path)
                    elif entry.is_file(follow_symlinks=False) and (version := _version(entry.path)):
                        found[entry.path] = version
        return found

    def read(
        self, facts: Iterable[Fact], named: Sequence[str], ignore: Sequence[str] = (), aliases: Sequence[str] = ()
    ) -> dict[str, Content | None]:
        """Reads the written files that still exist and that the patterns `named` do not match. Of a file that was
        appended to, only the new part is read."""
        offsets: dict[str, int] = {}
        for fact in (each for each in facts if each.kind == "file"):
            offsets[fact.what] = min(fact.offset, offsets.get(fact.what, fact.offset))
        offsets = {path: 0 for path, version in self._scan().items() if self._before.get(path) != version} | offsets
        found: dict[str, Content | None] = {}
        room = WRITTEN_BYTES_MAX
        own = _own_streams()
        for path in sorted(offsets.keys() - set(paths(named, self._folder))):
            if (path.startswith(self._others) and not path.startswith(self._folder)) or _is_part_of_database(path):
                continue
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError, ValueError):
                info = os.stat(path)
                if stat.S_ISREG(info.st_mode) and (info.st_dev, info.st_ino) not in own:
                    size = max(0, info.st_size - offsets[path])
                    fits = size <= room and len(found) < WRITTEN_MAX
                    found[name := _shown(path, self._folder)] = None
                    if fits:
                        room -= size
                        found[name] = _content(path, offsets[path], ignore, aliases)
        return found


def _own_streams() -> set[tuple[int, int]]:
    """The harness's output may be going to a file in the folder."""
    found = set()
    for fd in (1, 2):
        with suppress(OSError):
            info = os.fstat(fd)
            found.add((info.st_dev, info.st_ino))
    return found


class Snapshot:
    """The matching files as they are now, with copies in the directory `store`. Raises OSError."""

    def __init__(self, patterns: Sequence[str], folder: str, store: str) -> None:
        self._patterns = patterns
        self._folder = folder
        self._paths = set(paths(patterns, folder))
        self._copies = {
            path: shutil.copy2(path, os.path.join(store, f"compared-{number}"))
            for number, path in enumerate(filter(os.path.isfile, self._paths))
        }

    def restore(self) -> None:
        """Removes the matches that are new, and restores the changed ones. Raises OSError."""
        for path in reversed(paths(self._patterns, self._folder)):
            if path in self._paths:
                continue
            if os.path.islink(path) or not os.path.isdir(path):
                os.unlink(path)
            elif not os.listdir(path):
                os.rmdir(path)
        for path, copy in self._copies.items():
            if _version(path) != _version(copy):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                shutil.copy2(copy, path)


def _version(path: str) -> tuple[int, int] | None:
    try:
        found = os.stat(path)
    except FileNotFoundError:
        return None
    return found.st_size, found.st_mtime_ns
