"""Finds and parses the Python files and notebooks of a project.

Role: shell. It opens only regular files, and visits each file and folder once, however many links lead to it.
"""

from __future__ import annotations

import ast
import json
import os
import re
import stat
import textwrap
import warnings
from collections.abc import Callable, Iterator, Sequence

from ftray.base.origins import INSTALLATION_FOLDERS

SOURCE_BYTES_MAX = 2 << 20
"""The most code that is parsed at once. A syntax tree can take several hundred times the memory of its text."""
FILE_BYTES_MAX = 128 << 20
"""The largest file that is read. Most of a large notebook is output."""
SKIPPED_FOLDERS = (*INSTALLATION_FOLDERS, "node_modules", "__pycache__")
ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
PYTHON_CELL_MAGICS = ("time", "timeit", "capture", "prun")
_MAY_USE_RAY = re.compile(rb"\bray\b|\.remote\b")
_SHEBANG = re.compile(rb"#!.*\b(python|uv run)")
_TIMED_LINE = re.compile(r"^([ \t]*)%time(?:it)?[ \t]+(?=\w)", re.MULTILINE)
_IPYTHON_LINE = re.compile(
    r"^([ \t]*)(?:(?:\w+ *= *)?(?:%+\w|!(?!=)|\?)|(?:pip|conda) install |[\w.]+\?+$)(?:.*\\\n)*.*", re.MULTILINE
)


class UnreadableError(Exception):
    """A file or cell cannot be checked. `line` is 0 if the reason concerns all of it."""

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(reason)
        self.line = line


def find_files(paths: Sequence[str], on_error: Callable[[str, str], None]) -> Iterator[str]:
    """Yields the named files, and the sources in the named folders. `on_error` gets a path and a reason."""
    seen: set[str] = set()
    pending = list(reversed(paths))
    while pending:
        path = pending.pop()
        if (real := os.path.realpath(path)) in seen:
            continue
        seen.add(real)
        try:
            mode = os.stat(path).st_mode
            if stat.S_ISDIR(mode):
                children = [os.path.join(path, name) for name in sorted(os.listdir(path), reverse=True)]
                pending.extend(child for child in children if _belongs_to_project(child))
            elif stat.S_ISREG(mode):
                yield path
            else:
                on_error(path, "it is not a regular file")
        except OSError as error:
            on_error(path, error.strerror or str(error))


def _belongs_to_project(path: str) -> bool:
    name = os.path.basename(path)
    if name.startswith(".") or name in SKIPPED_FOLDERS:
        return False
    if os.path.isdir(path):
        # A linked folder is often a data set, or leads out of the project.
        return not os.path.islink(path) and not any(os.path.exists(os.path.join(path, x)) for x in ENVIRONMENT_MARKS)
    return os.path.isfile(path) and (name.endswith((".py", ".ipynb")) or ("." not in name and _is_python_script(path)))


def _is_python_script(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            return _SHEBANG.match(file.readline(256)) is not None
    except OSError:
        return False


def read_cells(path: str) -> dict[int, str | bytes]:
    """Returns the code of a notebook's cells by number, or a file's bytes as cell 0. The result is empty if the file
    does not mention Ray. Raises UnreadableError."""
    try:
        if os.path.getsize(path) > FILE_BYTES_MAX:
            raise UnreadableError(f"it is larger than {FILE_BYTES_MAX >> 20} MiB")
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise UnreadableError(error.strerror or str(error)) from None
    if not _MAY_USE_RAY.search(data.replace(b"\0", b"")):  # UTF-16 has zeros between the letters.
        return {}
    if path.endswith(".ipynb"):
        return _notebook_cells(data)
    if b"\0" in data:
        raise UnreadableError("it has null bytes, which Python refuses: save it as UTF-8")
    return {0: data}


def _notebook_cells(data: bytes) -> dict[int, str | bytes]:
    try:
        cells = enumerate(json.loads(data)["cells"], 1)
        return {number: "".join(cell["source"]) for number, cell in cells if cell["cell_type"] == "code"}
    except ValueError, LookupError, TypeError, RecursionError:
        raise UnreadableError("it is not a valid notebook of format 4: save it again with Jupyter") from None


def parse(code: str | bytes) -> ast.Module:
    """Parses a file's bytes, or a cell's text with IPython's commands. Raises UnreadableError."""
    if len(code) > SOURCE_BYTES_MAX:
        raise UnreadableError(f"it has more than {SOURCE_BYTES_MAX >> 20} MiB of code")
    try:
        return _parse_python(code)
    except UnreadableError:
        if isinstance(code, bytes):
            raise
        return _parse_python(_without_commands(code))


def _parse_python(code: str | bytes) -> ast.Module:
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(code)
    except SyntaxError as error:
        raise UnreadableError(f"this Python cannot parse it: {error.msg}", max(error.lineno or 0, 0)) from None
    except ValueError as error:
        raise UnreadableError(f"this Python cannot parse it: {error}") from None
    except RecursionError, MemoryError:
        raise UnreadableError("it is nested too deeply") from None


def _without_commands(cell: str) -> str:
    """Replaces IPython's commands by `pass`, and keeps the numbers of the lines."""
    magic = re.match(r"\s*%%(\w+)(.*)", cell)
    if magic and magic[1] not in PYTHON_CELL_MAGICS and not magic[2].rstrip().endswith(".py"):
        return ""
    cell = _TIMED_LINE.sub(r"\1", textwrap.dedent(cell.replace("\r\n", "\n")))
    return _IPYTHON_LINE.sub(lambda match: f"{match[1]}pass" + "\n" * match[0].count("\n"), cell)
