"""`python -m benchmarks.micro`, which `make microbenchmarks` runs: the suite `micro` with a page and profiles.

Role: shell around `command.py`.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click

from benchmarks.micro.command import Options, main
from ftray.cli.options import json_option


@click.command()
@click.argument("names", nargs=-1)
@click.option("--against", metavar="SYSTEM", help="Also measure another system ('ray'), and show the ratios.")
@click.option("--rounds", type=click.IntRange(min=1), help="Measurements per benchmark; the median is shown.")
@click.option("--quick", is_flag=True, help="Measure each twice, and skip the largest sizes.")
@click.option(
    "--write",
    "page",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write a Markdown page and a plot. Profiles of benchmarks that missed their target go to stderr.",
)
@click.option(
    "--update", "update_only", is_flag=True, help="With --write: replace only the named benchmarks in an existing page."
)
@click.option("--list", "list_only", is_flag=True, help="List the benchmarks, and run none.")
@json_option
def command(**options: Any) -> None:
    """Measure tasks, actors and objects on this machine.

    NAMES are benchmark names or prefixes; by default all run. Each is warmed up, then measured several times. The
    median, minimum and maximum are shown. The machine should be idle.

    On first use, Ray is installed into its own environment in the user's cache, unless FTRAY_RAY_PYTHON names an
    interpreter that has it. It runs with a private home and without usage statistics.

    checkpoint-sync is also measured on DBOS if FTRAY_DBOS_PYTHON names an interpreter that has it.

    The machines-* benchmarks use network namespaces, and are skipped without root.

    \b
    Examples:
      python -m benchmarks.micro
      python -m benchmarks.micro --list
      python -m benchmarks.micro tasks --rounds 3
      python -m benchmarks.micro --json > figures.json
      python -m benchmarks.micro --against ray --write benchmarks.md

    \b
    Exit codes:
      0  measured
      1  a benchmark failed, or the other system is unavailable
      2  usage error
    """
    sys.exit(main(Options(**options)))


if __name__ == "__main__":
    command()
