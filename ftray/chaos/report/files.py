"""Writes a report: the page, and its data as JSON next to it.

Role: shell.

Rules
- Only a report or an empty file is ever replaced. If the data's name is taken by another file, the data gets the name
  `NAME.report.json`; a name that the user chose is refused instead.
- A file is replaced in one step, so a full disk leaves the earlier report whole.
"""

from __future__ import annotations

import itertools
import os
import re
import stat
import tempfile
from pathlib import Path

from ftray.base.atomic_files import replace_file, unique_beside
from ftray.chaos.record import Run, encode
from ftray.chaos.report.page import render

START_BYTES = 1 << 16
_PAGE = re.compile(rb'<!DOCTYPE html>\n<html lang="en"><head>.*?<body><h1>(?:Chaos|Simulation): ', re.DOTALL)
_DATA = re.compile(rb'\{\n "version": \d+,\n "suite": ".*",\n "about": ".*",\n "seed": \d+,\n "command": "')


class ReportError(OSError):
    """The report cannot be written there."""


def _is_free(path: Path) -> bool:
    """Whether a report may be written there."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            return False
        with path.open("rb") as file:
            start = file.read(START_BYTES)
    except FileNotFoundError:
        return True
    except OSError as error:
        raise ReportError(f"{path} can't be written: {error.strerror}") from None
    return not start or bool(_PAGE.match(start) or _DATA.match(start))


def paths_of(report: Path) -> tuple[Path, Path]:
    """The paths of the page and the data. `report` is either one, or their stem. Raises ReportError."""
    suffix = report.suffix.lower()
    stem = str(report.with_suffix("") if suffix in (".html", ".htm", ".json") else report)
    page = report if suffix in (".html", ".htm") else Path(f"{stem}.html")
    data = report if suffix == ".json" else Path(f"{stem}.json")
    if data.is_dir():
        raise ReportError(f"{data} can't be written: it is a directory")
    if suffix != ".json" and not _is_free(data):
        data = Path(f"{stem}.report.json")
    for path in (page, data):
        if not _is_free(path):
            raise ReportError(f"{path} exists and is not a report, so it is not overwritten: choose another name")
    return page, data


def free_name(stem: str) -> Path:
    """A page's name in the working directory that `write` accepts."""
    for number in itertools.count(1):
        path = Path(f"{stem}.html" if number == 1 else f"{stem}-{number}.html")
        if _is_free(path) and _is_free(path.with_suffix(".json")):
            break
    return path


def check_writable(report: Path) -> None:
    """Fails before a long run rather than after it. Raises ReportError."""
    for path in paths_of(report):
        try:
            if path.exists():
                path.open("ab").close()
            tempfile.TemporaryFile(dir=path.resolve().parent).close()
        except OSError as error:
            raise ReportError(f"{path} can't be written: {error.strerror}") from None


def write(report: Path, run: Run) -> Path:
    """Writes both files, and returns the page's path. Raises ReportError."""
    page, data = paths_of(report)
    _replace(data, encode(run) + b"\n")
    _replace(page, render(run, data.name).encode())
    return page


def _replace(path: Path, content: bytes) -> None:
    target = os.path.realpath(path)
    try:
        replace_file(target, content, temporary=unique_beside(target))
    except OSError as error:
        raise ReportError(f"{path} can't be written: {error.strerror}") from None
