"""The command `heads`: Raft and the GCS with many clients, under faults.

Role: shell around `heads/search.py`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ftray.cli.options import Finite
from ftray.cli.sim_options import chosen_seeds, fault_numbers
from property_tests.searches.commands.options import batch_options, fault_kinds, seed_options
from property_tests.searches.commands.output import run_search
from property_tests.searches.heads import schedules
from property_tests.searches.heads.faults import KINDS, Fault
from property_tests.searches.heads.runner import faults_of
from property_tests.searches.heads.search import HeadSearch
from property_tests.searches.heads.world import Options


@click.command("heads")
@seed_options
@click.option("--faults", metavar="KINDS", help=f"Any of {','.join(KINDS)}, or all or none. [all]")
@click.option(
    "--schedule",
    "schedule_file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Read the faults from a file instead of drawing them.",
)
@click.option("--only", callback=fault_numbers, metavar="NUMBERS", help="Keep only these faults, or none.")
@click.option("--heads", type=click.IntRange(1, 9), default=3, show_default=True, help="How many heads.")
@click.option("--clients", type=click.IntRange(0, 100), default=12, show_default=True, help="How many clients.")
@click.option("--nodes", type=click.IntRange(1, 20), default=3, show_default=True, help="How many nodes.")
@click.option("--seconds", type=Finite(0.1, 1_000_000.0), default=6.0, show_default=True, help="Duration of faults.")
@click.option(
    "--pause-ms",
    type=Finite(1.0, 1_000_000.0),
    default=180.0,
    show_default=True,
    help="Mean pause between a client's operations.",
)
@click.option("--small", is_flag=True, help="Use small limits, to force many snapshots and messages.")
@batch_options
def command(
    seeds: range | None,
    seed: int | None,
    faults: str | None,
    schedule_file: Path | None,
    only: tuple[int, ...] | None,
    heads: int,
    clients: int,
    nodes: int,
    seconds: float,
    pause_ms: float,
    small: bool,
    **batch: Any,
) -> None:
    """Test Raft and the GCS with many clients.

    Raft's invariants are checked after each step, then client histories and recovery after the faults end.

    The seed and options determine the whole run: faults, message delays and client requests. A failing seed fails again
    on any machine with this version. A seed takes about 0.3 s.

    A failure is shown at once, then shrunk while it still fails the same way: faults are removed, and hypothesis
    makes the rest earlier, shorter and rounder. The report has the replay command, with --only,
    or with --schedule and a file in --out. Ctrl-C stops and reports the results so far.

    \b
    Examples:
      python -m property_tests.searches heads --seeds 0..999  # a search, on all processors
      python -m property_tests.searches heads --seeds 0..99 --faults crash,disk --heads 5
      python -m property_tests.searches heads --seeds 0..99 --twice  # check determinism
      python -m property_tests.searches heads --seed 17  # one seed, with its event log
      python -m property_tests.searches heads --seed 17 --only 3,7  # keep only two faults
      python -m property_tests.searches heads --seed 17 --schedule ftray-sim-17-0a1b2c3d.json

    \b
    Exit codes:
      0    all runs passed
      1    a run has failed
      2    usage error or invalid schedule file
      130  interrupted before a run had failed
    """
    chosen = chosen_seeds(seeds, seed)
    try:
        kinds = fault_kinds(faults, KINDS)
    except click.BadParameter as error:
        raise click.BadParameter(error.message, param_hint="'--faults'") from None
    if schedule_file is not None and faults is not None:
        raise click.UsageError("--faults and --schedule are mutually exclusive")
    options = Options(
        heads=heads,
        clients=clients,
        nodes=nodes,
        faults=tuple(KINDS) if kinds is None else kinds,
        seconds=seconds,
        pause_ms=pause_ms,
        small=small,
        schedule=_read(schedule_file, heads, clients, seconds),
        only=only,
    )
    _check_numbers(options, chosen)
    run_search(HeadSearch(options, str(schedule_file or "")), chosen, show_log=seed is not None, **batch)


def _read(path: Path | None, heads: int, clients: int, seconds: float) -> tuple[Fault, ...] | None:
    """Reads the schedule file, if one is given."""
    if path is None:
        return None
    try:
        return schedules.read(path, schedules.Cluster(heads, clients, seconds * 1000.0))
    except schedules.ScheduleError as error:
        raise click.UsageError(str(error)) from None


def _check_numbers(options: Options, seeds: range) -> None:
    """Rejects an `--only` number that matches no fault of any seed."""
    if not options.only:
        return
    numbers = {fault.number for seed in seeds for fault in faults_of(seed, options)}
    unknown = [number for number in options.only if number not in numbers]
    if unknown:
        known = f"from 0 to {max(numbers)}" if numbers else "none at all"
        raise click.UsageError(f"--only: there is no fault number {unknown[0]}: there are {known}")
