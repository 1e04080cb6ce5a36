"""`ftray microbenchmark`: selects and runs benchmarks, shows the figures, and writes the page.

Role: shell. All systems are measured in the same run, since only ratios within a run are comparable.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

from rich.console import Console
from rich.table import Table

from ftray.chaos import machines
from ftray.exceptions import FtrayError
from ftray.perf.environment import facts, interpreter_of
from ftray.perf.figures import Figures, shown
from ftray.perf.micro.checkpoints import DBOS, DBOS_VARIABLE
from ftray.perf.micro.definitions import BENCHMARKS, Benchmark
from ftray.perf.micro.growth import GROWTH, Growth
from ftray.perf.micro.page import update, write
from ftray.perf.micro.pools import PEERS
from ftray.perf.micro.results import OURS, GrowthRow, Profile, Row, as_object
from ftray.perf.runner import BenchmarkError, measure, measure_growth, profiled

QUICK_ROUNDS, QUICK_SIZES = 2, 2
"""For `--quick`: measurements per benchmark, and sizes per growth benchmark."""
SMALL_ROUNDS = 3
"""Measurements of each of the smaller, quick sizes; the median counts."""
OTHERS_SIZES = 2
"""The number of sizes measured for another system: the largest would take Ray many minutes."""
PROCESSES_SHOWN, FUNCTIONS_SHOWN, FEWEST_SAMPLES = 3, 6, 20
"""Limits on a printed profile."""

Echo = Callable[[str], None]


def main(
    names: Sequence[str] = (),
    as_json: bool = False,
    against: str | None = None,
    rounds: int | None = None,
    list_only: bool = False,
    quick: bool = False,
    page: Path | None = None,
    update_only: bool = False,
) -> int:
    """Measures and prints. Returns the exit code: 0 on success, 1 if an ftray benchmark failed, 2 for an unknown name.

    `names` are benchmark names or prefixes (default: all), and `against` is another system ("ray"). `rounds` overrides
    the number of measurements. `quick` skips the largest sizes and measures twice. `page` is a Markdown file to write,
    with its plot beside it. With `update_only` the page keeps the benchmarks that this run does not measure.
    """
    out = Console()
    err = Console(stderr=True)

    def echo(text: str) -> None:
        if not as_json:
            err.print(text, markup=False, highlight=False)

    try:
        chosen, grown = select(names)
        if list_only:
            _list(out, chosen, grown, as_json)
            return 0
        for absent in [x for x in chosen if x.needs and x.name not in names and not find_spec(x.needs)]:
            echo(f"{absent.name} is skipped: it needs {absent.needs}, which is not installed")
            chosen.remove(absent)
        if update_only and (page is None or not page.is_file() or grown):
            raise ValueError("--update needs --write with an existing page, and benchmark names other than growth-*")
        other = {} if against is None else {against: interpreter_of(against, echo)}
        with_dashboard = {x: interpreter_of(x, echo, dashboard=True) for x in other if any(b.dashboard for b in chosen)}
        about = facts(other)
    except ValueError as error:
        return _fail(out, err, as_json, str(error), 2)
    except FtrayError as error:
        return _fail(out, err, as_json, str(error), 1)
    with _working(err, as_json) as step:
        rows = [
            measured(
                each,
                with_dashboard if each.dashboard else other,
                rounds or (QUICK_ROUNDS if quick else each.rounds),
                step,
            )
            for each in chosen
        ]
        growth = [measured_growth(each, other, QUICK_SIZES if quick else len(each.sizes), step) for each in grown]
        if page is not None:
            _profile_shortfalls(rows, step)
    for row in rows:
        if row.profile is not None:
            err.print(_profile_text(row.benchmark.name, row.profile), markup=False, highlight=False)
    errors = [(row.benchmark.name, row.errors) for row in rows] + [(row.growth.name, row.errors) for row in growth]
    failed = any(OURS in each for _, each in errors)
    if page is not None:
        try:
            if update_only:
                update(page, about, rows, against)
            else:
                write(page, about, rows, growth, against)
        except OSError as error:
            return _fail(out, err, as_json, f"cannot write {error.filename}: {error.strerror}", 1)
    if as_json:
        out.print_json(json.dumps(as_object(rows, growth, about, not failed)))
    else:
        for table in tables(rows, growth, about):
            out.print(table)
        for name, each in errors:
            for system, text in each.items():
                err.print(f"{name} on {system}: {text}", markup=False, style="red")
    return 1 if failed else 0


def _fail(out: Console, err: Console, as_json: bool, text: str, code: int) -> int:
    if as_json:
        out.print_json(json.dumps({"ok": False, "error": text}))
    else:
        err.print(f"Error: {text}", style="red", markup=False)
    return code


@contextmanager
def _working(err: Console, as_json: bool) -> Iterator[Echo]:
    """Shows the current benchmark: in a status line on a terminal, and otherwise in a line with the elapsed time."""
    if as_json:
        yield lambda text: None
    elif err.is_terminal:
        with err.status("") as status:
            yield status.update
    else:
        began = time.monotonic()
        yield lambda text: err.print(f"{time.monotonic() - began:5.0f} s  {text}", markup=False, highlight=False)


# --- choosing -------------------------------------------------------------------------------------------------------


def select(names: Sequence[str]) -> tuple[list[Benchmark], list[Growth]]:
    """The benchmarks with these names or prefixes, in definition order; all without names. Raises ValueError."""
    everything = [*(each.name for each in BENCHMARKS), *(each.name for each in GROWTH)]
    for name in names:
        if not any(each.startswith(name) for each in everything):
            raise ValueError(f"no benchmark is named {name!r}; choose from {', '.join(everything)}")

    def wanted(each: str) -> bool:
        return not names or any(each == name if name in everything else each.startswith(name) for name in names)

    there = list(BENCHMARKS)
    if not names and machines.why_not():
        there = [each for each in there if not each.namespaces]
    return [each for each in there if wanted(each.name)], [each for each in GROWTH if wanted(each.name)]


def systems_for(benchmark: Benchmark, others: dict[str, str]) -> dict[str, str]:
    """System -> interpreter, for each system that supports the benchmark, ftray first."""
    peers = {name: sys.executable for name, offers in PEERS.items() if benchmark.name in offers}
    if peers.pop(DBOS, None) and (python := os.environ.get(DBOS_VARIABLE)):
        peers[DBOS] = python
    return {OURS: sys.executable, **peers, **({} if benchmark.ours_alone else others)}


# --- measuring ------------------------------------------------------------------------------------------------------


def measured(benchmark: Benchmark, others: dict[str, str], rounds: int, step: Echo) -> Row:
    """Measures a benchmark on all systems: ftray half before and half after the others."""
    row = Row(benchmark)
    systems = systems_for(benchmark, others)
    turns = [(system, python, rounds) for system, python in systems.items()]
    if len(systems) > 1 and rounds > 1:
        turns[0] = (OURS, systems[OURS], rounds - rounds // 2)
        turns.append((OURS, systems[OURS], rounds // 2))
    for system, python, count in turns:
        step(f"{benchmark.name}: {system}")
        try:
            each = measure(benchmark, system, python, count)
        except BenchmarkError as error:
            row.errors[system] = str(error)
        else:
            before = row.figures.get(system)
            row.figures[system] = Figures(before.samples + each.samples) if before else each
    return row


def measured_growth(growth: Growth, others: dict[str, str], sizes: int, step: Echo) -> GrowthRow:
    """Measures ascending sizes until one fails; ftray several times, except at the largest."""
    row = GrowthRow(growth)
    for system, python in {OURS: sys.executable, **others}.items():
        for size in growth.sizes[: sizes if system == OURS else min(sizes, OTHERS_SIZES)]:
            step(f"{growth.name}: {system}, {size:,}")
            repeat = SMALL_ROUNDS if system == OURS and size != growth.sizes[-1] else 1
            try:
                costs = [measure_growth(growth, system, python, size) for _ in range(repeat)]
                row.costs.setdefault(system, []).append(sorted(costs, key=lambda each: each.each_us)[repeat // 2])
            except BenchmarkError as error:
                row.errors[system] = f"{size:,}: {error}"
                break
    return row


def _profile_shortfalls(rows: Iterable[Row], step: Echo) -> None:
    for row in rows:
        if OURS in row.figures and row.shortfalls():
            step(f"{row.benchmark.name}: where the time goes")
            try:
                row.profile = profiled(row.benchmark)
            except BenchmarkError as error:
                row.errors[OURS] = f"its profile: {error}"


def _profile_text(name: str, profile: Profile) -> str:
    """CPU use per process, then the functions with the largest share of each process's samples, excluding callees."""
    used = ", ".join(f"{each.name} {each.share * 100:.0f} %" for each in profile.used)
    lines = [f"{name} missed its target." + (f" CPU use, of one core: {used}." if used else "")]
    names = {each.pid: each.name for each in profile.used}
    for each in [each for each in profile.sampled if each.samples >= FEWEST_SAMPLES][:PROCESSES_SHOWN]:
        lines.append(f"{names.get(each.pid, 'process')}, {each.samples} samples")
        lines += [f"  {hot.share * 100:5.1f} %  {hot.where}" for hot in each.hottest[:FUNCTIONS_SHOWN]]
    return "\n".join(lines)


