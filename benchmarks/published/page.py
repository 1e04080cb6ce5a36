"""Renders results as docs/benchmarks.md and as the README's table.

Rule: nobody chooses what to show after a run. The page lists every loss, every failure and every row that is missing.
The README gives the median and the range over all rows of a kind, and leaves the kind out unless all were measured
several times.
"""

from __future__ import annotations

import re
import statistics
import textwrap
from collections.abc import Iterable, Iterator, Sequence

from benchmarks.figures import Figures
from benchmarks.published.chart import TITLE
from benchmarks.published.results import NAMES, Outcome, Results, times
from benchmarks.published.sections import HEADLINE_RUNS, HEADLINES, SECTIONS, Headline, Section
from benchmarks.rows import BEST, Row

READING = """\
*Speed* is ftray's speed as a multiple of the best alternative's, so ftray is slower where it is below 1. A figure
with a range in brackets is the median of several measurements. Any other is a single measurement, for which a small
difference means little. Measure your own program before you rely on a ratio."""
METHOD = """\
Each system runs alone, in fresh processes with two CPUs, and the systems take turns. Each whole program checks its
result. All nodes are on one machine, so no figure includes a real network, and none shows how a system scales to
many cores or machines. Ray is the plain package without its dashboard, which is its fastest ordinary configuration.

To repeat the measurements, run `make bench BENCH=published` in a checkout, on an idle machine. It installs the
alternatives into an environment of their own. The rows with a power loss or network namespaces need root.
[benchmarks.json](benchmarks.json) has the data of this page, and `benchmarks/` the code.
[Measurements](internals/measurements.md) has the studies behind single design decisions."""
README_TABLE = re.compile(r"^\| on two cores \|.*?\n(?=\n)", re.MULTILINE | re.DOTALL)


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rules = ["---:" if "speed" in heading or heading == "ftray" else "---" for heading in headings]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, rules, *rows))


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _figure(outcome: Outcome, unit: str) -> str:
    if isinstance(outcome, str):
        return outcome
    found = Figures(tuple(outcome))
    spread = f" ({_number(found.least)}–{_number(found.most)})" if outcome[1:] else ""
    return f"{_number(found.median)} {unit}{spread}"


def _cells(row: Row, results: Results) -> list[str]:
    outcomes = results.rows[row.name]
    speeds = results.speeds(row)
    speed = results.speed(row)
    others = sorted((each for each in outcomes if each != "ftray"), key=lambda each: speeds.get(each, float("inf")))
    return [
        row.title,
        times(speed) if speed else "",
        _figure(outcomes["ftray"], row.unit),
        "<br>".join(f"{NAMES.get(system, system)}: {_figure(outcomes[system], row.unit)}" for system in others),
    ]


def _section(section: Section, results: Results) -> Iterator[str]:
    rows = [_cells(row, results) for row in section.rows if row.name in results.rows]
    if rows:
        yield from (f"## {section.title}", textwrap.fill(section.method, 120))
        yield _table(("benchmark", "speed", "ftray", "alternatives"), rows)
    for against in section.means:
        yield from _mean([row for row in section.rows if row.in_mean], against, results)
    if differences := results.own_runs.get(section.name):
        setup = "; ".join(f"{name}: {value}" for name, value in differences.items())
        yield textwrap.fill(f"These rows come from a run of their own ({setup}).", 120)


def _mean(rows: Sequence[Row], against: str, results: Results) -> Iterator[str]:
    """A paragraph with the mean speed and the slowest row, if all rows were measured."""
    speeds = {row.title: speed for row in rows if (speed := results.speed(row, against))}
    if len(speeds) == len(rows):
        mean = times(statistics.geometric_mean(speeds.values()))
        slowest = min(speeds, key=speeds.__getitem__)
        lowest = times(speeds[slowest])
        subject = "The" if against == BEST else f"Against {NAMES.get(against, against)}, the"
        yield f"{subject} geometric mean of {len(rows)} rows is {mean}. The slowest is {slowest}: {lowest}."


def _losses(results: Results) -> Iterator[tuple[str, str, str]]:
    for row in (row for section in SECTIONS for row in section.rows if row.name in results.rows):
        if isinstance(outcome := results.rows[row.name]["ftray"], str):
            yield row.title, outcome, ""
        for system, speed in results.speeds(row).items():
            if speed < 1:
                yield row.title, times(speed), NAMES.get(system, system)


def _missing(results: Results) -> Iterator[str]:
    for section in SECTIONS:
        titles = [row.title for row in section.rows if row.name not in results.rows]
        if titles:
            yield f"- {section.title}: {'all rows' if len(titles) == len(section.rows) else '; '.join(titles)}."


def page(results: Results) -> str:
    blocks = [
        "# Benchmarks",
        "<!-- Generated by `make bench BENCH=published` from benchmarks.json. -->",
        textwrap.fill(results.origin, 120),
        READING,
        f"![{TITLE}, for the whole programs in the tables below](benchmarks.svg)",
    ]
    for section in SECTIONS:
        blocks += _section(section, results)
    if losses := list(_losses(results)):
        blocks += ["## Where ftray loses", _table(("benchmark", "speed", "against"), losses)]
    if missing := list(_missing(results)):
        blocks += ["## Not measured", "\n".join(missing)]
    blocks += ["## Method", METHOD, _table(("setup", ""), results.about.items())]
    return "\n\n".join(blocks) + "\n"


def _has_enough_runs(headline: Headline, results: Results) -> bool:
    return all(
        len(outcome) >= HEADLINE_RUNS
        for row in headline.rows
        for outcome in results.rows[row.name].values()
        if isinstance(outcome, list)
    )


def headlines(results: Results) -> Iterator[tuple[str, str, str]]:
    for headline in HEADLINES:
        systems = headline.systems
        found = [[speed for system, speed in results.speeds(row).items() if system in systems] for row in headline.rows]
        if all(found) and _has_enough_runs(headline, results):
            speeds = [min(each) for each in found]
            *others, last = (NAMES.get(each, each) for each in systems)
            yield (
                f"{headline.title}, {len(speeds)} benchmarks",
                f"the best of {', '.join(others)} and {last}" if others else last,
                f"{times(statistics.median(speeds))} ({times(min(speeds))} to {times(max(speeds))})",
            )


def readme_with(results: Results, readme: str) -> str:
    before, after = README_TABLE.split(readme)
    headings = ("on two cores", "compared with", "ftray's speed")
    return before + _table(headings, headlines(results)) + "\n" + after
