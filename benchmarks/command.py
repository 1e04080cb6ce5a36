"""`make bench`: selects rows, installs what they need, measures them, and reports.

Role: shell.
"""

from __future__ import annotations

import argparse
import json
import math
import shutil
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks import catalog, commits, environment, report
from benchmarks.catalog import CATALOG, PUBLISHED
from benchmarks.facts import facts, package_versions
from benchmarks.published import publishing
from benchmarks.results import Result
from benchmarks.rows import OTHER, OURS, Row, UsageError
from benchmarks.runner import SOURCE, BenchmarkError, Runner

DESCRIPTION = """\
Measures ftray beside its alternatives. Run it on an idle machine. The table has medians, and "ftray is" says how many
times better ftray is than the system of that line. The exit code is 1 if ftray failed, gave a wrong result or did not
finish. A missed target, or the failure of an alternative, is only reported."""
EPILOG = """\
`published` measures the rows of docs/benchmarks.md, and writes that page, its chart, its data and the README's table.
A trial, which is a run of some rows or with other options, writes only to --out. So does a run in which any system
failed: its exit code is 1, and --resume then repeats the rows that failed or are missing. To renew one section,
measure it, as with `published/graphs`, and then run `--merge build/benchmarks/benchmarks.json`.

examples:
  make bench BENCH='memory/sorts spot'
  make bench BENCH='micro/tasks-* --systems ftray,other --other HEAD~1'
  make bench BENCH='everyday/pool --repeats 5 --python ENVIRONMENT/bin/python'
  make bench BENCH='memory/q1* --scale 0.1 --set store_mb=100 --json'"""


def _positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return float(text)