# --- showing --------------------------------------------------------------------------------------------------------


def _list(out: Console, chosen: Iterable[Benchmark], grown: Iterable[Growth], as_json: bool) -> None:
    rows = [{"name": each.name, "title": each.title, "unit": each.unit} for each in chosen]
    rows += [{"name": each.name, "title": each.title, "unit": "us each"} for each in grown]
    if as_json:
        out.print_json(json.dumps({"ok": True, "benchmarks": rows}))
        return
    listed = Table(box=None, show_header=False)
    for each in rows:
        listed.add_row(*each.values())
    out.print(listed)


VERDICTS = {"ok": "[green]ok[/]", "short": "[red]short[/]", "": ""}


def tables(rows: Sequence[Row], growth: Sequence[GrowthRow], about: dict[str, str]) -> list[Table]:
    """The tables of ftray's figures, other systems' figures with ratios, and growth costs."""
    made = [_ours(rows, about), _theirs(rows), _growth(growth)]
    return [table for table in made if table.row_count]


def _table(title: str, left: Sequence[str], right: Sequence[str]) -> Table:
    table = Table(title=title)
    for heading in left:
        table.add_column(heading)
    for heading in right:
        table.add_column(heading, justify="right")
    table.add_column("")
    return table


def _ours(rows: Sequence[Row], about: dict[str, str]) -> Table:
    title = f"ftray {about['ftray']}, {about['python']}, {about['processor']}"
    table = _table(title, ["benchmark"], ["median", "min – max", "limit"])
    for row in rows:
        benchmark = row.benchmark
        ours = row.figures.get(OURS)
        if ours is None:
            table.add_row(benchmark.title, "failed")
            continue
        table.add_row(
            benchmark.title,
            f"{shown(ours.median)} {benchmark.unit}",
            f"{shown(ours.least)} – {shown(ours.most)}",
            row.limit_text(),
            VERDICTS[row.limit_verdict()],
        )
    return table


def _theirs(rows: Sequence[Row]) -> Table:
    table = _table("Others in the same run", ["benchmark", "system"], ["median", "ours is", "target"])
    for row in rows:
        for system, each in row.figures.items():
            if system != OURS:
                table.add_row(
                    row.benchmark.title,
                    system,
                    f"{shown(each.median)} {row.benchmark.unit}",
                    *row.ratio_and_target(system),
                    VERDICTS[row.target_verdict(system)],
                )
    return table


def _growth(growth: Sequence[GrowthRow]) -> Table:
    table = _table("One of many", ["of", "system"], ["how many", "each", "memory of each"])
    for row in growth:
        for system, cells, verdict in row.cells("us"):
            table.add_row(row.growth.title, system, *cells, VERDICTS[verdict])
    return table
