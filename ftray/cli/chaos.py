"""`ftray chaos`: injects faults into a real cluster and checks the results (`ftray/chaos`).

Role: shell. Loads the suite, shows progress and writes the report.

Rules
- The report's files are checked before the run.
- The verdict is the last line.
- A failure may not recur, so a failed run gets a report even without `--report`.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import secrets
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ftray.cli.confirmation import yes_option
from ftray.cli.options import ByteSize, json_option

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ftray.chaos.engine import Engine
    from ftray.chaos.record import Run, Watcher
    from ftray.chaos.suite import Suite

SEED_BITS = 32
ARGUMENTS = "ftray.chaos.arguments"
RUNS_MIN = 6
"""The fewest runs under faults that a program gets, however long they take."""
RUNS_MIN_IF_TIMED = 2
"""The fewest runs under faults if the user has set the duration."""


class _Run(click.Command):
    """Keeps the words after -- apart, for the program."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        ctx.meta[ARGUMENTS] = args[at + 1 :]
        try:
            return super().parse_args(ctx, args[:at])
        except click.UsageError as error:
            if isinstance(error, click.NoSuchOption) or type(error) is click.UsageError:
                error.message += " (a program's own arguments go after --)"  # type: ignore[misc]
            raise


@click.group("chaos")
def command() -> None:
    """Inject faults into a real cluster and check the results of its programs.

    \b
    Examples:
      ftray chaos list
      ftray chaos run workers
      ftray chaos run program.py --duration 60
      ftray chaos run program.py --suite spot
      ftray chaos run -m jobs.sales --compare totals.csv -- --year 2026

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
    from ftray.chaos.faults import REAL
    from ftray.chaos.suites import names, read_named
    from ftray.chaos.workloads import WORKLOADS

    suites = {name: read_named(name) for name in names()}
    if as_json:
        answer = {
            "ok": True,
            "suites": {name: {"about": suite.about, "duration_s": suite.duration_s} for name, suite in suites.items()},
            "faults": [{"kind": kind.action, "target": kind.target, "about": kind.about} for kind in REAL.values()],
            "workloads": {name: offered.about for name, offered in WORKLOADS.items()},
        }
        click.echo(json.dumps(answer))
        return
    _section("Suites", [(name, f"{suite.about} ({suite.duration_s:g} s)") for name, suite in suites.items()])
    _section("Faults", [(words, kind.about) for words, kind in REAL.items()])
    _section("Workloads", [(name, offered.about) for name, offered in WORKLOADS.items()])


def _section(title: str, rows: list[tuple[str, str]]) -> None:
    click.secho(title, bold=True)
    width = max(len(name) for name, _ in rows) + 2
    for name, about in rows:
        click.echo(f"  {name:{width}}{about}")


@command.command("run", cls=_Run, options_metavar="[OPTIONS]")
@click.argument("suite", metavar="SUITE|FILE.toml|PROGRAM.py [-- ARGS]", required=False)
@click.option("-m", "module", metavar="MODULE", help="Run this module as the program, like python -m.")
@click.option(
    "--suite",
    "borrowed",
    metavar="SUITE",
    help="Run the program on this suite's cluster and under its faults, such as spot, in place of its workload.",
)
@click.option(
    "--compare",
    multiple=True,
    metavar="PATH",
    help="Also compare this file, directory or glob that the program writes. It is put back as it was before each "
    "run, and at the end. Repeatable.",
)
@click.option("--ignore", multiple=True, metavar="REGEX", help="Do not compare lines that match. Repeatable.")
@click.option("--as-ray", is_flag=True, help="In the program, `import ray` gives ftray, as under `ftray run`.")
@click.option(
    "--timeout",
    type=float,
    metavar="SECONDS",
    help="When a run of the program counts as hung.  [default: 300 without faults; after a fault, 10 plus twice the "
    "longest run without]",
)
@click.option("--seed", type=click.IntRange(0), help="Seed for fault times and victims.  [default: random]")
@click.option("--duration", type=float, metavar="SECONDS", help="Length of the fault phase.  [default: the suite's]")
@click.option(
    "--size", type=ByteSize(), metavar="SIZE", help="Data size per round, such as 8GB, for the suites that sort."
)
@click.option(
    "--report",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE.html",
    help="Write an HTML report to this file, and a JSON report next to it.  "
    "[default: ftray-chaos-SUITE-SEED.html, if a check fails]",
)
@click.option(
    "--against",
    metavar="ADDRESS",
    help="Use this existing cluster instead of a new one. It must run on this machine and allow faults.",
)
@yes_option
@json_option
@click.pass_context
def run(
    context: click.Context,
    suite: str | None,
    module: str | None,
    compare: tuple[str, ...],
    ignore: tuple[str, ...],
    as_ray: bool,
    timeout: float | None,
    seed: int | None,
    duration: float | None,
    size: int | None,
    report: Path | None,
    against: str | None,
    as_json: bool,
    borrowed: str | None,
) -> None:
    """Start a cluster, run a workload on it, inject faults, and check the results.

    SUITE is a name from `ftray chaos list` or a suite file; docs/reference/chaos.md describes the format.

    A Python program runs a few times without faults, and then repeatedly while its workers, actors and nodes are
    killed. It must end with exit code 0 and print the same, apart from what varies anyway. Words after -- are its
    arguments.

    Faults affect only the cluster that this command starts, or the one given by --against if it was started with
    FTRAY_CHAOS_ALLOWED=1.

    \b
    Exit codes:
      0  no check failed
      1  a check failed
      2  the run is invalid: the command line, the suite or the harness is wrong, or the workload
         fails without any fault
      3  interrupted by Ctrl-C or SIGTERM
    """
    from ftray.base.wire.text import shown
    from ftray.chaos.record import EXIT_CODES, encode
    from ftray.chaos.report import files
    from ftray.chaos.terminal import Lines, command_line

    if against is not None and not against.strip():  # for example, an unset shell variable
        raise click.BadParameter("it is empty", param_hint="--against")
    arguments: list[str] = context.meta[ARGUMENTS]
    if suite is None and module is None and arguments:  # `-- -odd.py`
        suite, *arguments = arguments
    name = _suite_or_module(suite, module)
    chosen, default_plan = _suite(name, suite is None, started=against is None)
    if borrowed is not None:
        chosen = _under_suite(borrowed, chosen, default_plan)
        default_plan = False
    chosen = _with_program_options(chosen, arguments, compare, ignore, as_ray, timeout)
    chosen = _with_size(_with_duration(chosen, duration), size)
    number = secrets.randbits(SEED_BITS) if seed is None else seed
    if report is not None:
        try:
            files.check_writable(report)
        except OSError as error:
            raise click.UsageError(f"--report {report}: {error}") from None
    options = [
        ("--seed", number),
        ("--suite", borrowed),
        ("--duration", None if duration is None else f"{duration:g}"),
        ("--size", None if size is None else f"{chosen.workload.size_mb}MiB"),
        ("--against", against),
        ("--timeout", None if timeout is None else f"{timeout:g}"),
        *(("--compare", each) for each in compare),
        *(("--ignore", each) for each in ignore),
        ("--as-ray", as_ray),
    ]
    replay = command_line(["ftray", "chaos", "run", *(["-m", name] if suite is None else [name])], options, arguments)
    if against is not None:
        _confirm_faults(against, as_json)
    engine = _engine(chosen, default_plan, duration is None)
    with contextlib.ExitStack() as stack:
        # On SIGTERM, from `timeout` or a cancelled job, the run cleans up and writes its report.
        stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
        watchers = [] if as_json else [_progress_display(stack)]
        done = engine(chosen, shown(name), number, shown(replay), watchers, against=against or "").go()
    code = done.exit_code
    stem = name if suite is None else Path(name.strip()).stem
    if not _write_report(done, report, f"ftray-chaos-{stem[:100]}-{number}", as_json):
        code = EXIT_CODES["broken"]
    if as_json:
        _echo(json.dumps({"ok": done.exit_code == 0, **json.loads(encode(done))}))
    else:
        Lines(_echo).end(done)
    sys.exit(code)


def _suite_or_module(suite: str | None, module: str | None) -> str:
    names = [name for name in (suite, module) if name is not None]
    if len(names) != 1:
        raise click.UsageError("name one suite, program or module (-m); a program's arguments go after --")
    return names[0]


def _progress_display(stack: contextlib.ExitStack) -> Watcher:
    """A live display on a terminal, which lasts until `stack` is closed, and plain lines elsewhere."""
    from ftray.chaos.terminal import Lines
    from ftray.cli.tables import console

    out = console()
    if not out.is_terminal or out.is_dumb_terminal:
        return Lines(_echo)
    from ftray.cli.chaos_live import watching

    return stack.enter_context(watching(out))


def _write_report(done: Run, path: Path | None, default_name: str, as_json: bool) -> bool:
    """Writes the report if `--report` gave a path or the run failed. Returns False if that path cannot be written."""
    from ftray.base.wire.text import visible
    from ftray.chaos.report import files

    if path is None and done.outcome != "failed":
        return True
    try:
        page = files.write(path or files.free_name(default_name), done)
        if not as_json:
            _echo(f"Report: {visible(str(page))}")
    except OSError as error:
        click.secho(f"Error: the report can't be written: {visible(str(error))}", err=True, fg="red")
        return path is None
    return True


def _confirm_faults(address: str, as_json: bool) -> None:
    """Names the existing cluster, asks on a terminal, and exits as if interrupted unless the answer is yes."""
    from ftray.chaos.record import EXIT_CODES
    from ftray.cli.find import confirm_on, find_cluster
    from ftray.cli.output import Failure, fail

    root = os.environ.get("FTRAY_SESSION_ROOT")
    try:
        cluster = find_cluster(root, address)
    except Failure:
        return  # The run refuses the address, and reports why.
    try:
        confirm_on(cluster, root, address, "Kill and freeze processes")
    except Failure as failure:
        failure.exit_code = EXIT_CODES["interrupted"]
        fail(as_json, failure)


def _engine(suite: Suite, default_plan: bool, untimed: bool) -> Callable[..., Engine[Any]]:
    from ftray.chaos import import_shipped

    if not suite.workload.is_users:
        shipped: type[Engine[Any]] = import_shipped("chaos.harness.engine").WorkloadEngine
        return shipped
    from ftray.chaos.scripts.engine import AimedEngine, ScriptEngine

    if default_plan:
        return functools.partial(AimedEngine, runs_min=RUNS_MIN if untimed else RUNS_MIN_IF_TIMED)
    return ScriptEngine


def _echo(text: str) -> None:
    """Prints a line. A broken pipe does not stop the run."""
    try:
        click.echo(text)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _suite(name: str, is_module: bool, started: bool) -> tuple[Suite, bool]:
    """The suite, and whether it is the default one for a program. `started`: whether the harness starts the cluster.
    Raises click.UsageError."""
    from ftray.base.user_input.files import UserFileError, suggest_names
    from ftray.chaos import suites
    from ftray.chaos.suite import FILE_BYTES_MAX, ImpossibleError, WorkloadSpec, read

    known = suites.names()
    if not is_module and name.strip().lower() in known:
        return suites.read_named(name.strip().lower()), False
    path = Path(name)
    if not is_module and path.suffix.lower() not in (".toml", ".py"):
        more = "; a file of your own ends in .toml, a program in .py"
        raise click.UsageError(f"there is no suite {name!r}{suggest_names(name, known)}{more}")
    try:
        if is_module:
            return suites.of_program(WorkloadSpec(module=name or "?"), started), True
        with path.open("rb") as file:
            if path.suffix.lower() == ".py":
                return suites.of_program(WorkloadSpec(script=str(path.resolve())), started), True
            return _found_from(path, read(file.read(FILE_BYTES_MAX + 1))), False
    except (UserFileError, ImpossibleError) as error:
        raise click.UsageError(f"{name}: {error}") from None
    except OSError as error:
        raise click.UsageError(f"{name}: {error.strerror}") from None


def _under_suite(name: str, own: Suite, is_program: bool) -> Suite:
    """The suite `name` with the program of `own`. Raises click.UsageError."""
    from ftray.chaos.suite import ImpossibleError
    from ftray.chaos.suites import with_program

    if not is_program:
        raise click.UsageError("--suite is for programs of your own: ftray chaos run program.py --suite spot")
    suite, is_default = _suite(name, False, True)
    if is_default:
        raise click.UsageError(f"--suite {name} is a program: name a suite of `ftray chaos list`, or a .toml file")
    try:
        return with_program(suite, own.workload)
    except ImpossibleError as error:
        raise click.UsageError(f"--suite {name}: {error}") from None


def _with_program_options(
    suite: Suite,
    arguments: Sequence[str],
    compare: Sequence[str],
    ignore: Sequence[str],
    as_ray: bool,
    timeout: float | None,
) -> Suite:
    from msgspec.structs import replace

    from ftray.chaos.suite import ImpossibleError, checked

    old = suite.workload
    if not old.is_users and (arguments or compare or ignore or as_ray or timeout is not None):
        raise click.UsageError("arguments, --compare, --ignore, --as-ray and --timeout are for programs of your own")
    new = replace(
        old,
        arguments=[*old.arguments, *arguments],
        compare=[*old.compare, *compare],
        ignore=[*old.ignore, *ignore],
        as_ray=old.as_ray or as_ray,
    )
    if timeout is not None:
        new = replace(new, round_s=timeout, hang_s=timeout)
    for pattern in new.compare:
        if pattern and Path.cwd().is_relative_to(os.path.realpath(pattern)):
            raise click.UsageError(f"--compare {pattern} contains the working directory: name the program's own files")
    try:
        return checked(replace(suite, workload=new))
    except ImpossibleError as error:
        option = "--timeout" if error.path[-1] == "round_s" else f"--{error.path[1]}"
        raise click.UsageError(f"{option}: {error}") from None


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
