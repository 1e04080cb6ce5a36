"""Ships source that has no file: from notebooks, the interactive interpreter, `python -c` and generated code.

Role: shell. Python keeps such source in `linecache`, for tracebacks, debuggers and `inspect`, but only in the process
that compiled it. A function sent by value (`by_value.py`) carries the text it was defined in, and the receiver adds it
to its own `linecache`.

Code from `python -c` and from `exec` shares the file name `<string>`. The former is sent under a distinct name, so that
tracebacks never show unrelated lines.
"""

from __future__ import annotations

import functools
import itertools
import linecache
import os
import sys
from types import CodeType

from ftray.base.serialization.instructions import codes_of

TEXT_CHARS_MAX = 200_000
"""Longer text is not sent: it would accompany every function passed as an argument."""
GENERIC_NAMES = "<string>"
COMMAND = "<python -c>"

Source = tuple[str, str]
"""The name of a nonexistent file, and its text."""

_files: set[str] = set()
"""Names of real files."""
_texts: dict[str, tuple[list[str], str]] = {}
"""The lines from `linecache`, and their joined text."""
_received: dict[str, str] = {}


def source_of(code: CodeType) -> Source | None:
    """The source of a function's code; None if it has a file or is unknown."""
    name = file_of(code)
    if name in _files:
        return None
    if name == COMMAND:
        return name, _command()[0]
    if not name.startswith("<") and os.path.exists(name):
        _files.add(name)
        return None
    lines = [] if name == GENERIC_NAMES else linecache.getlines(name)
    if not lines:
        return None
    held = _texts.get(name)
    if held is None or held[0] is not lines:
        held = _texts[name] = lines, "".join(lines)
    return (name, held[1]) if len(held[1]) <= TEXT_CHARS_MAX else None


def file_of(code: CodeType) -> str:
    """The code's file name as other processes should see it."""
    name = code.co_filename
    return COMMAND if name == GENERIC_NAMES and _position(code) in _command()[1] else name


def learn(source: Source | None) -> None:
    """Adds a received function's source to `linecache`."""
    if source is None:
        return
    name, text = source
    if _received.get(name) == text or (name not in _received and name in linecache.cache):
        return  # already known, or defined here
    _received[name] = text
    # Without an mtime, `linecache` does not check the disk.
    linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name


@functools.cache
def _command() -> tuple[str, frozenset[object]]:
    """The text of this process's `python -c`, and the positions of its code objects."""
    if sys.argv[:1] != ["-c"]:
        return "", frozenset()
    texts = [text for option, text in itertools.pairwise(sys.orig_argv) if option[:1] == "-" and option[-1:] == "c"]
    try:
        program = compile(texts[0], GENERIC_NAMES, "exec", dont_inherit=True)
    except IndexError, SyntaxError, ValueError:
        return "", frozenset()
    return texts[0], frozenset(map(_position, codes_of(program)))


def _position(code: CodeType) -> object:
    """A key that distinguishes code from different texts."""
    return code.co_qualname, code.co_firstlineno, code.co_linetable
