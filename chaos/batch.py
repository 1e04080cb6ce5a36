"""Runs all suites or the named ones: `python -m chaos.batch [SUITE ...]`.

Role: shell. Each suite is a `ftray chaos run` process. One runs per CPU, since they mostly wait. The batch prints each
outcome, and the full output of a suite that did not pass. It exits with the worst exit code.

Rule: however this process exits, its runs stop and clean up.
"""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections import deque
from pathlib import Path
from typing import IO, NamedTuple

import click

from ftray.base.private_files import make_private_folder
from ftray.base.user_input.files import suggest_names
from ftray.chaos.record import EXIT_CODES
from ftray.chaos.suites import names, read_named
from ftray.raylet.session import signals
from ftray.raylet.session.machine import usable_cpus

POLL_S = 0.1
OUTCOMES = {code: outcome for outcome, code in EXIT_CODES.items()}


class SuiteProcess(NamedTuple):
    """A run in progress."""

    name: str
    process: subprocess.Popen[bytes]
    output: IO[bytes]
    started: float


def start(name: str, seed: int, reports: Path | None) -> SuiteProcess:
    output = tempfile.TemporaryFile()
    command = [sys.executable, "-m", "ftray.cli", "chaos", "run", name, "--seed", str(seed)]
    if reports is not None:
        command += ["--report", os.fspath(reports / f"{name}.json")]
    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        preexec_fn=signals.tied(signal.SIGINT),
        process_group=0,  # we forward Ctrl-C once: a second signal would interrupt the cleanup
    )
    return SuiteProcess(name, process, output, time.monotonic())


def report(run: SuiteProcess) -> None:
    """Prints the outcome of a finished run."""
    code = run.process.returncode
    took_s = time.monotonic() - run.started
    click.echo(f"{run.name:12}{OUTCOMES.get(code, f'ended with {code}'):12}{took_s:5.0f} s")
    if code:
        run.output.seek(0)
        click.echo(run.output.read().decode("utf-8", "replace"))
    run.output.close()


@click.command()
@click.argument("suites", nargs=-1, metavar="[SUITE]...")
@click.option("--seed", type=click.IntRange(0), help="Seed for all runs.  [default: random]")
@click.option("--jobs", type=click.IntRange(1), help="Number of parallel runs.  [default: one per CPU]")
@click.option(
    "--reports",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="FOLDER",
    help="Write each suite's report to this folder.",
)
def main(suites: tuple[str, ...], seed: int | None, jobs: int | None, reports: Path | None) -> None:
    """Run the named suites, or all shipped suites except the long ones."""
    known = names()
    for name in suites:
        if name not in known:
            raise click.UsageError(f"there is no suite {name!r}{suggest_names(name, known)}")
    if reports is not None:
        make_private_folder(reports)
    # Longest first, so that no suite runs alone at the end.
    chosen = suites or sorted(
        (name for name in known if not read_named(name).long), key=lambda name: -read_named(name).duration_s
    )
    waiting = deque(chosen)
    running = list[SuiteProcess]()
    worst = 0
    number = secrets.randbits(32) if seed is None else seed
    try:
        while waiting or running:
            while waiting and len(running) < (jobs or usable_cpus()):
                running.append(start(waiting.popleft(), number, reports))
            for run in [run for run in running if run.process.poll() is not None]:
                running.remove(run)
                worst = max(worst, abs(run.process.returncode))
                report(run)
            time.sleep(POLL_S)
    except KeyboardInterrupt:
        for run in running:
            run.process.send_signal(signal.SIGINT)
        for run in running:
            run.process.wait()
        worst = EXIT_CODES["interrupted"]
    sys.exit(worst)


if __name__ == "__main__":
    main()
