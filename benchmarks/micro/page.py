"""Renders the Markdown page of `python -m benchmarks.micro --write`, with its plot.

Role: `page` and `growth_plot` are pure; `write` and `update` write the files. The page is generated from the run, so
it cannot omit a missed target. Only the last section, `OTHER_MEASUREMENTS`, is edited directly; both writers keep it.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.figures import Figures, shown
from benchmarks.micro import measures as m
from benchmarks.micro.plot import Series, log_log
from benchmarks.micro.released import costs, errors, is_growth, limit_text, ratio_and_target, shortfalls, verdict
from benchmarks.micro.rows import DBOS, MAY_GROW, OTHERS_BUDGET_S, RAY, RAY_REPEATS_MAX
from benchmarks.results import Result
from benchmarks.rows import OURS

NAMES = {"ray": "Ray", "ray_setup": "Ray's setup"}
VERDICTS = {"ok": "reached", "short": "**short**", "": ""}
SEPARATE_RUN = "## Separate run of "
OTHER_MEASUREMENTS = "## Other measurements\n"


def write(path: Path, about: Mapping[str, str], results: Sequence[Result], against: str | None) -> None:
    """Writes the page, and the plot as `<name>-growth.svg` beside it. Raises OSError."""
    plot = path.with_name(f"{path.stem}-growth.svg")
    drawn = growth_plot([result for result in results if is_growth(result)])
    _, kept = _read(path) if path.is_file() else ("", "")
    path.write_text(page(about, results, against, plot.name if drawn else None) + kept, encoding="utf-8")
    if drawn:
        plot.write_text(drawn, encoding="utf-8")


def update(path: Path, about: Mapping[str, str], results: Sequence[Result], against: str | None) -> None:
    """Replaces some benchmarks in an existing page. They move to a section with their own date, machine and commit, so
    that no figure stands under the facts of another run. Raises OSError."""
    text, kept = _read(path)
    for benchmark in (result.row for result in results):
        title = re.escape(benchmark.title)
        unit = re.escape(benchmark.unit)
        table_row = rf"\| {title}( \({unit}\))? \|.*\n"
        shortfall = rf"#+ {title}\n((?!#).*\n)*"
        error = rf"- {re.escape(benchmark.name)}, .*\n((?!- ).+\n)*"
        text = re.sub(rf"(?m)^({table_row}|{shortfall}|{error})", "", text)
    sections = [
        section.rstrip()
        for section in re.split(r"(?m)^(?=## )", text)
        if not section.startswith(SEPARATE_RUN) or "---: | --- |\n|" in section  # it still has a row of figures
    ]
    command = _command([result.row.name for result in results], against)
    head = [SEPARATE_RUN + about["date"], f"Measured by `{command} --update`.", "", *_facts(about)]
    parts = [_main_table(results, against), _baselines(results), _missed_targets(results, against), _errors(results)]
    subsections = [re.sub(r"(?m)^#", "##", "\n".join(part)) for part in parts if part]
    path.write_text("\n\n".join([*sections, "\n".join(head), *subsections]) + "\n" + kept, encoding="utf-8")


def _read(path: Path) -> tuple[str, str]:
    """Splits an existing page into its generated part and the section that is edited directly."""
    generated, heading, rest = path.read_text(encoding="utf-8", errors="replace").partition("\n" + OTHER_MEASUREMENTS)
    return generated, heading + rest


def page(about: Mapping[str, str], results: Sequence[Result], against: str | None, plot: str | None) -> str:
    parts = [
        _head(about, against),
        _main_table(results, against),
        _baselines(results),
        _missed_targets(results, against),
        _growth([result for result in results if is_growth(result)], plot),
        _method(against),
        _errors(results),
    ]
    return "\n\n".join("\n".join(part) for part in parts if part) + "\n"


def _prose(text: str) -> str:
    """A paragraph, in lines of the width of the other pages."""
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)


def _cells(*cells: str) -> str:
    return "| " + " | ".join(cells) + " |"


def _name(system: str) -> str:
    return NAMES.get(system, system)


def _spread(figures: Figures | None) -> str:
    if figures is None:
        return "–"
    if len(figures.samples) == 1:
        return f"{shown(figures.median)} (once)"
    return f"{shown(figures.median)} ({shown(figures.least)} – {shown(figures.most)})"


# --- the tables -----------------------------------------------------------------------------------------------------


def _command(names: Sequence[str], against: str | None) -> str:
    other = ["--against", against] if against else []
    return " ".join(["python -m benchmarks.micro", *names, *other, "--write FILE"])


def _facts(about: Mapping[str, str]) -> list[str]:
    return ["| | |", "| --- | --- |", *(_cells(_name(key), value) for key, value in about.items())]


def _head(about: Mapping[str, str], against: str | None) -> list[str]:
    intro = (
        f"`{_command([], against)}` generated this page from one run, except for any separate runs and "
        "other measurements at its end. Absolute figures depend on the machine and drift over time, so compare the "
        "ratios, whose two sides were measured alternately in the same run. The targets were set before any "
        "measurement."
    )
    return ["# Benchmarks", _prose(intro), "", *_facts(about)]


def _main_table(results: Sequence[Result], against: str | None) -> list[str]:
    """The results of ftray and the other system; a limit is in the row's own unit."""
    text = "Each figure is the median, with the minimum and maximum in brackets."
    if against:
        text += f' "Ratio" is how many times better ftray is than {_name(against)}.'
        head = ["", "unit", "ftray", _name(against), "ratio", "target", "limit", ""]
    else:
        head = ["", "unit", "ftray", "limit", ""]
    lines = ["## Results", _prose(text), "", _cells(*head)]
    lines.append(_cells("---", "---", *["---:"] * (len(head) - 3), "---"))
    for result in results:
        row = result.row
        if is_growth(result):
            continue
        cells = [row.title, row.unit, _spread(result.figures(OURS))]
        if against:
            cells += [_spread(result.figures(against)), *ratio_and_target(result, against)]
        verdicts = {verdict(result, target.against) for target in row.targets}
        cells.append(limit_text(row))
        cells.append(VERDICTS[next((each for each in ("short", "ok") if each in verdicts), "")])
        lines.append(_cells(*cells))
    return lines


