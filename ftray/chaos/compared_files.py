"""Reads the files that `--compare` names, and puts them back as they were before each run.

Role: shell. A pattern is a file, a directory or a glob, relative to the program's working directory.

Rule: each run starts from the same files, or an append would differ in every run. What the user had is restored at the
end.
"""

from __future__ import annotations

import functools
import glob
import os
import shutil
from collections.abc import Iterator, Sequence

from ftray.chaos.verdicts.observation import Content, content_of

FILES_MAX = 10_000
CHUNK_BYTES = 1 << 20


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
    found = {}
    for path in filter(os.path.isfile, paths(patterns, folder)):
        with open(path, "rb") as file:
            chunks = iter(functools.partial(file.read, CHUNK_BYTES), b"")
            name = os.fsencode(path.removeprefix(os.path.join(folder, ""))).decode("utf-8", "backslashreplace")
            found[name] = content_of(chunks, ignore=ignore, aliases=aliases)
    return found


class Snapshot:
    """The matching files as they are now, with copies in the directory `store`. Raises OSError."""

    def __init__(self, patterns: Sequence[str], folder: str, store: str) -> None:
        self._patterns, self._folder = patterns, folder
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
