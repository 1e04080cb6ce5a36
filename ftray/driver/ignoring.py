"""`.gitignore` patterns, which decide the files that are excluded from a package.

Role: pure. `Rules` holds the patterns of one directory. A path is checked against the rules of all its ancestors, and
the last matching pattern wins. The caller does not descend into an excluded directory, so, as in git, a later pattern
cannot re-include anything inside it.

pathspec interprets the patterns. Each pattern is matched separately against the path itself, because pathspec's own
result covers only files: for a directory it does not distinguish `build/` from `build/**`. Patterns that pathspec reads
differently from git are rewritten (`_for_pathspec`).
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from ftray.base.user_input.files import UserFileError, text_of


class Rules:
    """Ordered patterns, relative to the directory `base` (a path that ends in `/`, or "" for the root)."""

    __slots__ = ("_of_files", "_of_folders", "base")

    def __init__(self, base: str, lines: Iterable[str]) -> None:
        self.base = base
        patterns = [parsed for line in lines if (parsed := _parse(line)) is not None]
        self._of_folders = patterns[::-1]
        self._of_files = [each for each in self._of_folders if not each.folders_only]

    def decide(self, path: str, is_dir: bool) -> bool | None:
        """Whether the path (`/`-separated, relative to the root) is excluded; None if no pattern matches."""
        if not path.startswith(self.base):
            return None
        inside = path[len(self.base) :]
        name = inside[inside.rfind("/") + 1 :]
        subjects = (name + "/", inside + "/", inside) if is_dir else (name, inside, inside)
        for matches, subject, taken, _ in self._of_folders if is_dir else self._of_files:
            if matches(subjects[subject]):
                return not taken
        return None


_NAME, _PATH, _INSIDE = 0, 1, 2
"""The string that a pattern is matched against: the base name, the path, or the path of a directory's content.
Directories get a trailing `/`, except in the last case, which must not match the directory itself."""


class _Pattern(NamedTuple):
    matches: Callable[[str], object]
    subject: int
    taken: bool
    """A negated pattern, which re-includes."""
    folders_only: bool


def left_out(rules: Sequence[Rules], path: str, is_dir: bool) -> bool:
    """Whether the rules exclude this path. Later rules take precedence."""
    return bool(verdict_of(rules, path, is_dir))


def verdict_of(rules: Sequence[Rules], path: str, is_dir: bool) -> bool | None:
    """Like `left_out`, but None if no pattern matches."""
    for each in reversed(rules):
        if (said := each.decide(path, is_dir)) is not None:
            return said
    return None


def requests(lines: Iterable[str]) -> list[str]:
    """The patterns that can ask for a link. `!*/`, which begins a list of wanted files, names nothing."""
    return [line for line in lines if not line.startswith("!") or line.strip("!*/ ")]


def lines_of(data: bytes) -> list[str]:
    """Returns the patterns in one of git's files. Git compares bytes, so it refuses no encoding."""
    try:
        return text_of(data).split("\n")
    except UserFileError:
        return re.split(r"\r?\n", data.decode("utf-8-sig", "surrogateescape"))


def _parse(line: str) -> _Pattern | None:
    """Parses a pattern. Returns None for an empty line, a comment, or a pattern that can never match."""
    from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

    try:
        line = _for_pathspec(line)
        pattern = GitIgnoreSpecPattern(line)
    except ValueError:
        return None  # a trailing escape or an unknown class, which git treats as invalid
    if pattern.regex is None or pattern.include is None:
        return None
    body = line.removesuffix("/")
    subject = _NAME if "/" not in body else _INSIDE if body.endswith("/**") else _PATH
    # The regexes also match a directory's contents, which the pattern `folder` alone must not match.
    matches = pattern.regex.fullmatch if subject == _PATH else pattern.regex.search
    return _Pattern(matches, subject, not pattern.include, line != body)


_SPACES = re.compile(r"(?<!\\) +$")
_STARS = re.compile(r"\*{3,}")
"""Extra stars do not change the meaning, but each multiplies the matching cost."""
_ANYWHERE = re.compile(r"^(!?)/?(?:\*\*/)+(?=[^/!#][^/]*/?$)")
"""A prefix that a bare name already implies."""
_BRACKETS = re.compile(r"(\\.)|\[([!^]?)(\]?+(?:\[:\w*:\]|\\.|[^\\\]])*)\]", re.DOTALL)
"""Matches an escaped character (to skip it) or a bracket expression."""
_BRACKET_ITEM = re.compile(r"\[:(\w*):\]|\\?(.)(?:-\\?(.))?", re.DOTALL)
_CLASSES = {
    "alpha": "AZaz", "digit": "09", "alnum": "09AZaz", "upper": "AZ", "lower": "az", "space": "\t\r  ",
    "xdigit": "09AFaf", "punct": "!/:@[`{~", "blank": "\t\t  ", "cntrl": "\x01\x1f\x7f\x7f", "print": " ~",
    "graph": "!~",
}  # fmt: skip
"""First and last characters of ranges."""


def _for_pathspec(line: str) -> str:
    """Rewrites a pattern so that pathspec reads it as git does. Raises ValueError if it is invalid."""
    line = _STARS.sub("**", _SPACES.sub("", line))
    if line.endswith("/**/"):
        line += "*/"  # matches the subdirectories, not the directory itself
    line = _ANYWHERE.sub(r"\1", line)
    return _BRACKETS.sub(_bracket, line) if "[" in line else line


def _bracket(match: re.Match[str]) -> str:
    """Expands a bracket expression to plain characters and ranges. pathspec supports neither classes nor escapes there,
    and lets a negated expression match a slash."""
    escaped, negated, body = match.groups()
    if escaped:
        return str(escaped)
    ranges: list[tuple[int, int]] = []
    for name, low, high in _BRACKET_ITEM.findall(body):
        if low:
            ranges.append((ord(low), max(ord(low), ord(high or low))))  # the first character always matches
        elif name not in _CLASSES:
            raise ValueError(f"unknown character class {name!r}")
        else:
            ends = [ord(char) for char in _CLASSES[name]]
            ranges += zip(ends[::2], ends[1::2])
    plain = {chr(code) for low, high in ranges for code in range(low, min(high, 127) + 1)}
    beyond = sorted((max(low, 128), high) for low, high in ranges if max(low, 128) <= high)
    if negated:
        plain = {chr(code) for code in range(128)} - plain
        gaps = []
        at = 128
        for low, high in beyond:
            gaps.append((at, low - 1))
            at = max(at, high + 1)
        beyond = [(low, high) for low, high in (*gaps, (at, sys.maxunicode)) if low <= high]
    # No name contains NUL. It goes first, where some other characters have a special meaning.
    inner = "".join(sorted(plain - set("\0/]-"))) + "".join(f"{chr(low)}-{chr(high)}" for low, high in beyond)
    return f"[{']' if ']' in plain else ''}\0{inner}{'-' if '-' in plain else ''}]"
