"""Shows a run of benchmarks: its progress, the table of its results, and their JSON form.

Role: shell. Outside a terminal the table is Markdown, for a commit message or a page.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from benchmarks.figures import shown
from benchmarks.results import Result, means
from benchmarks.rows import BEST, VALUE, Row, Target

MARKDOWN_WIDTH = 1_000
"""A row of a Markdown table must stay on one line."""


@contextmanager
def progress(console: Console) -> Iterator[Callable[[str], None]]:
    """Yields a function that shows the current step: in a status line, or in a line with the elapsed time."""
    if console.is_terminal:
        with console.status("") as status:
            yield status.update
    else:
        began = time.monotonic()
        yield lambda text: console.print(f"{time.monotonic() - began:5.0f} s  {text}", markup=False, highlight=False)


def print_results(results: Sequence[Result], about: Mapping[str, str], out: Console, err: Console) -> None:
    """Prints the table and the means to `out`, and the children's notes and errors to `err`."""
    if not out.is_terminal:
        out = Console(file=out.file, width=MARKDOWN_WIDTH)
    out.print(f"ftray {about['ftray']}, {about['python']}, {about['processor']}", markup=False, highlight=False)
    out.print(table(results, as_markdown=not out.is_terminal))
    for mean in means(results):
        figure = f"{mean.suite}: ftray's advantage over {mean.system}, as the geometric mean of {mean.rows} rows, is"
        out.print(_verdict(f"{figure} {shown(mean.advantage)}×; ≥ {mean.target:g}×", mean.advantage >= mean.target))
        out.print(f"{mean.suite}: the worst of these rows is {mean.worst_row}, with {shown(mean.worst_advantage)}×")
    for result in results:
        for system, notes in result.notes.items():
            err.print(f"{result.row.name} on {system}: {' '.join(dict.fromkeys(notes))}", markup=False)
        for system, error in result.errors.items():
            err.print(f"{result.row.name} on {system}: {error}", markup=False, style="red", soft_wrap=True)


def table(results: Sequence[Result], as_markdown: bool = False) -> Table:
    """A line for each row and system. A column that is empty in all lines is left out."""
    lines = [_line(result, system.label) for result in results for system in result.row.systems]
    headings = [heading for heading in (lines[0] if lines else ()) if any(line[heading].plain for line in lines)]
    made = Table(box=box.MARKDOWN if as_markdown else box.SIMPLE_HEAD, pad_edge=as_markdown)
    for heading in headings:
        made.add_column(heading, justify="right" if heading in ("median", "min – max", "ftray is") else "left")
    for line in lines:
        made.add_row(*(line[heading] for heading in headings))
    return made


def _line(result: Result, system: str) -> dict[str, Text]:
    row = result.row
    figures = result.figures(system)
    advantage = result.advantage(system)
    spread = f"{shown(figures.least)} – {shown(figures.most)}" if figures and len(figures.samples) > 1 else ""
    verdicts = [
        _verdict(_target_text(result, target), reached)
        for target in row.targets
        if system == (target.system if target.against in ("", BEST) else target.against)
        and (reached := result.reached(target)) is not None
    ]
    return {
        "benchmark": Text(row.title if system == row.systems[0].label else ""),
        "system": Text(system),
        "median": _median(result, system),
        "min – max": Text(spread),
        "ftray is": Text("" if advantage is None else f"{shown(advantage)}×"),
        "other figures": Text(", ".join(_other_figures(result, system))),
        "targets": Text("; ").join(verdicts),
    }


def _median(result: Result, system: str) -> Text:
    outcome = result.outcome(system)
    figures = result.figures(system)
    if outcome == "unfinished":
        count = result.unfinished[system]
        return Text(f"unfinished ({count} of {count + len(result.samples.get(system, ()))})", style="red")
    if outcome == "failed" or figures is None:
        return Text("failed", style="red")
    return Text(_amount(result.row, VALUE, figures.median))


def _other_figures(result: Result, system: str) -> Iterator[str]:
    for figure, median in result.medians(system).items():
        if figure != VALUE:
            yield f"{_figure_name(figure)} {_amount(result.row, figure, median)}"


def _figure_name(figure: str) -> str:
    return figure.removesuffix("_bytes")


def _amount(row: Row, figure: str, amount: float) -> str:
    if figure == VALUE:
        return f"{shown(amount)} {row.unit}"
    if figure.endswith("_bytes"):
        return f"{shown(amount / 1e6)} MB"
    return f"{amount:,.0f}" if amount == int(amount) else shown(amount)


def _target_text(result: Result, target: Target) -> str:
    name = "" if target.figure == VALUE else f"{_figure_name(target.figure)} "
    if target.against == BEST and (advantage := result.advantage(BEST, target.figure)):
        return f"{name}{shown(advantage)}× {BEST}, ≥ {target.bound:.3g}×"
    if target.against:
        return f"{name}≥ {target.bound:.3g}×"
    sign = "≥" if result.more_is_better(target.figure) else "≤"
    return f"{name}{sign} {_amount(result.row, target.figure, target.bound)}"


def _verdict(target: str, reached: bool) -> Text:
    return Text.assemble(f"{target}: ", ("reached", "green") if reached else ("missed", "red"))


def as_object(results: Sequence[Result], about: Mapping[str, str]) -> dict[str, Any]:
    """The results as a JSON object, with every sample."""
    return {
        "ok": not any(result.ftray_failed for result in results),
        "about": dict(about),
        "rows": [_row_object(result) for result in results],
        "means": [mean._asdict() for mean in means(results)],
    }


def _row_object(result: Result) -> dict[str, Any]:
    row = result.row
    return {
        "name": row.path,
        "title": row.title,
        "unit": row.unit,
        "more_is_better": row.more_is_better,
        "settings": {**row.suite.settings, **row.settings},
        "systems": {system.label: _system_object(result, system.label) for system in row.systems},
        "targets": [{**asdict(each), "reached": result.reached(each)} for each in row.targets],
    }


def _system_object(result: Result, system: str) -> dict[str, Any]:
    return {
        "outcome": result.outcome(system),
        "medians": result.medians(system),
        "advantage": result.advantage(system),
        "samples": result.samples.get(system, []),
        "notes": result.notes.get(system, []),
        "error": result.errors.get(system),
    }
