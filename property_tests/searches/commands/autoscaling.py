"""`python -m property_tests.searches autoscaling`: a job on a simulated cluster that grows and shrinks under faults.

Role: shell around `property_tests/searches/cluster/autoscaling_search.py`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ftray.cli.sim_options import chosen_seeds
from property_tests.searches.commands.options import run_options, seed_options


@click.command("autoscaling")
@seed_options
@run_options
def autoscaling(seeds: range | None, seed: int | None, **batch: Any) -> None:
    """Run a job that grows a cluster from zero, loses nodes and leaders, and shrinks it to zero.

    The provider is slow, rate-limited, out of quota or hanging, and some machines never join. A run fails if a result
    is wrong, a machine is doubled or leaked, a foreign one is terminated, or a maximum is exceeded.

    \b
    Examples:
      python -m property_tests.searches autoscaling --seeds 0..199
      python -m property_tests.searches autoscaling --seed 17  # one seed, with its event log

    \b
    Exit codes:
      0    all runs passed
      1    a run has failed
      2    usage error
      130  interrupted before a run had failed
    """
    from property_tests.searches.cluster.autoscaling_search import AutoscalingSearch
    from property_tests.searches.commands.output import run_search

    chosen = chosen_seeds(seeds, seed)
    run_search(AutoscalingSearch(), chosen, show_log=seed is not None, no_shrink=True, out=Path(), **batch)
