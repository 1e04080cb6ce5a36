"""`ftray chaos`: injects faults into a real cluster and checks the results (`ftray/chaos`).

Role: shell. Loads the suite, shows progress and writes the report.

Rules
- A report is two files: HTML and JSON. Both are checked for writability before the run.
- A failure may not recur, so a failed run gets a report even without `--report`.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import secrets
import shlex
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ftray.cli.options import ByteSize, json_option

if TYPE_CHECKING:
    from ftray.chaos.record import Run
    from ftray.chaos.suite import Suite

SEED_BITS = 32


@click.group("chaos")
def command() -> None:
    """Inject faults into a real cluster and check the results of its programs.

    \b
    Examples:
      ftray chaos list
      ftray chaos run workers
      ftray chaos run program.py --duration 60

    \b
    Exit codes:
      0  the checks held
      1  a check failed
      2  the run is invalid
      3  the run was interrupted
    """


@command.command("list")
@json_option
def list_command(as_json: bool) -> None:
    """List the shipped suites, the faults and the workloads."""
    from ftray.chaos.kinds import FAULT_TYPES
    from ftray.chaos.suites import names, read_named
    from ftray.chaos.workloads import WORKLOADS

    suites = {name: read_named(name) for name in names()}
    if as_json:
        answer = {
            "ok": True,
            "suites": {name: {"about": suite.about, "duration_s": suite.duration_s} for name, suite in suites.items()},
            "faults": [
                {"kind": kind, "target": target, "about": hit.about} for (kind, target), hit in FAULT_TYPES.items()
            ],
            "workloads": {name: offered.about for name, offered in WORKLOADS.items()},
        }
        click.echo(json.dumps(answer))
        return
    _section("Suites", [(name, f"{suite.about} ({suite.duration_s:g} s)") for name, suite in suites.items()])
    _section("Faults", [(f"{kind} {target}", hit.about) for (kind, target), hit in FAULT_TYPES.items()])
    _section("Workloads", [(name, offered.about) for name, offered in WORKLOADS.items()])


def _section(title: str, rows: list[tuple[str, str]]) -> None:
    click.secho(title, bold=True)
    width = max(len(name) for name, _ in rows) + 2
    for name, about in rows:
        click.echo(f"  {name:{width}}{about}")


@command.command("run")
@click.argument("suite", metavar="SUITE|FILE.toml|PROGRAM.py")
@click.option("--seed", type=click.IntRange(0), help="Seed for fault times and victims.  [default: random]")
@click.option("--duration", type=float, metavar="SECONDS", help="Length of the fault phase.  [default: the suite's]")
@click.option(
    "--size", type=ByteSize(), metavar="SIZE", help="Data size per round, such as 8GB, for the suites that sort."
)
@click.option(
    "--report", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE.html",
    help="Write an HTML report to this file, and a JSON report next to it.  "
    "[default: ftray-chaos-SUITE-SEED.html, if a check fails]",
)  # fmt: skip
@click.option(
    "--against", metavar="ADDRESS",
    help="Use this existing cluster instead of a new one. It must run on this machine and allow faults.",
)  # fmt: skip
@json_option
def run(
    suite: str, seed: int | None, duration: float | None, size: int | None, report: Path | None, against: str | None,
    as_json: bool,
) -> None:  # fmt: skip
    """Start a cluster, run a workload on it, inject faults, and check the results.

    SUITE is a name from `ftray chaos list` or a suite file; docs/chaos.md describes the format. A Python program is
    run repeatedly while workers, nodes and heads are killed; a nonzero exit code fails the run.

    Faults affect only the cluster that this command starts, or the one given by --against if it was started with
    FTRAY_CHAOS_ALLOWED=1.

    \b
    Exit codes:
      0  all checks held
      1  a check failed
      2  the run is invalid: the command line, the suite or the harness is wrong, or the workload
         fails without any fault
      3  interrupted by Ctrl-C or SIGTERM
    """
    from ftray.chaos.engine import Engine
    from ftray.chaos.record import EXIT_CODES, encode
    from ftray.chaos.terminal import Lines
    from ftray.cli.tables import console

    if against is not None and not against.strip():  # for example, an unset shell variable
        raise click.BadParameter("it is empty", param_hint="--against")
    chosen = _with_size(_with_duration(_suite(suite, started=against is None), duration), size)
    number = secrets.randbits(SEED_BITS) if seed is None else seed
    if report is not None:
        _check_writable(report)
    words = ["ftray", "chaos", "run", suite, "--seed", str(number)]
    if duration is not None:
        words += ["--duration", f"{duration:g}"]
    if size is not None:
        words += ["--size", f"{chosen.workload.size_mb}MiB"]
    if against is not None:
        words += ["--against", against]
    out = console()
    with contextlib.ExitStack() as shown:
        # On SIGTERM, from `timeout` or a cancelled job, the run cleans up and writes its report.
        shown.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
        watchers = []
        if not as_json and out.is_terminal and not out.is_dumb_terminal:
            from ftray.cli.chaos_live import watching

            watchers = [shown.enter_context(watching(out))]
        elif not as_json:
            watchers = [Lines(_echo)]
        done = Engine(chosen, suite, number, shlex.join(words), watchers, against=against or "").go()
    code = done.exit_code
    if as_json:
        _echo(json.dumps({"ok": code == 0, **json.loads(encode(done))}))
    else:
        Lines(_echo).end(done)
    if report is not None or done.outcome == "failed":
        try:
            page = _write(report or Path(f"ftray-chaos-{Path(suite.strip()).stem}-{number}.html"), done)
            if not as_json:
                _echo(f"Report: {page}")
        except OSError as error:
            click.secho(f"Error: the report can't be written: {error}", err=True, fg="red")
            code = code if report is None else EXIT_CODES["broken"]
    sys.exit(code)


def _echo(text: str) -> None:
    """Prints a line. A broken pipe does not stop the run."""
    try:
        click.echo(text)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _files(report: Path) -> tuple[Path, Path]:
    """The HTML and JSON paths. `report` may be either one, or their stem."""
    if report.suffix.lower() in (".html", ".htm"):
        return report, report.with_suffix(".json")
    if report.suffix.lower() == ".json":
        return report.with_suffix(".html"), report
    return report.with_name(f"{report.name}.html"), report.with_name(f"{report.name}.json")


def _write(report: Path, run: Run) -> Path:
    """Writes both files, and returns the page's. Raises OSError."""
    from ftray.chaos.record import encode
    from ftray.chaos.report.page import render

    page, data = _files(report)
    data.write_bytes(encode(run) + b"\n")
    page.write_text(render(run, data.name), encoding="utf-8")
    return page


