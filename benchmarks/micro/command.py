"""`make microbenchmarks`: selects rows of the suite `micro`, measures them, and writes their page.

Role: shell. All systems are measured in the same run, because only ratios within a run are comparable.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from importlib import metadata
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks import environment, report
from benchmarks.facts import facts
from benchmarks.micro import page as pages
from benchmarks.micro import released
from benchmarks.micro.profiles import profile
from benchmarks.micro.rows import GROWTH, RAY, ROWS
from benchmarks.results import Result
from benchmarks.rows import OURS, Row, UsageError
from benchmarks.runner import BenchmarkError, Runner
from chaos.harness import machines
from ftray.exceptions import FtrayError

QUICK_REPEATS = 2
DEPENDENCIES = ("msgspec", "trio", "cloudpickle")


@dataclass(frozen=True, slots=True)
class Options:
    """The command's options, which `__main__.py` describes."""

    names: Sequence[str] = ()
    as_json: bool = False
    against: str | None = None
    rounds: int | None = None
    list_only: bool = False
    quick: bool = False
    page: Path | None = None
    update_only: bool = False


def main(options: Options) -> int:
    """Measures and prints. Returns the exit code: 0 on success, 1 if ftray failed in a row, 2 for a usage error."""
    out = Console()
    err = Console(stderr=True)
    try:
        return _run(options, out, err)
    except (UsageError, FtrayError) as error:
        if options.as_json:
            out.print_json(json.dumps({"ok": False, "error": str(error)}))
        else:
            err.print(f"Error: {error}", style="red", markup=False)
        return 2 if isinstance(error, UsageError) else 1


def _run(options: Options, out: Console, err: Console) -> int:
    def echo(text: str) -> None:
        if not options.as_json:
            err.print(text, markup=False, highlight=False)

    if options.list_only:
        _print_list(out, select(options.names), options.as_json)
        return 0
    rows = plan(options, echo)
    about = _about(options.against, echo)
    interpreters = environment.interpreters(rows, None, echo)
    with nullcontext(echo) if options.as_json else report.progress(err) as on_step:
        runner = Runner(interpreters, on_step=on_step)
        results = [runner.measure(row) for row in rows]
        if options.page is not None:
            _profile_shortfalls(results, runner, err)
    if options.page is not None:
        write = pages.update if options.update_only else pages.write
        try:
            write(options.page, about, results, options.against)
        except OSError as error:
            raise BenchmarkError(f"cannot write {error.filename}: {error.strerror}") from None
    if options.as_json:
        out.print_json(json.dumps(released.as_object(results, about)))
    else:
        report.print_results(results, about, out, err)
    return int(any(result.ftray_failed for result in results))


def select(names: Sequence[str]) -> list[Row]:
    """The rows with these names or prefixes, in the table's order; without names, all that this machine allows.

    Raises UsageError.
    """
    if not names:
        lacks_namespaces = bool(machines.why_not())
        return [row for row in ROWS if not (row.namespaces and lacks_namespaces)]
    known = [row.name for row in ROWS]
    chosen: set[str] = set()
    for name in names:
        matches = [name] if name in known else [each for each in known if each.startswith(name)]
        if not matches:
            raise UsageError(f"no benchmark is named {name!r}; choose from {', '.join(known)}")
        chosen.update(matches)
    return [row for row in ROWS if row.name in chosen]


def plan(options: Options, echo: Callable[[str], None]) -> list[Row]:
    """The selected rows, with the systems and repeats that the options ask for. Raises UsageError."""
    rows = []
    for row in select(options.names):
        # A row that was asked for by name runs, and fails if it lacks something.
        if row.needs and row.name not in options.names and (reason := environment.why_not(row)):
            echo(f"{row.name} is skipped: {reason}")
        else:
            rows.append(_with_options(row, options))
    has_page = options.page is not None and options.page.is_file()
    if options.update_only and (not has_page or any(row.group == GROWTH for row in rows)):
        raise UsageError("--update needs --write with an existing page, and benchmark names other than growth-*")
    if options.against not in (None, RAY.name):
        raise UsageError(f"cannot compare with {options.against!r}, only with ray")
    return rows


def _with_options(row: Row, options: Options) -> Row:
    systems = [each for each in row.systems if environment.is_available(each)]
    if not options.against:
        systems = [each for each in systems if each.name != RAY.name]
    if row.group == GROWTH:
        # The largest size is the system without a variant.
        return replace(row, systems=[each for each in systems if each.variant or not options.quick])
    return replace(row, systems=systems, repeats=options.rounds or (QUICK_REPEATS if options.quick else row.repeats))


def _about(against: str | None, echo: Callable[[str], None]) -> dict[str, str]:
    about = facts()
    if against:
        python = environment.ray_interpreter(echo)
        about |= {"ray": environment.version_of(python, "ray"), "ray_setup": environment.ray_setup(python)}
    return about | {name: metadata.version(name) for name in DEPENDENCIES}


def _profile_shortfalls(results: Sequence[Result], runner: Runner, err: Console) -> None:
    for result in results:
        if not released.is_growth(result) and result.figures(OURS) and released.shortfalls(result):
            try:
                text = profile(result.row, runner)
            except BenchmarkError as error:
                result.errors[OURS] = f"its profile: {error}"
            else:
                err.print(f"{result.row.name} missed its target. {text}", markup=False, highlight=False)


def _print_list(out: Console, rows: Sequence[Row], as_json: bool) -> None:
    entries: list[Mapping[str, str]] = [{"name": row.name, "title": row.title, "unit": row.unit} for row in rows]
    if as_json:
        out.print_json(json.dumps({"ok": True, "benchmarks": entries}))
        return
    listed = Table(box=None, show_header=False)
    for entry in entries:
        listed.add_row(*entry.values())
    out.print(listed)
