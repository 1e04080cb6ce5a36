"""Formats worker output: a coloured prefix for each worker, and partial lines that stay visible without garbling other
lines.

Role: pure. On a terminal, partial lines such as progress bars are shown side by side on the last row, with the cursor
after them. Complete lines are printed above. Other streams cannot be erased, so each update is printed as a line, and
the completed line is omitted if it is unchanged.

Rejected: one row per partial line (once the driver itself has printed, their position is unknown).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple
from unicodedata import combining, east_asian_width

ERASE_LINE = "\r\x1b[K"
"""Erases the cursor's line."""
PLAIN = "\x1b[0m"
SEPARATOR = "  "
"""Separates partial lines."""
PARTIAL_COLUMNS = 36
"""Minimum width of a partial line, enough for the prefix and the start of a progress bar. Excess lines are hidden."""
PALETTE = (36, 33, 35, 32, 34, 96, 93, 95, 92, 94)
"""Prefix colours. Red is reserved for errors."""
_COLOURS = re.compile(r"(\x1b\[[0-9;]*m)")


class OutputLine(NamedTuple):
    stream: int
    """1 or 2; negative for a partial line."""
    worker: str
    """The process and, if remote, its host: `pid=7, ip=host`. Empty for the runtime's own messages."""
    name: str
    """The name in the line's prefix. It is empty for a line without a prefix: the driver's own progress bar, which an
    empty partial line removes."""
    text: str


def cut(line: str, columns: int) -> str:
    """Truncates a line to the width, keeping its colours."""
    out: list[str] = []
    for part in _COLOURS.split(line):
        if part.startswith("\x1b"):
            out.append(part)
            continue
        for char in part:
            columns -= 0 if combining(char) else 2 if east_asian_width(char) in "WF" else 1
            if columns < 0:
                break
            out.append(char)
    return "".join(out)


class Screen:
    """Tracks the contents of the last row."""

    def __init__(self) -> None:
        self._open: dict[tuple[int, str], str] = {}
        """Partial lines on the terminal, by stream and worker."""
        self._drawn = False
        """Whether the lines are drawn, with the cursor after them."""
        self._partial: dict[tuple[int, str], str] = {}
        """Partial lines written to a non-terminal."""
        self._colours: dict[str, int] = {}

    def text(self, lines: Iterable[OutputLine], columns: int, colours: bool) -> str:
        """Returns the text to write for `lines`. `columns` is the terminal width, or 0 for a non-terminal."""
        out: list[str] = []
        for line in lines:
            label = self._prefix(line, colours)
            source = (abs(line.stream), line.worker)
            if columns:
                if line.stream < 0:
                    self._open[source] = label
                    if not label:
                        del self._open[source]
                    continue
                self._open.pop(source, None)
            elif line.stream < 0:
                self._partial[source] = label
            elif self._partial and self._partial.pop(source, None) == label:
                continue
            out.append(label + "\n")
        if not columns:
            return "".join(out)
        before = ERASE_LINE if self._drawn else ""
        self._drawn = bool(self._open)
        return before + "".join(out) + self._side_by_side(columns - 1)  # a wrapped line could not be erased

    def _prefix(self, line: OutputLine, colours: bool) -> str:
        if not line.name:
            return line.text
        label = f"({line.name} {line.worker})" if line.worker else f"({line.name})"
        end = ""
        if colours:
            colour = self._colours.setdefault(line.worker, PALETTE[len(self._colours) % len(PALETTE)])
            label = f"\x1b[{colour}m{label}{PLAIN}"
            end = PLAIN if "\x1b" in line.text else ""  # keeps the colour out of the driver's next line
        return f"{label} {line.text}{end}"

    def _side_by_side(self, columns: int) -> str:
        count = min(len(self._open), max(1, columns // PARTIAL_COLUMNS))
        if not count:
            return ""
        width = (columns - len(SEPARATOR) * (count - 1)) // count
        return SEPARATOR.join([cut(label, width) for label in list(self._open.values())[:count]])
