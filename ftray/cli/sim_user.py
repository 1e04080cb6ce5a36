"""`ftray sim run PROGRAM`: a user's program on the simulated cluster.

Role: shell (the terminal, the report). Progress goes to stderr. With `--json`, stdout gets only the final object.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

import click
import msgspec

from ftray.base.wire.text import plain
from ftray.chaos import aiming
from ftray.chaos.report import files as report_files
from ftray.chaos.terminal import command_line
from ftray.raylet.session.machine import usable_cpus
from ftray.sim.user.interpreters import Interpreters
from ftray.sim.user.records import Program, SimulationError
from ftray.sim.user.search import Search
from ftray.sim.user.simulation import Request, describe, simulate
from ftray.sim.user.verdict import Result

ELSEWHERE_EVERY_S = 5.0
"""The progress interval without a terminal."""
EXIT_CODES = {"held": 0, "failed": 1, "broken": 2, "interrupted": 130}


def run_program(
    words: Sequence[str],
    module: str | None,
    seeds: range,
    *,
    faults: str | None,
    only: Sequence[int] | None,
    report: Path | None,
    as_ray: bool,
    twice: bool,
    jobs: int | None,
    no_shrink: bool,
    out: Path,
    fail_fast: bool,
    as_json: bool,
    **options: Any,
) -> NoReturn:
    """Simulates a user's program, and exits. `words` are the script, unless there is a `module`, and its arguments.
    `options` are fields of `Program`."""
    single = not seeds[1:2]
    if only is not None and not single:
        raise click.UsageError("--only selects among the faults of one seed: add --seed")
    try:
        kinds = aiming.kinds_of(faults)
        program = _describe(words, module, as_ray, options)
        if report is not None:
            report_files.check_writable(report)
    except (ValueError, SimulationError, OSError) as error:
        raise click.UsageError(str(error)) from None

    def command(*chosen: str) -> str:
        given = [
            ("--faults", faults),
            ("--nodes", program.nodes),
            ("--num-cpus", program.num_cpus),
            ("--cpu-seconds", None if program.cpu_limit_s == Program.cpu_limit_s else program.cpu_limit_s),
            *(("--compare", each) for each in program.compare),
            *(("--ignore", each) for each in program.ignore),
            ("--as-ray", as_ray),
        ]
        target = ["-m", module] if module else [program.path]
        return command_line(["ftray", "sim", "run", *target, *chosen], given, program.arguments)

    def replay(seed: int, only: Sequence[int] | None) -> str:
        return command("--seed", str(seed), *([] if only is None else ["--only", ",".join(map(str, only)) or "none"]))

    request = Request(
        seeds=seeds,
        only=only,
        twice=twice,
        shrink=not no_shrink,
        fail_fast=fail_fast,
        replay=replay,
        terminal=(0, 2 if as_json else 1),
        command=replay(seeds[0], only) if single else command("--seeds", f"{seeds[0]}..{seeds[-1]}"),
    )
    jobs = jobs or min(usable_cpus(), len(seeds[:64]) + 3)
    began_s = time.monotonic()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.closing(Interpreters(jobs)) as interpreters:
        search = Search(program, kinds, interpreters, jobs)
        with contextlib.nullcontext(bool) if single else _progress(search, seeds.stop - seeds.start) as on_seed:
            result = simulate(search, request, on_seed)
    page = _write_report(result, report, out)
    if as_json:
        click.echo(json.dumps(_as_json(result, seeds, page, time.monotonic() - began_s)))
    else:
        if single and result.trace:
            click.echo(plain(result.output), nl=bool(result.output) and not result.output.endswith("\n"))
            for line in [*(f"fault: {each}" for each in result.faults if not result.failures), f"trace {result.trace}"]:
                click.echo(plain(line))
        if page:
            click.echo(f"The report is in {page}")
        click.echo(str(result))
    sys.exit(EXIT_CODES[result.report.outcome or "broken"])


def _describe(words: Sequence[str], module: str | None, as_ray: bool, options: dict[str, Any]) -> Program:
    if module is not None:
        return describe(module, os.getcwd(), as_ray, module=module, arguments=tuple(words), **options)
    if not os.path.isfile(path := words[0]):
        raise ValueError(f"there is no file {path}: name a Python script, or a module with -m")
    folder = os.path.dirname(os.path.realpath(path))
    return describe(path, folder, as_ray, path=path, arguments=tuple(words[1:]), **options)


@contextlib.contextmanager
def _progress(search: Search, total: int) -> Iterator[Callable[[], None]]:
    """A bar on a terminal, and a line now and then elsewhere."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    console = Console(stderr=True)
    columns = BarColumn(), MofNCompleteColumn(), TextColumn("{task.description}"), TimeRemainingColumn()
    shown_s = time.monotonic()
    told = 0

    def on_seed() -> None:
        nonlocal shown_s, told
        tally = search.tally
        text = f"seeds, {len(tally.failed)} failed"
        bar.update(task, completed=tally.seeds, description=text)
        for failure in tally.failures[told:]:
            console.out(plain(f"seed {failure.attempt.order.seed}: {failure.finding.text}"), highlight=False)
        told = len(tally.failures)
        if not console.is_terminal and time.monotonic() - shown_s >= ELSEWHERE_EVERY_S:
            shown_s = time.monotonic()
            done = 20 * tally.seeds // total
            console.out(f"[{'#' * done:-<20}] {tally.seeds}/{total} {text}", highlight=False)

    bar = Progress(*columns, console=console, transient=True, redirect_stdout=False)
    task = bar.add_task("seeds; first running without faults", total=total)
    with bar if console.is_terminal else contextlib.nullcontext():
        yield on_seed


def _write_report(result: Result, path: Path | None, out: Path) -> str:
    """Writes the HTML report. Without a path, only a failure gets a report. Returns the page's path, or ''."""
    try:
        if path is None:
            if result.report.outcome != "failed":
                return ""
            out.mkdir(parents=True, exist_ok=True)
            path = report_files.free_name(str(out / f"sim-{Path(result.report.suite).stem}"))
        return str(report_files.write(path, result.report))
    except OSError as error:
        click.echo(f"The report was not written: {error}", err=True)
        return ""


def _as_json(result: Result, seeds: range, page: str, took_s: float) -> dict[str, Any]:
    report = result.report
    answer = {
        "ok": result.ok,
        "outcome": report.outcome,
        "headline": report.headline,
        "error": report.error,
        "seeds": result.seeds,
        "seeds_asked": seeds.stop - seeds.start,
        "interrupted": report.outcome == "interrupted",
        "failed_seeds": result.failed_seeds,
        "failed": [dataclasses.asdict(each) for each in result.failures],
        "checks": msgspec.to_builtins(report.checks),
        "diagnosis": msgspec.to_builtins(report.diagnosis),
        "remarks": report.remarks,
        "notes": report.notes,
        "report": page,
        "seconds": round(took_s, 2),
    }
    if not seeds[1:2]:
        answer |= {"trace": result.trace, "output": result.output, "faults": result.faults, "log": result.log}
    return answer