def _baselines(results: Sequence[Result]) -> list[str]:
    """The systems that are always measured: pools, and the limit of the hardware."""
    lines = []
    for result in results:
        row = result.row
        for system in (each.label for each in row.systems if each.name not in (OURS, RAY.name)):
            if reached := VERDICTS[verdict(result, system)]:
                theirs = _spread(result.figures(system))
                lines.append(
                    _cells(f"{row.title} ({row.unit})", system, theirs, *ratio_and_target(result, system), reached)
                )
    if not lines:
        return []
    text = "The pools have two processes, like ftray's session. `memcpy` is a plain copy into warm shared memory."
    if any(DBOS.label in result.samples for result in results):
        text += " DBOS, a library for durable workflows, runs steps one after another on SQLite."
    return [
        "## Against the standard library and the hardware",
        _prose(text),
        "",
        _cells("", "baseline", "result", "ratio", "target", ""),
        _cells("---", "---", "---:", "---:", "---:", "---"),
        *lines,
    ]


# --- missed targets -------------------------------------------------------------------------------------------------


def _missed_targets(results: Sequence[Result], against: str | None) -> list[str]:
    lines = ["## Missed targets"]
    short = [(result.row.title, found) for result in results if (found := shortfalls(result))]
    if not short:
        return [*lines, "None in this run." + ("" if against else " Ratios to Ray were not tested in it.")]
    for title, found in short:
        lines += ["", f"### {title}", _prose("; ".join(found) + ".")]
    return lines


# --- sections -------------------------------------------------------------------------------------------------------


