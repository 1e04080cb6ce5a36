"""Formatting for commands: tables, amounts and sizes.

Role: shell. `rich` is imported on first use. Its markup and emoji codes are disabled, so brackets and colons in users'
names print unchanged.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ftray.base.wire.text import visible

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions
    from rich.table import Table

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


class Rows:
    """A table in the style of all commands."""

    def __init__(self, *columns: str) -> None:
        self._columns = columns
        self._rows: list[tuple[tuple[str, ...], str]] = []

    def add(self, *cells: str | list[str], style: str = "") -> None:
        """Adds a row. A list is a cell with several lines."""
        lines = (cell if isinstance(cell, list) else [cell] for cell in cells)
        self._rows.append((tuple("\n".join(map(visible, each)) for each in lines), style))

    def __rich_console__(self, _: Console, options: ConsoleOptions) -> Iterator[Table]:
        from rich.table import Table as RichTable

        cells = [[row[index] for row, _ in self._rows if index < len(row)] for index in range(len(self._columns))]
        whole = list(map(_stays_whole, self._columns, cells))
        widths = {}
        for index, column in enumerate(self._columns):
            widest = max(map(len, cells[index]), default=0)
            widths[index] = 2 + max(len(column), widest if whole[index] else min(widest, WRAPPED_COLUMNS))
        for column in _SECONDARY:
            if sum(widths.values()) > options.max_width + 2 and column in self._columns[1:]:
                del widths[self._columns.index(column)]
        table = RichTable(box=None, pad_edge=False, header_style="bold")
        for index in widths:
            column = self._columns[index]
            folds = whole[index] or column.endswith("_id") or column == "name"
            table.add_column(column, no_wrap=whole[index], overflow="fold" if folds else "ellipsis")
        for row, style in self._rows:
            table.add_row(*(row[index] for index in widths if index < len(row)), style=style)
        yield table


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
