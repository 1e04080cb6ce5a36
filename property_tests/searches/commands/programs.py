"""`python -m property_tests.searches programs`: random programs on whole simulated clusters.

Role: shell around `property_tests/searches/cluster/search.py`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ftray.cli.sim_options import DEFAULT_SEEDS, chosen_seeds
from property_tests.searches.commands.options import batch_options, fault_kinds, seed_options


def _groups(ctx: click.Context, param: click.Parameter, value: str | None) -> tuple[str, ...] | None:
    from property_tests.searches.cluster.fault_drawing import GROUPS

    return fault_kinds(value, GROUPS)


@click.command("programs")
@seed_options
@click.option(
    "--faults",
    callback=_groups,
    metavar="KINDS",
    help="Any of crash,drain,freeze,cut,lag,disk,memory,driver,spot. [all]",
)
@click.option("--heads", type=click.IntRange(1, 9), help="How many heads. [drawn: 1 or 3]")
@click.option("--nodes", type=click.IntRange(1, 20), help="How many nodes run tasks. [drawn: 2 to 4]")
@click.option("--calls", type=click.IntRange(1, 2_000), help="About how many remote calls. [drawn: 6 to 100]")
@click.option(
    "--durability/--no-durability",
    default=None,
    help="Whether programs use copies, timeouts, checkpoints, and durable actors and queues. [drawn: 3 in 4]",
)
@click.option(
    "--transfers/--no-transfers",
    default=None,
    help="Whether programs have durable accounts that pay each other. [drawn: 2 in 5 of the durable ones]",
)
@click.option(
    "--swarm/--no-swarm",
    default=None,
    help="Whether seeds also vary the settings, the mix of faults and how they are injected. [drawn: 17 in 20]",
)
@click.option(
    "--spot/--no-spot",
    default=None,
    help="Whether nodes have market labels, and are preempted in groups. [drawn: 1 in 4 of the swarm seeds]",
)
@click.option(
    "--scenario",
    "scenario_file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Replay this cluster, program and faults. --seed or --seeds replaces its seed.",
)
@click.option(
    "--log-level",
    type=click.Choice(("info", "debug"), case_sensitive=False),
    default="info",
    show_default=True,
    help="Which of the runtime's messages go into the event log.",
)
@batch_options
def programs(seeds: range | None, seed: int | None, scenario_file: Path | None, log_level: str, **batch: Any) -> None:
    """Run random programs on whole clusters under faults, and compare their results with plain Python.

    Heads, raylets, workers and the driver are the production code, on a simulated kernel. A seed decides the cluster,
    the program, the faults and all timing, so a failure repeats.

    A failure is shown at once. Then its program and faults are shrunk together, and the report has the short program,
    the faults, the end of the event log and the replay command. The scenario (.json) and the program (.py) are written
    to --out. Ctrl-C stops, and reports what was found until then.

    \b
    Examples:
      python -m property_tests.searches programs --seeds 0..999  # a search, on all processors
      python -m property_tests.searches programs --seeds 0..99 --faults crash --heads 3
      python -m property_tests.searches programs --seeds 0..99 --twice  # check determinism
      python -m property_tests.searches programs --seed 17 --log-level debug  # with its program and event log
      python -m property_tests.searches programs --scenario ftray-program-17-0a1b2c3d.json

    \b
    Exit codes:
      0    all runs passed
      1    a run has failed
      2    the command line or the scenario file is wrong
      130  interrupted before a run had failed
    """
    from property_tests.searches.cluster import scenario_files
    from property_tests.searches.cluster.fault_drawing import GROUPS
    from property_tests.searches.cluster.scenario import Choices
    from property_tests.searches.cluster.search import ProgramSearch
    from property_tests.searches.commands.output import run_search

    names = ("faults", "heads", "nodes", "calls", "durability", "transfers", "swarm", "spot")
    drawn = {name: batch.pop(name) for name in names}
    if drawn["transfers"] and drawn["durability"] is False:
        raise click.UsageError("--transfers and --no-durability are mutually exclusive: accounts are durable actors")
    scenario = None
    default_seeds = DEFAULT_SEEDS
    if scenario_file is not None:
        for name, value in drawn.items():
            if value is not None:
                raise click.UsageError(f"--{name} and --scenario are mutually exclusive: edit the file instead")
        try:
            scenario = scenario_files.read(scenario_file)
        except scenario_files.ScenarioError as error:
            raise click.UsageError(str(error)) from None
        default_seeds = range(scenario.seed, scenario.seed + 1)
    faults = drawn.pop("faults")
    durable = drawn.pop("durability")
    choices = Choices(groups=tuple(GROUPS) if faults is None else faults, durable=durable, **drawn)
    search = ProgramSearch(choices, scenario, str(scenario_file or ""), debug=log_level == "debug")
    show_log = seed is not None or (scenario is not None and seeds is None)
    run_search(search, chosen_seeds(seeds, seed, default_seeds), show_log=show_log, **batch)
