"""Checks all files of a project.

Role: shell. It installs the alias and changes `sys.path`, so it is meant for a process that does nothing else.

Rule: the project leaves the import path before anything else is imported. Otherwise its `queue.py` could run in place
of Python's, or its package `ray` could pass for the installed Ray.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Sequence
from typing import NamedTuple

from ftray import compat
from ftray.base.origins import INSTALLATION_FOLDERS, STANDARD_FOLDER
from ftray.compat.check import sources

RECURSION_MAX = 20_000
"""The reader needs a few frames for each level of a tree, and a long sum or chain of `elif` is a deep tree."""


class Finding(NamedTuple):
    """A message about a file. `cell` and `line` begin at 1, and are 0 where they do not apply."""

    path: str
    cell: int
    line: int
    message: str


class Report:
    def __init__(self) -> None:
        self.file_count = 0
        self.failures: list[Finding] = []
        self.unchecked: list[Finding] = []

    def skip(self, path: str, reason: str, cell: int = 0, line: int = 0) -> None:
        self.unchecked.append(Finding(path, cell, line, f"not checked: {reason}"))


def check(paths: Sequence[str]) -> Report:
    """Checks these files and folders."""
    sys.path[:] = [entry for entry in sys.path if not _may_import_project(entry, paths)]
    compat.install()
    report = Report()
    with warnings.catch_warnings(action="ignore"):
        for path in sources.find_files(paths, report.skip):
            report.file_count += 1
            try:
                _check_file(path, report)
            except sources.UnreadableError as error:
                report.skip(path, str(error))
    return report


def _may_import_project(entry: str, paths: Sequence[str]) -> bool:
    folder = os.path.realpath(entry)
    if os.path.basename(folder) in INSTALLATION_FOLDERS or _is_within(folder, STANDARD_FOLDER):
        return False
    return folder == os.getcwd() or any(_is_within(folder, path) or _is_within(path, folder) for path in paths)


def _is_within(path: str, folder: str) -> bool:
    return os.path.join(os.path.realpath(path), "").startswith(os.path.join(os.path.realpath(folder), ""))


def _check_file(path: str, report: Report) -> None:
    from ftray.compat.check.reader import Reader

    trees = {}
    for cell, code in sources.read_cells(path).items():
        try:
            trees[cell] = sources.parse(code)
        except sources.UnreadableError as error:
            report.skip(path, str(error), cell, error.line)
    reader = Reader()
    usual_limit = sys.getrecursionlimit()  # The parser relies on it to protect the C stack.
    sys.setrecursionlimit(RECURSION_MAX)
    try:
        for cell, tree in trees.items():
            reader.read(cell, tree)
        reader.finish()
    except RecursionError:
        report.skip(path, "it is nested too deeply")
    finally:
        sys.setrecursionlimit(usual_limit)
    report.failures += [Finding(path, *place, message) for place, message in sorted(reader.failures)]