def _count(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is less than 1")
    return int(text)


def _program(text: str) -> str:
    if not (path := shutil.which(text)):
        raise argparse.ArgumentTypeError(f"{text} is not a program: give the path of an environment's python")
    return path


def _setting(text: str) -> tuple[str, Any]:
    name, equals, value = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"{text!r} is not of the form NAME=VALUE")
    with suppress(ValueError):
        return name, json.loads(value)
    return name, value


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "make bench", description=DESCRIPTION, epilog=EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help=f"SUITE[/ROW, GROUP or PATTERN], of {', '.join(CATALOG)}")
    add("--list", action="store_true", help="list the rows and the settings, and measure nothing")
    add("--systems", type=lambda text: text.split(","), help="such as ftray,ray (default: all that a row has)")
    add("--other", metavar="COMMIT", help="also measure this commit or checkout of ftray, as the system `other`")
    add("--scale", type=_positive, default=1.0, help="multiplies the data; below 1 also the repeats (default: 1)")
    add("--repeats", type=_count, help="measurements of each row on each system (default: the row's own)")
    add("--timeout", type=_positive, help="seconds for each child process (default: the row's own)")
    add("--set", type=_setting, action="append", default=[], metavar="NAME=VALUE", help="changes a suite's setting")
    add("--json", action="store_true", help="print JSON, with every sample, instead of the table")
    add("--make", metavar="COMMAND", help="installs each suite's environment (default: use this interpreter for all)")
    add("--python", type=_program, help="runs the rows with this interpreter, which must have the packages they need")
    add = parser.add_argument_group("options of `published`").add_argument
    add("--out", type=Path, default=SOURCE / "build" / "benchmarks", help="for the results (default: build/benchmarks)")
    add("--resume", action="store_true", help="continue the last run, on the same machine and code")
    add("--publish", type=Path, metavar="FILE", help="measure nothing, and write the manual's files from these results")
    add("--merge", type=Path, metavar="FILE", help="like --publish, but keep the sections that these results lack")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Returns the exit code. A usage error exits with 2."""
    parser = make_parser()
    options = parser.parse_intermixed_args(arguments)
    try:
        if options.list:
            print_list(options.names)
            return 0
        if options.publish:
            publishing.publish(publishing.read(options.publish))
            return 0
        if options.merge:
            publishing.merge(publishing.read(options.merge))
            return 0
        return _run(options)
    except UsageError as error:
        parser.error(str(error))
    except BenchmarkError as error:
        print(f"Error: {error}", file=sys.stderr)
        return 1


def print_list(names: Sequence[str]) -> None:
    """Prints the suites with their settings and rows: all of them, or the named ones. Raises UsageError."""
    for name in names or CATALOG:
        suite = catalog.suite_of(name)
        rows = catalog.select([name if "/" in name else f"{name}/*"])
        if suite == PUBLISHED:
            print(f"{suite}: the rows of docs/benchmarks.md")
        else:
            print(f"{suite}: {rows[0].suite.description}")
            for setting, default in rows[0].suite.settings.items():
                print(f"  --set {setting}={json.dumps(default)}")
        for row in rows:
            systems = ", ".join(dict.fromkeys(system.name for system in row.systems))
            remark = "" if row.default else "; only if named"
            print(f"  {f'{suite}/{row.name}':<38}{row.group:<15}{row.title} ({row.unit}; {systems}{remark})")


def plan(options: argparse.Namespace) -> list[Row]:
    """The selected rows, changed as the options say. Raises UsageError."""
    rows = catalog.select(options.names or ["micro"])
    settings = {name for row in rows for name in row.suite.settings}
    for name, _ in options.set:
        if name not in settings:
            raise UsageError(f"the selected suites have no setting {name!r}: --list shows their settings")
    if options.other:
        rows = [_with_other(row) for row in rows]
    systems = dict.fromkeys(system.name for row in rows for system in row.systems)
    for name in options.systems or ():
        if name not in systems:
            raise UsageError(f"no selected row has the system {name!r}: choose from {', '.join(systems)}")
    rows = [_with_options(row, options) for row in rows]
    return [row for row in rows if row.systems]


def _with_other(row: Row) -> Row:
    ours = next(system for system in row.systems if system.label == OURS)
    return replace(row, systems=(*row.systems, replace(ours, name=OTHER, runs_on=ours.runs_on or OURS)))


def _with_options(row: Row, options: argparse.Namespace) -> Row:
    systems = [each for each in row.systems if not options.systems or each.name in options.systems]
    return replace(
        row,
        systems=[system for system in systems if environment.is_available(system)],
        repeats=options.repeats or max(1, round(row.repeats * min(options.scale, 1))),
        timeout_s=options.timeout or row.timeout_s,
        settings={**row.settings, **{name: value for name, value in options.set if name in row.suite.settings}},
    )


def _is_published(options: argparse.Namespace) -> bool:
    """Whether the run is one of `published`. Raises UsageError for options that do not fit."""
    suites = {catalog.suite_of(name) for name in options.names}
    if PUBLISHED not in suites:
        if options.resume:
            raise UsageError(f"--resume needs the selection `{PUBLISHED}`")
        return False
    if len(suites) > 1 or OURS not in (options.systems or [OURS]):
        raise UsageError(f"`{PUBLISHED}` needs the system ftray, and cannot be combined with other suites")
    return True


def _changed_options(options: argparse.Namespace) -> dict[str, str]:
    """The options that make figures incomparable with those of an ordinary run."""
    given = {
        "scale": f"{options.scale:g}" if options.scale != 1 else "",
        "systems": ",".join(options.systems or ()),
        "other": options.other,
        "repeats": options.repeats,
        "set": " ".join(f"{name}={value}" for name, value in options.set),
    }
    text = " ".join(f"--{name} {value}" for name, value in given.items() if value)
    return {publishing.OPTIONS: text} if text else {}


def _run(options: argparse.Namespace) -> int:
    out = Console()
    err = Console(stderr=True)
    is_published = _is_published(options)
    rows = []
    for row in plan(options):
        if reason := environment.why_not(row):
            print(f"{row.name} is skipped: {reason}", file=sys.stderr)
        else:
            rows.append(row)
    if not rows:
        raise BenchmarkError("none of the selected rows can run here")

    with ExitStack() as stack:
        other_source = stack.enter_context(commits.source_of(options.other)) if options.other else None
        interpreters = environment.interpreters(rows, options.make, partial(print, file=sys.stderr), options.python)
        about = {**facts(), **package_versions(interpreters.values()), **_changed_options(options)}
        runner = Runner(interpreters, options.scale, other_source, stack.enter_context(report.progress(err)))
        if is_published:
            results = publishing.measure(rows, runner, about, options.out, options.resume)
        else:
            results = [runner.measure(row) for row in rows]
    _report(results, about, options.json, out, err)
    if is_published:
        publishing.finish(options.out, is_whole=options.names == [PUBLISHED])
    return int(any(result.ftray_failed for result in results))


def _report(results: Sequence[Result], about: dict[str, str], as_json: bool, out: Console, err: Console) -> None:
    if as_json:
        print(json.dumps(report.as_object(results, about), indent=2))
    else:
        report.print_results(results, about, out, err)
