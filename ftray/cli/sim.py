"""`ftray sim`: the cluster in virtual time, under faults.

Role: shell around `ftray/sim`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from ftray.cli.options import Finite
from ftray.cli.sim_autoscaling import autoscaling
from ftray.cli.sim_options import batch_options, chosen_seeds, fault_kinds, seed_options
from ftray.cli.sim_programs import programs
from ftray.cli.sim_scale import scale
from ftray.cli.sim_scheduling import scheduling
from ftray.cli.sim_week import week

if TYPE_CHECKING:
    from ftray.sim.heads.faults import Fault
    from ftray.sim.heads.world import Options


_FOR_HEADS = ("schedule_file", "heads", "clients", "seconds", "pause_ms", "small")
_FOR_PROGRAMS = ("compare", "ignore", "report", "num_cpus", "cpu_limit_s", "as_ray")


def _refuse_given(names: Sequence[str], why: str) -> None:
    ctx = click.get_current_context()
    for param in ctx.command.params:
        if param.name in names and ctx.get_parameter_source(param.name) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"{param.opts[0]} {why}")


def _numbers(ctx: click.Context, param: click.Parameter, value: str | None) -> tuple[int, ...] | None:
    if value is None:
        return None
    if value == "none":
        return ()
    try:
        return tuple(int(each) for each in value.split(","))
    except ValueError:
        raise click.BadParameter(f"{value!r} is not a list of fault numbers, such as 3,7,12") from None


@click.group("sim")
def command() -> None:
    """Run a cluster in virtual time, under faults drawn from a seed, and check it.

    `run` simulates your own program; without one, it tests Raft and the GCS with many clients. `programs` runs random
    programs on whole clusters. `scale` counts the traffic of large clusters. `autoscaling` grows and shrinks a cluster.
    `scheduling` checks that no CPU idles and no request starves.

    \b
    Examples:
      ftray sim run program.py --seeds 0..999
      ftray sim programs --seeds 0..99
      ftray sim run --seeds 0..999
      ftray sim run --seed 17

    \b
    Exit codes:
      0  all runs passed
      1  a run has failed
      2  usage error
    """


command.add_command(autoscaling)
command.add_command(programs)
command.add_command(scale)
command.add_command(scheduling)
command.add_command(week)


@command.command("run")
@click.argument("words", nargs=-1, metavar="[PROGRAM] [-- ARGS]")
@click.option("-m", "module", metavar="MODULE", help="Run a module as the program, like `python -m`.")
@seed_options
@click.option(
    "--faults",
    metavar="KINDS",
    help="For a program: any of kill_worker,kill_node,kill_driver,power_loss,drain,freeze,cut,spot, or all or "
    "none [kill_worker,kill_node,kill_driver]. For heads: any of crash,freeze,cut,disk,clock,lag,outage [all].",
)
@click.option("--compare", multiple=True, metavar="PATH", help="Also compare this file, folder or glob. Repeatable.")
@click.option("--ignore", multiple=True, metavar="REGEX", help="Don't compare lines that match. Repeatable.")
@click.option(
    "--report",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write a program's HTML report here. [after a failure, sim-PROGRAM.html in --out]",
)
@click.option("--num-cpus", type=Finite(0.001, 1024.0), help="The CPUs of each node. [from the program's init(), or 4]")
@click.option(
    "--cpu-seconds",
    "cpu_limit_s",
    type=Finite(0.1, 1_000_000.0),
    default=30.0,
    show_default=True,
    help="The real CPU time that one undisturbed run of the program may use.",
)
@click.option("--as-ray", is_flag=True, help="Make `import ray` mean ftray in the program.")
@click.option(
    "--schedule",
    "schedule_file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Read the faults from a file instead of drawing them.",
)
@click.option("--only", callback=_numbers, metavar="NUMBERS", help="Keep only the faults with these numbers, or none.")
@click.option("--heads", type=click.IntRange(1, 9), default=3, show_default=True, help="How many heads.")
@click.option("--clients", type=click.IntRange(0, 100), default=12, show_default=True, help="How many clients.")
@click.option(
    "--nodes",
    type=click.IntRange(1, 20),
    help="How many nodes. [for heads 3; for a program 2, or 1 if its init() states resources]",
)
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
def run(
    words: tuple[str, ...],
    module: str | None,
    seeds: range | None,
    seed: int | None,
    faults: str | None,
    schedule_file: Path | None,
    only: tuple[int, ...] | None,
    heads: int,
    clients: int,
    nodes: int | None,
    seconds: float,
    pause_ms: float,
    small: bool,
    **batch: Any,
) -> None:
    """Run your program on a simulated cluster under faults, or without a program test the heads.

    With a PROGRAM, workers and nodes die at the worst moments of its calls. A seed fails if the program raises or
    hangs, or if its output, log or files named by --compare differ from undisturbed runs. The failure is shrunk to the
    fewest faults and reported step by step. With --seed it replays exactly, and breakpoint() stops. Time and randomness
    are virtual, each seed has a fresh working directory, and sockets and subprocesses are refused.

    \b
    Examples:
      ftray sim run program.py --seeds 0..999
      ftray sim run program.py --compare results.csv -- --input orders.csv
      ftray sim run program.py --seed 17 --only 2                replay a failure

    Without a program: check Raft's invariants after each step, then client histories and recovery after the faults end.
    `ftray sim programs` tests whole clusters.

    The seed and options determine the whole run: faults, message delays and client requests. A failing seed fails again
    on any machine with this version. A seed takes about 0.3 s.

    A failure is shown at once, then shrunk while it still fails the same way: faults are removed, and hypothesis (pip
    install 'ftray[sim]') makes the rest earlier, shorter and rounder. The report has the replay command, with --only,
    or with --schedule and a file in --out. Ctrl-C stops and reports the results so far.

    \b
    Examples:
      ftray sim run --seeds 0..999                               a search, on all processors
      ftray sim run --seeds 0..99 --faults crash,disk --heads 5
      ftray sim run --seeds 0..99 --twice                        check determinism
      ftray sim run --seed 17                                    one seed, with its event log
      ftray sim run --seed 17 --only 3,7                         keep only two faults
      ftray sim run --seed 17 --schedule ftray-sim-17-0a1b2c3d.json

    \b
    Exit codes:
      0    all runs passed
      1    a run has failed
      2    usage error or invalid schedule file; the program fails without faults, or cannot be simulated
      130  interrupted before a run had failed
    """
    chosen = chosen_seeds(seeds, seed)
    if words or module is not None:
        from ftray.cli.sim_user import run_program

        _refuse_given(_FOR_HEADS, "is for the test of the heads, which takes no program")
        run_program(words, module, chosen, faults=faults, only=only, nodes=nodes, **batch)
    _refuse_given(_FOR_PROGRAMS, "needs a program")
    batch = {name: value for name, value in batch.items() if name not in _FOR_PROGRAMS}

    from ftray.cli.sim_batch import run_search
    from ftray.sim.heads.faults import KINDS
    from ftray.sim.heads.search import HeadSearch
    from ftray.sim.heads.world import Options

    try:
        kinds = fault_kinds(faults, KINDS)
    except click.BadParameter as error:
        raise click.BadParameter(error.message, param_hint="'--faults'") from None
    if schedule_file is not None and faults is not None:
        raise click.UsageError("--faults and --schedule are mutually exclusive")
    options = Options(
        heads=heads,
        clients=clients,
        nodes=nodes or 3,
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
    from ftray.sim.heads import schedules

    if path is None:
        return None
    try:
        return schedules.read(path, schedules.Cluster(heads, clients, seconds * 1000.0))
    except schedules.ScheduleError as error:
        raise click.UsageError(str(error)) from None


def _check_numbers(options: Options, seeds: range) -> None:
    """Rejects an `--only` number that matches no fault of any seed."""
    from ftray.sim.heads.runner import faults_of

    if not options.only:
        return
    numbers = {fault.number for seed in seeds for fault in faults_of(seed, options)}
    unknown = [number for number in options.only if number not in numbers]
    if unknown:
        known = f"from 0 to {max(numbers)}" if numbers else "none at all"
        raise click.UsageError(f"--only: there is no fault number {unknown[0]}: there are {known}")
