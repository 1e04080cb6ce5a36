"""`python -m chaos.programs`: many random programs on real processes, each with several faults.

Role: shell.
"""

from __future__ import annotations

import logging
import random
import sys
import time
from pathlib import Path

import click

from chaos.programs import Shape, draw_program, render, transfers_stream
from chaos.programs.trials import Trials, draw_faults
from chaos.programs.watching import HANG_S

PROBLEMS_SHOWN = 3


@click.command(context_settings={"show_default": True})
@click.argument("count", type=click.IntRange(1), default=1)
@click.option("--seed", type=click.IntRange(0), default=0, help="Seed of the first program; each further one adds 1.")
@click.option("--faults", type=click.IntRange(0), default=4, help="Maximum number of faults per program.")
@click.option("--nodes", type=click.IntRange(1), default=3, help="Nodes that can be hit, besides the driver's.")
@click.option("--calls", type=click.IntRange(1), default=25, help="About how many remote calls a program makes.")
@click.option("--store-mb", type=click.IntRange(1), default=4, help="The size of each object store.")
@click.option("--hang-s", type=click.FloatRange(0.1), default=HANG_S, help="Timeout per program, in seconds.")
@click.option("--transfers/--no-transfers", default=None, help="Whether durable accounts pay each other. [2 in 5]")
@click.option("--show", is_flag=True, help="Print the programs instead of running them.")
def main(
    count: int,
    seed: int,
    faults: int,
    nodes: int,
    calls: int,
    store_mb: int,
    hang_s: float,
    transfers: bool | None,
    show: bool,
) -> None:
    """Run COUNT random programs while workers and nodes are killed, drained and frozen.

    A program that fails is written to random-program-SEED.py, and the exit code is 1.
    """
    logging.getLogger("ftray").setLevel(logging.ERROR)  # lost nodes are no news here
    shape = Shape(nodes=nodes, driver_cpus=1, store_bytes=store_mb << 20, calls=calls, durable=True)
    trials = None
    failed = []
    made = 0
    try:
        for each in range(seed, seed + count):
            rng = random.Random(each)
            program = draw_program(rng, shape, transfers_stream(random.Random(f"{each}/transfers"), transfers))
            if show:
                click.echo(render(program), nl=False)
                continue
            planned = draw_faults(rng, program, faults)
            trials = trials or Trials(shape)
            begun = time.monotonic()
            summary, problems = trials.run(program, planned, hang_s)
            made += summary.total
            took = f"{program.calls} calls, {summary.total} faults, {time.monotonic() - begun:.1f} s"
            click.echo(f"seed {each}: {'FAILED' if problems else 'ok'} ({took})")
            if problems:
                failed.append(each)
                path = Path(f"random-program-{each}.py")
                path.write_text("".join(f"# {fault}\n" for fault in planned) + render(program), encoding="utf-8")
                for line in "\n".join([*problems[:PROBLEMS_SHOWN], str(summary), f"the program: {path}"]).splitlines():
                    click.echo(f"    {line}")
                trials.close()
                trials = None
    finally:
        if trials is not None:
            trials.close()
    if not show:
        seeds = f"; failed: {' '.join(map(str, failed))}" if failed else ""
        click.echo(f"{count - len(failed)} of {count} programs passed, with {made} faults{seeds}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
