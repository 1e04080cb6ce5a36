"""Formatting for commands: tables, amounts and sizes.

Role: shell. `rich` is imported on first use. Its markup and emoji codes are disabled, so brackets and colons in users'
names print unchanged.

Rejected: `rich.table.Table`, which takes a millisecond for each row of a list of tasks.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from ftray.base.wire.text import visible

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions
    from rich.segment import Segment

GAP = "  "
FILE_COLUMNS = 160
"""The width of tables when the output is not a terminal."""
WRAPPED_COLUMNS = 12
"""The width below which a cell that wraps is hard to read."""
_SECONDARY = ("namespace", "pid", "took", "start_time")
"""Columns that a narrow terminal leaves out, in this order."""
_ID = re.compile(r"([0-9a-f]+(\.\.[0-9a-f]+)?)?")
_SHORT_NAME = re.compile(r".{0,32}")


def console() -> Console:
    """The console for tables: as wide as the terminal or COLUMNS, and FILE_COLUMNS for a file or pipe."""
    from rich.console import Console as RichConsole

    width = None if sys.stdout.isatty() or "COLUMNS" in os.environ else FILE_COLUMNS
    return RichConsole(width=width, markup=False, emoji=False, highlight=False)


@dataclass(slots=True)
class _Column:
    index: int
    width: int
    readable_width: int
    is_whole: bool
    folds: bool
    """Whether a word that is too long continues on the next line, instead of ending in an ellipsis."""


class Rows:
    """A table in the style of all commands."""

    def __init__(self, *columns: str) -> None:
        self._columns = columns
        self._rows: list[tuple[tuple[str, ...], str]] = []

    def add(self, *cells: str | list[str], style: str = "") -> None:
        """Adds a row. A list is a cell with several lines, and missing cells are empty."""
        missing = [""] * (len(self._columns) - len(cells))
        lines = (cell if isinstance(cell, list) else [cell] for cell in (*cells, *missing))
        self._rows.append((tuple("\n".join(map(visible, each)) for each in lines), style))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Segment]:
        from rich.cells import cell_len, set_cell_size
        from rich.segment import Segment
        from rich.text import Text

        def lines(cell: str, column: _Column) -> list[str]:
            if "\n" not in cell and cell_len(cell) <= column.width:
                return [cell]
            wrapped = Text(cell).wrap(console, column.width, overflow="fold" if column.folds else "ellipsis")
            return [line.plain for line in wrapped]

        columns = self._layout(options.max_width)
        for row, style in [(self._columns, "bold"), *self._rows]:
            for parts in zip_longest(*(lines(row[column.index], column) for column in columns), fillvalue=""):
                text = GAP.join(set_cell_size(part, column.width) for part, column in zip(parts, columns))
                yield Segment(text.rstrip(), console.get_style(style or "none"))
                yield Segment.line()

    def _layout(self, width: int) -> list[_Column]:
        """Leaves out secondary columns, and then narrows the widest that may wrap. The console crops any excess."""
        from rich.cells import cell_len

        columns = []
        for index, name in enumerate(self._columns):
            cells = [row[index] for row, _ in self._rows]
            whole = _stays_whole(name, cells)
            widest = max(map(cell_len, "\n".join([name, *cells]).split("\n")))
            least = widest if whole else min(widest, max(len(name), WRAPPED_COLUMNS))
            folds = name.endswith("_id") or name == "name"
            columns.append(_Column(index, min(widest, width), least, whole, folds))
        for name in _SECONDARY:
            if _joined_width([column.readable_width for column in columns]) > width:
                columns = [column for column in columns if column.index == 0 or self._columns[column.index] != name]
        if wrapping := [column for column in columns if not column.is_whole]:
            for _ in range(_joined_width([column.width for column in columns]) - width):
                max(wrapping, key=lambda column: column.width).width -= 1
        return [column for column in columns if column.width > 0]


def _joined_width(widths: list[int]) -> int:
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _stays_whole(column: str, cells: list[str]) -> bool:
    """A narrow terminal must not cut a state, or what the next command takes."""
    pattern = _SHORT_NAME if column.endswith("_id") or column in ("state", "status") else _ID
    return any(cells) and all(map(pattern.fullmatch, cells))


def show_caveats(answer: Mapping[str, Any]) -> None:
    """Prints which nodes and processes are missing from an answer about the cluster."""
    from ftray.operations.admin.nodes import describe_unanswered

    for line in (*answer.get("silent", ()), *map(describe_unanswered, answer.get("unanswered", ()))):
        console().print(visible(line), style="yellow", soft_wrap=True)


def date_time(time_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_s))


def amount(name: str, value: float) -> str:
    """Formats a resource amount: bytes for memory, a plain number otherwise."""
    return size(int(value)) if "memory" in name else f"{value:g}"


def size(size_bytes: int) -> str:
    """Formats a number of bytes: `1.5 GiB`."""
    value = float(size_bytes)
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    while abs(value) >= 1024 and len(units) > 1:
        value /= 1024
        del units[0]
    return f"{value:.0f} {units[0]}" if value == int(value) or value >= 100 else f"{value:.1f} {units[0]}"
