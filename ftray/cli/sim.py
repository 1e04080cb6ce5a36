"""`ftray sim`: a user's program on a simulated cluster, in virtual time and under faults.

Role: shell around `ftray/sim`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ftray.cli.options import Finite, json_option
from ftray.cli.sim_options import chosen_seeds, fault_numbers, seed_range


@click.group("sim")
def command() -> None:
    """Run your program on a simulated cluster, under faults drawn from a seed.

    \b
    Examples:
      ftray sim run program.py --seeds 0..999
      ftray sim run program.py --seed 17

    \b
    Exit codes:
      0  all runs passed
      1  a run has failed
      2  usage error
    """


@command.command("run")
@click.argument("words", nargs=-1, metavar="PROGRAM [-- ARGS]")
@click.option("-m", "module", metavar="MODULE", help="Run a module as the program, like `python -m`.")
@click.option("--seeds", callback=seed_range, metavar="A..B", help="Which seeds to run, both ends included. [0..19]")
@click.option(
    "--seed", type=click.IntRange(min=0), help="Run one seed, and show its event log or the program's output."
)
@click.option(
    "--faults",
    metavar="KINDS",
    help="Any of kill_worker,kill_node,kill_driver,power_loss,drain,freeze,cut,spot, or all or "
    "none. [kill_worker,kill_node,kill_driver]",
)
@click.option("--compare", multiple=True, metavar="PATH", help="Also compare this file, folder or glob. Repeatable.")
@click.option("--ignore", multiple=True, metavar="REGEX", help="Don't compare lines that match. Repeatable.")
@click.option(
    "--report",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write the HTML report here. [after a failure, sim-PROGRAM.html in --out]",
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
@click.option("--only", callback=fault_numbers, metavar="NUMBERS", help="Keep only these faults, or none.")
@click.option("--nodes", type=click.IntRange(1, 20), help="How many nodes. [2, or 1 if init() states resources]")
@click.option("--no-shrink", is_flag=True, help="Don't shrink failing runs.")
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    show_default=True,
    metavar="DIR",
    help="Folder for failure files.",
)
@click.option("--twice", is_flag=True, help="Run each seed twice, with other hash seeds; compare traces.")
@click.option("--jobs", type=click.IntRange(1, 256), help="Seeds run in parallel. [one per CPU]")
@click.option("--fail-fast", is_flag=True, help="Stop at the first failure.")
@json_option
def run(words: tuple[str, ...], module: str | None, seeds: range | None, seed: int | None, **options: Any) -> None:
    """Run your program on a simulated cluster under faults.

    Workers and nodes die at the worst moments of the program's calls. A seed fails if the program raises or hangs, or
    if its output, log or files named by --compare differ from undisturbed runs. The failure is shrunk to the
    fewest faults and reported step by step. With --seed it replays exactly, and breakpoint() stops. Time and randomness
    are virtual, each seed has a fresh working directory, and sockets and subprocesses are refused.

    \b
    Examples:
      ftray sim run program.py --seeds 0..999
      ftray sim run program.py --compare results.csv -- --input orders.csv
      ftray sim run program.py --seed 17 --only 2                replay a failure

    \b
    Exit codes:
      0    all runs passed
      1    a run has failed
      2    usage error; the program fails without faults, or cannot be simulated
      130  interrupted before a run had failed
    """
    if not words and module is None:
        raise click.UsageError("name the program to simulate: a script, or a module with -m")
    from ftray.cli.sim_user import run_program

    run_program(words, module, chosen_seeds(seeds, seed), **options)
