"""`python -m property_tests.searches scheduling`: judges the scheduler's efficiency and fairness in virtual time.

Role: shell around `property_tests/searches/scheduling/search.py`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ftray.cli.sim_options import chosen_seeds
from property_tests.searches.commands.options import fault_kinds, run_options, seed_options


def _kinds(ctx: click.Context, param: click.Parameter, value: str) -> tuple[str, ...]:
    from property_tests.searches.scheduling.kinds import KINDS

    kinds = fault_kinds(value, KINDS)
    if not kinds:
        raise click.BadParameter("name at least one kind of program; --help lists them")
    return kinds


@click.command("scheduling")
@seed_options
@click.option(
    "--kinds",
    callback=_kinds,
    default="all",
    metavar="KINDS",
    help="The kinds of program, with commas between them. Seeds take them in turn. [all]",
)
@run_options
def scheduling(seeds: range | None, seed: int | None, kinds: tuple[str, ...], **batch: Any) -> None:
    """Run programs whose tasks have durations, result sizes and heaps, and check who waited and why.

    A run fails if tasks start out of order while memory is plentiful, a CPU idles without a reason, a request or a job
    starves, a pipeline spills, the soft limits slow a program needlessly, the steps grow faster than a backlog, or a
    scaled timer changes a result. It needs the sim extra: pip install 'ftray[sim]'.

    \b
    Kinds of program:
      order      graph, many_tasks, chains, priorities, lost_result, retries
      sharing    group, large_task, large_actor, jobs, blocked_tasks, held_gil, suspended_driver
      backlogs   own_amounts, queued_groups, groups_with_tasks, groups_with_actors, queued_actors,
                 submitting_actors, async_actor_losses
      memory     large_input, large_heaps, long_reader, actors_in_turn, barrier, hidden_wait
      pipelines  task_source, generator_source, actor_source, wait_loop
      windows    fold, second_consumer, repeated_stage, ordered_after_loss, new_consumer

    \b
    Examples:
      python -m property_tests.searches scheduling --seeds 0..1999
      python -m property_tests.searches scheduling --kinds group,jobs --seeds 0..99
      python -m property_tests.searches scheduling --kinds chains --seed 17  # one seed, with its timeline

    \b
    Exit codes:
      0    all runs passed
      1    a run has failed
      2    usage error
      130  interrupted before a run had failed
    """
    from property_tests.searches.commands.output import run_search
    from property_tests.searches.scheduling.search import SchedulingSearch

    chosen = chosen_seeds(seeds, seed)
    search = SchedulingSearch(kinds, with_timeline=seed is not None)
    run_search(search, chosen, show_log=seed is not None, no_shrink=True, out=Path(), **batch)