def _check_writable(report: Path) -> None:
    """Fails before a long run rather than after it. Raises click.UsageError."""
    for path in _files(report):
        there = path.exists()
        try:
            with path.open("ab"):
                pass
            if not there:
                path.unlink()
        except OSError as error:
            raise click.UsageError(f"--report {report}: {path} can't be written: {error.strerror}") from None


def _suite(name: str, started: bool) -> Suite:
    """`started`: whether the harness starts the cluster. Raises click.UsageError."""
    from ftray.chaos import suites
    from ftray.chaos.suite import ImpossibleError, read
    from ftray.wire.user_files import UserFileError, suggest_names

    known = suites.names()
    if name.strip().lower() in known:
        return suites.read_named(name.strip().lower())
    path = Path(name)
    if path.suffix.lower() not in (".toml", ".py"):
        more = "; a file of your own ends in .toml, a program in .py"
        raise click.UsageError(f"there is no suite {name!r}{suggest_names(name, known)}{more}")
    try:
        if path.suffix.lower() == ".py":
            path.read_bytes()
            return suites.of_script(str(path.resolve()), started)
        return _found_from(path, read(path.read_bytes()))
    except (UserFileError, ImpossibleError) as error:
        raise click.UsageError(f"{name}: {error}") from None
    except OSError as error:
        raise click.UsageError(f"{name}: {error.strerror}") from None


def _found_from(path: Path, suite: Suite) -> Suite:
    """Resolves the suite's scripts relative to its file. Raises click.UsageError if one is missing."""
    import msgspec

    paths = {}
    for key in ("script", "check"):
        program: Any = getattr(suite.workload, key)
        if program:
            found = path.resolve().parent / program
            if not found.is_file():
                raise click.UsageError(f"{path}: the {key} {program!r} does not exist (looked for {found})")
            paths[key] = os.fspath(found)
    return msgspec.structs.replace(suite, workload=msgspec.structs.replace(suite.workload, **paths))


def _with_duration(suite: Suite, duration: float | None) -> Suite:
    from ftray.chaos.suite import ImpossibleError, stretched

    if duration is None:
        return suite
    if not math.isfinite(duration):
        raise click.UsageError(f"--duration {duration} is not a finite number of seconds")
    try:
        return stretched(suite, duration)
    except ImpossibleError as error:
        raise click.UsageError(f"--duration {duration:g}: {error}") from None


def _with_size(suite: Suite, size_bytes: int | None) -> Suite:
    from msgspec.structs import replace

    from ftray.chaos.suite import ImpossibleError, checked

    if size_bytes is None:
        return suite
    if size_bytes < 10**6:
        raise click.UsageError(f"--size is {size_bytes:,} bytes, less than a megabyte: write it with a unit, as 8GB")
    try:
        return checked(replace(suite, workload=replace(suite.workload, size_mb=math.ceil(size_bytes / (1 << 20)))))
    except ImpossibleError as error:
        raise click.UsageError(f"--size: {error}") from None