def _growth(growth: Sequence[Result], plot: str | None) -> list[str]:
    if not growth:
        return []
    text = (
        "Each size runs in a new session, with all items alive at once: tasks wait until the last is submitted, "
        "objects are kept until all are read, and actors until all have answered. Time covers creating, using and "
        "releasing one item. Memory is what one item adds to the driver. The target is that an item costs at most "
        f"{MAY_GROW:g} times as much at the largest size as at the smallest."
    )
    lines = ["## Growth", _prose(text), ""]
    if plot:
        lines += [f"![Time per item by item count; both axes are logarithmic]({plot})", ""]
    lines.append(_cells("", "", "items", "time per item", "memory per item", ""))
    lines.append(_cells("---", "---", "---:", "---:", "---:", "---"))
    for result in growth:
        for system, found in costs(result).items():
            for cost in found:
                cells = [f"{cost.items:,}", f"{shown(cost.each_us)} µs", f"{shown(cost.each_bytes)} bytes"]
                is_our_largest = system == OURS and cost is found[-1]
                reached = VERDICTS["short" if shortfalls(result) else "ok"] if is_our_largest else ""
                lines.append(_cells(result.row.title, _name(system), *cells, reached))
    return lines


def growth_plot(growth: Sequence[Result]) -> str:
    """The plot as SVG; empty if nothing was measured."""
    series = [
        Series(
            f"{_name(system)}: {result.row.name.removeprefix('growth-')}",
            [(cost.items, cost.each_us) for cost in found],
            number,
            dashed=system != OURS,
        )
        for number, result in enumerate(growth)
        for system, found in costs(result).items()
    ]
    if not series:
        return ""
    return log_log("Time per item by item count", "items alive at once", "µs each", series)


def _method(against: str | None) -> list[str]:
    other = ""
    if against:
        other = (
            f" {_name(against)} runs the same code with a different import. It is measured at most {RAY_REPEATS_MAX} "
            f"times and stopped after {OTHERS_BUDGET_S:g} s. Half of ftray's measurements come before it and half "
            "after. Only the rows of a job's submission and of a listing need Ray's dashboard, so these run "
            "`ray[default]` with it."
        )
    paragraphs = [
        "Each benchmark runs alone in its own processes, on two CPUs, after a warm-up. Rates are measured over "
        f"{m.SLICE_S:g} s.{other}",
        f"Sizes follow Ray's microbenchmark where it has the same case: {m.IN_FLIGHT:,} in flight; {m.SUBMITTERS} "
        f"actors that submit {m.TASKS_PER_SUBMITTER:,} tasks each; {m.SUBMITTERS} pairs of actors with "
        f"{m.CALLS_PER_SUBMITTER:,} calls each; {m.GROUPS} placement groups of one small bundle. The idle session "
        "counts driver, node and workers together. The import row includes loading the names that a program "
        "uses.",
        f"The mixed row tests pipelining and task recall. It shuffles {m.LONG_TASKS} tasks of {m.LONG_S:g} s and "
        f"{m.SHORT_TASKS:,} of {m.SHORT_S * 1e3:g} ms, all of one function, over two workers. The ideal is two workers "
        "that each take the next task as soon as they are free, computed from the measured task times.",
        "Multi-node benchmarks run all nodes on one machine, where ftray copies objects from memory to memory. Only "
        "the TCP and power loss benchmarks give each node a network namespace; no network card is involved.",
        "Head benchmarks run three head processes that fsync each acknowledged batch, with the clients in a fourth "
        "process. A killed head restarts and catches up before the next kill.",
        "[measures.py](../benchmarks/micro/measures.py) has the measurements, and "
        "[rows.py](../benchmarks/micro/rows.py) the targets.",
    ]
    return ["## Method", "\n\n".join(map(_prose, paragraphs))]


def _first_and_last(text: str) -> list[str]:
    """The first line of an error, and the last line of its traceback."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return [lines[0], lines[-1]] if lines else []


def _errors(results: Sequence[Result]) -> list[str]:
    lines = [
        _prose(f"- {result.row.name}, {_name(system)}: {': '.join(dict.fromkeys(_first_and_last(text)))}")
        for result in results
        for system, text in errors(result).items()
    ]
    return ["## Not measured", *lines] if lines else []
