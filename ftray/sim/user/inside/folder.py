"""The working directory of a run: a fresh folder with private copies of the input files.

Role: shell (files). The inputs are the files of the folder where the program was started, without Python sources,
hidden folders and known outputs. What fits a small budget is copied. The rest is linked, and copied when Python code
first changes it, so that the originals stay as they are.
"""

from __future__ import annotations

import contextlib
import fnmatch
import os
import shutil
from collections.abc import Sequence

COPIED_ENTRIES_MAX, COPIED_BYTES_MAX = 200, 8 << 20
ENTRIES_MAX = 10_000
"""Of the start folder itself."""


class Folder:
    """`left_out` has paths and patterns, relative to `source`."""

    def __init__(self, source: str, path: str, left_out: Sequence[str]) -> None:
        self.path = path
        self.inputs: set[str] = set()
        """The files and links that were put there, relative to it."""
        self._source = source
        self._left_out = [os.path.normpath(each) for each in left_out]
        self._links: set[str] = set()
        self._entries_left, self._bytes_left = COPIED_ENTRIES_MAX, COPIED_BYTES_MAX
        os.mkdir(path)
        self._fill("")

    def _entries(self, folder: str) -> list[tuple[str, os.DirEntry[str]]]:
        try:
            with os.scandir(os.path.join(self._source, folder)) as found:
                entries = [(os.path.join(folder, each.name), each) for each, _ in zip(found, range(ENTRIES_MAX))]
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
            entries = self._entries(folder)
            if folder != top:
                if len(entries) > self._entries_left and not any(x.startswith(folder + os.sep) for x in self._left_out):
                    self._link(folder)
                    continue
                os.mkdir(os.path.join(self.path, folder))
            self._entries_left -= len(entries)
            for name, entry in entries:
                with contextlib.suppress(OSError):
                    if (entry.is_dir() and self._entries_left > 0 and not entry.is_symlink()) or (
                        entry.is_dir() and any(x.startswith(name + os.sep) for x in self._left_out)
                    ):
                        folders.append(name)
                    elif entry.is_file() and self._entries_left >= 0 and entry.stat().st_size <= self._bytes_left:
                        self._bytes_left -= entry.stat().st_size
                        self._copy(name)
                    else:
                        self._link(name)

    def _copy(self, name: str) -> None:
        shutil.copy2(os.path.join(self._source, name), os.path.join(self.path, name))
        self.inputs.add(name)

    def _link(self, name: str) -> None:
        os.symlink(os.path.join(self._source, name), os.path.join(self.path, name))
        self._links.add(name)
        self.inputs.add(name)

    def relative(self, path: str) -> str | None:
        """None for an absolute path outside the folder."""
        return path[len(self.path) + 1 :] if path.startswith(self.path + os.sep) else None

    def make_private(self, name: str, with_content: bool = True) -> None:
        """Replaces the links on the way to a file or folder that is about to be changed."""
        parts = name.split(os.sep)
        for count in range(1, len(parts) + 1) if self._links else ():
            if (each := os.path.join(*parts[:count])) in self._links:
                self._links.remove(each)
                path = os.path.join(self.path, each)
                os.unlink(path)
                if os.path.isdir(os.path.join(self._source, each)):
                    os.mkdir(path)
                    self._fill(each)
                elif with_content:
                    self._copy(each)

    def make_tree_private(self, name: str) -> None:
        self.make_private(name)
        while inner := [each for each in self._links if each.startswith(name + os.sep)]:
            for each in inner:
                self.make_private(each)
