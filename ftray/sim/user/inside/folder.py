"""The working directory of a run: a fresh folder with private copies of the input files.

Role: shell (files). The inputs are the files of the folder where the program was started, without Python sources,
hidden folders and known outputs. What fits a small budget is copied. The rest is linked, and copied when Python code
first changes it, so that the originals stay as they are.
"""

from __future__ import annotations

import contextlib
import fnmatch
import itertools
import os
import shutil
from collections.abc import Sequence

COPIED_ENTRIES_MAX = 200
COPIED_BYTES_MAX = 8 << 20


class Folder:
    """The working directory of a run. `left_out` has paths and patterns, relative to `source`."""

    def __init__(self, source: str, path: str, left_out: Sequence[str]) -> None:
        self.path = path
        self.inputs: set[str] = set()
        """The files and links that were put there, relative to it."""
        self.source = source
        self._left_out = [os.path.normpath(each) for each in left_out]
        self._links: set[str] = set()
        self._entries_left = COPIED_ENTRIES_MAX
        self._bytes_left = COPIED_BYTES_MAX
        os.mkdir(path)
        self._fill("")

    def _entries(self, folder: str) -> list[tuple[str, os.DirEntry[str]]]:
        try:
            with os.scandir(os.path.join(self.source, folder)) as found:
                entries = [(os.path.join(folder, each.name), each) for each in found]
        except OSError:
            return []
        return sorted((each for each in entries if self._is_input(*each)), key=lambda each: (each[1].is_dir(), each[0]))

    def _is_input(self, name: str, entry: os.DirEntry[str]) -> bool:
        if entry.name.endswith((".py", "__pycache__")) or (entry.name.startswith(".") and entry.is_dir()):
            return False
        if self.path.startswith(entry.path + os.sep) or any(fnmatch.fnmatch(name, each) for each in self._left_out):
            return False
        return entry.is_dir() or entry.is_file()

    def _fill(self, top: str) -> None:
        folders = [top]
        for folder in folders:
            if folder != top:
                if not (self._fits(folder) or any(each.startswith(folder + os.sep) for each in self._left_out)):
                    self._link(folder)
                    continue
                os.mkdir(os.path.join(self.path, folder))
            for name, entry in self._entries(folder):
                self._entries_left -= 1
                with contextlib.suppress(OSError):
                    if entry.is_dir():
                        folders.append(name)
                    elif self._entries_left >= 0 and entry.stat().st_size <= self._bytes_left:
                        self._bytes_left -= entry.stat().st_size
                        self._copy(name)
                    else:
                        self._link(name)

    def _fits(self, folder: str) -> bool:
        if self._entries_left <= 0 or os.path.islink(path := os.path.join(self.source, folder)):
            return False
        with contextlib.suppress(OSError), os.scandir(path) as found:
            return next(itertools.islice(found, self._entries_left, None), None) is None
        return False

    def _copy(self, name: str) -> None:
        shutil.copy2(os.path.join(self.source, name), os.path.join(self.path, name))
        self.inputs.add(name)

    def _link(self, name: str) -> None:
        os.symlink(os.path.join(self.source, name), os.path.join(self.path, name))
        self._links.add(name)
        self.inputs.add(name)

    def relative(self, path: str) -> str | None:
        """A path relative to the folder; None for an absolute path outside it."""
        return path[len(self.path) + 1 :] if path.startswith(self.path + os.sep) else None

    def make_private(self, name: str, with_content: bool = True) -> None:
        """Replaces the links on the way to a file or folder that is about to be changed."""
        parts = name.split(os.sep)
        for count in range(1, len(parts) + 1) if self._links else ():
            if (each := os.path.join(*parts[:count])) in self._links:
                self._links.remove(each)
                path = os.path.join(self.path, each)
                os.unlink(path)
                if os.path.isdir(os.path.join(self.source, each)):
                    os.mkdir(path)
                    self._fill(each)
                elif with_content:
                    self._copy(each)

    def before_listing(self, path: str) -> None:
        """Replaces the links to folders that a listing would show, because `os.walk` and `rglob` skip links."""
        name = "" if path == self.path else self.relative(path)
        if name is not None and self._links:
            self.make_private(name)
            for each in sorted(each for each in self._links if os.path.dirname(each) == name):
                if os.path.isdir(source := os.path.join(self.source, each)) and not os.path.islink(source):
                    self.make_private(each)

    def make_tree_private(self, name: str) -> None:
        self.make_private(name)
        while inner := [each for each in self._links if self._is_own_part(each, name)]:
            for each in inner:
                self.make_private(each)

    def _is_own_part(self, link: str, folder: str) -> bool:
        """The user's own links stay links: they may form a cycle."""
        return link.startswith(folder + os.sep) and not os.path.islink(os.path.join(self.source, link))
