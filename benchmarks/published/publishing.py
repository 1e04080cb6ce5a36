"""Measures the rows of docs/benchmarks.md, and writes that page, its chart, its data and the README's table.

Role: shell. The results so far are saved after each row. The manual changes only after a whole run with the ordinary
options, in which no system failed, or on request. `merge` replaces single sections.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from benchmarks.published.chart import chart
from benchmarks.published.page import page, readme_with
from benchmarks.published.results import Outcome, Results
from benchmarks.published.sections import SECTIONS
from benchmarks.results import Result
from benchmarks.rows import VALUE, Row
from benchmarks.runner import SOURCE, BenchmarkError, Runner
from ftray import VERSION

ORIGIN = "All figures on this page come from one run of `make bench BENCH=published`, on [one machine](#method)."
MERGED_ORIGIN = "The figures on this page come from `make bench BENCH=published`, on [one machine](#method)."
DATA = "benchmarks.json"
OPTIONS = "options"
"""The entry of `Results.about` that has the options of a trial."""


def measure(rows: Sequence[Row], runner: Runner, facts: Mapping[str, str], folder: Path, resume: bool) -> list[Result]:
    """Measures the rows, and keeps the files in `folder` up to date. With `resume`, rows that are there are left out.

    Raises BenchmarkError.
    """
    about = {**facts, "ftray": VERSION}  # The manual names no commits.
    stored = resumed(read(folder / DATA), about) if resume else Results(ORIGIN, about, {})
    results = []
    for row in rows:
        if row.name not in stored.rows:
            results.append(runner.measure(row))
            stored.rows[row.name] = outcomes(results[-1])
            write(stored, folder)
    return results


def finish(folder: Path, is_whole: bool) -> None:
    """Publishes the run in `folder`, unless it is a trial. Raises BenchmarkError if a system failed in it."""
    stored = read(folder / DATA)
    print(f"The results are in {folder}.", file=sys.stderr)
    if failed := [name for name, row in stored.rows.items() if "failed" in row.values()]:
        raise BenchmarkError(f"a system failed in {', '.join(failed)}. --resume repeats these; --publish accepts them")
    if is_whole and OPTIONS not in stored.about:
        publish(stored)


def outcomes(result: Result) -> dict[str, Outcome]:
    found: dict[str, Outcome] = {}
    for label in (system.label for system in result.row.systems):
        outcome = result.outcome(label)
        found[label] = [sample[VALUE] for sample in result.samples[label]] if outcome == "measured" else outcome
    return found


def resumed(earlier: Results, about: Mapping[str, str]) -> Results:
    """An earlier run without its failed rows. Raises BenchmarkError if its conditions were different."""
    if earlier.about != {**about, "date": earlier.about.get("date")}:
        raise BenchmarkError("the last run had another machine, other versions or other options: leave out --resume")
    rows = {name: row for name, row in earlier.rows.items() if "failed" not in row.values()}
    return Results(ORIGIN, earlier.about, rows)


def merged(published: Results, run: Results) -> Results:
    """The published results, with the sections of a later run in place of their own.

    Raises BenchmarkError for a run with other options, or with only part of a section.
    """
    _refuse_options(run)
    sections = [section for section in SECTIONS if any(row.name in run.rows for row in section.rows)]
    if missing := [row.name for section in sections for row in section.rows if row.name not in run.rows]:
        raise BenchmarkError(f"only whole sections can be merged, and the run lacks {', '.join(missing)}")
    differences = {name: value for name, value in run.about.items() if published.about.get(name) != value}
    return Results(
        MERGED_ORIGIN if published.origin == ORIGIN else published.origin,
        published.about,
        published.rows | run.rows,
        published.own_runs | {section.name: differences for section in sections},
    )


def merge(run: Results) -> None:
    """Writes the manual's files, in which only the sections of this run change. Raises BenchmarkError."""
    publish(merged(read(SOURCE / "docs" / DATA), run))


def read(path: Path) -> Results:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Results)
    except (OSError, msgspec.DecodeError) as error:
        raise BenchmarkError(f"cannot read the results in {path}: {error}") from None


def write(results: Results, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / DATA).write_bytes(msgspec.json.format(msgspec.json.encode(results)) + b"\n")
    (folder / "benchmarks.md").write_text(page(results), encoding="utf-8")
    (folder / "benchmarks.svg").write_text(chart(results), encoding="utf-8")


def _refuse_options(results: Results) -> None:
    if OPTIONS in results.about:
        options = results.about[OPTIONS]
        raise BenchmarkError(f"the page would misdescribe results that were measured with {options}: measure without")


def publish(results: Results) -> None:
    """Writes the manual's files. Raises BenchmarkError for the results of a trial."""
    _refuse_options(results)
    write(results, SOURCE / "docs")
    readme = SOURCE / "README.md"
    readme.write_text(readme_with(results, readme.read_text("utf-8")), encoding="utf-8")
