"""Shows the progress of a `get` or `wait`: as a bar in a terminal or notebook, or else as occasional lines.

Role: shell. Terminal output goes through the driver's `OutputPrinter`, which keeps the bar below forwarded lines.

Rejected: rich's live display (it replaces the program's `sys.stdout` and `sys.stderr`); ipywidgets (a dependency, and
nothing remains of it in a saved notebook).
"""

from __future__ import annotations

import contextvars
import html
import logging
import os
import sys
from typing import Any, NamedTuple

from ftray.base.origins import loaded_attribute
from ftray.base.wire.stages import clock, describe_rate
from ftray.base.wire.text import colours_wanted
from ftray.driver.output import OutputPrinter, columns_of
from ftray.driver.screen import OutputLine

LINE_PERIOD_S = 10.0
BAR_COLUMNS_MIN = 5
BAR_COLUMNS_MAX = 30
TEXT_COLUMNS = 56
"""Room for the text beside a bar, so that its width stays the same."""


class Figures(NamedTuple):
    call: str
    done: int
    """Including the failed ones."""
    failed: int
    total: int
    elapsed_s: float
    rate: float
    """Completions per second; 0 if unknown."""
    ended: bool = False
    stages: tuple[str, ...] = ()
    """The progress of the job's functions, if it has more unfinished tasks than the call awaits."""

    @property
    def heading(self) -> str:
        return f"{self.call}: {self.done:,}/{self.total:,}"

    @property
    def details(self) -> str:
        parts = [f"{100 * self.done // max(self.total, 1)}%"]
        if self.failed:
            parts.append(f"{self.failed:,} failed")
        if self.rate:
            parts.append(describe_rate(self.rate))
        if self.rate and self.done < self.total and not self.ended:
            parts.append(f"{clock((self.total - self.done) / self.rate)} left")
        else:
            parts.append(f"{clock(self.elapsed_s)} elapsed")
        return ", ".join(parts)

    def __str__(self) -> str:
        return "; ".join((f"{self.heading} ({self.details})", *self.stages))


class View:
    """A display of progress. `hide` and `unhide` surround the program's own code between the calls of a `wait` loop."""

    def show(self, figures: Figures) -> None:
        raise NotImplementedError

    def hide(self) -> None:
        """Erases the display while other text is printed. Only a terminal needs this."""

    def unhide(self) -> None:
        """Draws the display again after `hide`."""


class LineView(View):
    def __init__(self, printer: OutputPrinter) -> None:
        self._printer = printer
        self._due_s = 0.0
        self._has_shown_stages = False

    def show(self, figures: Figures) -> None:
        if figures.ended or figures.elapsed_s >= self._due_s or (figures.stages and not self._has_shown_stages):
            self._has_shown_stages |= bool(figures.stages)
            self._due_s = figures.elapsed_s + LINE_PERIOD_S
            self._printer.write([OutputLine(2, "", "ftray", str(figures))])


class TerminalView(View):
    def __init__(self, printer: OutputPrinter) -> None:
        from rich.console import Console

        self._printer = printer
        self._key = f"progress {id(self)}"
        self._text = ""
        self._colours = colours_wanted(os.environ) is not False
        self._console = Console(
            file=sys.stderr,
            force_terminal=True,
            force_jupyter=False,
            color_system="standard" if self._colours else None,
        )
        self._log = logging.getLogger("ftray.worker")

    def show(self, figures: Figures) -> None:
        from rich.progress_bar import ProgressBar

        width = max(BAR_COLUMNS_MIN, min(BAR_COLUMNS_MAX, columns_of(sys.stderr) - TEXT_COLUMNS))
        style = "red" if figures.failed else "green" if figures.done == figures.total else "cyan"
        bar = ProgressBar(figures.total, figures.done, width, False, "bright_black", style, style)
        with self._console.capture() as drawn:
            self._console.print(bar, end="")
        # There is one row, and the stages say more than a bar that waits for them.
        self._text = (
            str(figures) if figures.stages else f"{figures.heading} {drawn.get().ljust(width)} {figures.details}"
        )
        if figures.ended:
            self._log.removeFilter(self)
            self._printer.write([OutputLine(2, self._key, "", self._text)])
        else:
            self.unhide()

    def hide(self) -> None:
        self._log.removeFilter(self)
        self._printer.write([OutputLine(-2, self._key, "", "")])

    def unhide(self) -> None:
        self._log.addFilter(self)
        self._printer.write([OutputLine(-2, self._key, "", self._text)])

    def filter(self, record: logging.LogRecord) -> bool:
        """Clears the row for one of ftray's warnings."""
        self._printer.write([OutputLine(-2, self._key, "", "")])
        return True


class NotebookView(View):
    """Shows progress in a notebook. `context` is that of the cell which waits: a kernel finds the cell of an output by
    it."""

    def __init__(self, context: contextvars.Context) -> None:
        self._context = context
        self._handle: Any = None

    def show(self, figures: Figures) -> None:
        bar = f'<progress value="{figures.done}" max="{figures.total}" style="vertical-align: middle"></progress>'
        rows = f"{figures.heading} {bar} {figures.details}", *map(html.escape, figures.stages)
        data = {"text/plain": str(figures), "text/html": "".join(f"<div>{row}</div>" for row in rows)}
        if self._handle is None:
            self._handle = self._context.run(sys.modules["IPython"].display.display, data, raw=True, display_id=True)
        else:
            self._context.run(self._handle.update, data, raw=True)


def make_view(printer: OutputPrinter, context: contextvars.Context) -> View:
    get_shell = loaded_attribute("IPython", "get_ipython")
    if get_shell is not None and getattr(get_shell(), "kernel", None) is not None:
        return NotebookView(context)
    return TerminalView(printer) if columns_of(sys.stderr) and os.environ.get("TERM") != "dumb" else LineView(printer)
