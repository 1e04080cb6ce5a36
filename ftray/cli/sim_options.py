"""The options that `ftray sim run` and `ftray sim programs` share.

Role: shell (the command line).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from ftray.cli.options import json_option

DEFAULT_SEEDS = range(20)


def _seeds(ctx: click.Context, param: click.Parameter, value: str | None) -> range | None:
    if value is None:
        return None
    match = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", value.strip())
    if match is None or (match[2] is not None and int(match[2]) < int(match[1])):
        raise click.BadParameter(f"{value!r} is not a range of seeds: write 0..99 (both included), or one number")
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def fault_numbers(ctx: click.Context, param: click.Parameter, value: str | None) -> tuple[int, ...] | None:
    if value is None:
        return None
    if value == "none":
        return ()
    try:
        return tuple(int(each) for each in value.split(","))
    except ValueError:
        raise click.BadParameter(f"{value!r} is not a list of fault numbers, such as 3,7,12") from None


def seed_options[F: Callable[..., Any]](command: F) -> F:
    """Adds `seeds` and `seed`, for `chosen_seeds`."""
    many = "Which seeds to run, both ends included. [0..19]"
    one = "Run one seed, and show its event log or the program's output."
    command = click.option("--seed", type=click.IntRange(min=0), help=one)(command)
    return click.option("--seeds", callback=_seeds, metavar="A..B", help=many)(command)


def chosen_seeds(seeds: range | None, seed: int | None, default: range = DEFAULT_SEEDS) -> range:
    if seed is not None and seeds is not None:
        raise click.UsageError("--seed and --seeds are mutually exclusive")
    return range(seed, seed + 1) if seed is not None else default if seeds is None else seeds


def run_options[F: Callable[..., Any]](command: F) -> F:
    """Adds the keyword arguments of `sim_batch.run_search`, except those for shrinking."""
    options: list[Callable[[F], F]] = [
        click.option("--twice", is_flag=True, help="Run each seed twice, with other hash seeds; compare traces."),
        click.option("--jobs", type=click.IntRange(1, 256), help="Seeds run in parallel. [one per CPU]"),
        click.option("--fail-fast", is_flag=True, help="Stop at the first failure."),
        json_option,
    ]
    for option in reversed(options):
        command = option(command)
    return command


def batch_options[F: Callable[..., Any]](command: F) -> F:
    """Adds all keyword arguments of `sim_batch.run_search`."""
    no_shrink = click.option("--no-shrink", is_flag=True, help="Don't shrink failing runs.")
    out = click.option(
        "--out",
        type=click.Path(file_okay=False, path_type=Path),
        default=".",
        show_default=True,
        metavar="DIR",
        help="Folder for failure files.",
    )
    return no_shrink(out(run_options(command)))
