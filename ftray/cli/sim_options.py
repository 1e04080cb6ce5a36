"""The options that `ftray sim run` and `ftray sim programs` share.

Role: shell (the command line).
"""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Callable, Collection
from pathlib import Path

import click

from ftray.cli.options import F, json_option

DEFAULT_SEEDS = range(20)


def _seeds(ctx: click.Context, param: click.Parameter, value: str | None) -> range | None:
    if value is None:
        return None
    match = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", value.strip())
    if match is None or (match[2] is not None and int(match[2]) < int(match[1])):
        raise click.BadParameter(f"{value!r} is not a range of seeds: write 0..99 (both included), or one number")
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def seed_options(command: F) -> F:
    """Adds `seeds` and `seed`, for `chosen_seeds`."""
    many = "Which seeds to run, both ends included. [0..19]"
    one = "Run one seed, and show its event log or the program's output."
    command = click.option("--seed", type=click.IntRange(min=0), help=one)(command)
    return click.option("--seeds", callback=_seeds, metavar="A..B", help=many)(command)


def chosen_seeds(seeds: range | None, seed: int | None, default: range = DEFAULT_SEEDS) -> range:
    if seed is not None and seeds is not None:
        raise click.UsageError("--seed and --seeds are mutually exclusive")
    return range(seed, seed + 1) if seed is not None else default if seeds is None else seeds


def run_options(command: F) -> F:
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


def batch_options(command: F) -> F:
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


class _MissingExtraError(click.ClickException):
    exit_code = 2


def require_greenlet(command: str) -> None:
    if importlib.util.find_spec("greenlet") is None:
        raise _MissingExtraError(
            f"`ftray sim {command}` needs greenlet, which is not installed. Install the sim extra: "
            "pip install 'ftray[sim]', or pip install '.[sim]' in a checkout."
        )


def fault_kinds(value: str | None, kinds: Collection[str]) -> tuple[str, ...] | None:
    """The value of `--faults`, in the order of `kinds`."""
    from ftray.base.user_input.files import suggest_names

    if value is None:
        return None
    if value.lower() == "all":
        return tuple(kinds)
    if value.lower() == "none":
        return ()
    asked = [each.strip().lower() for each in value.split(",")]
    unknown = [each for each in asked if each not in kinds]
    if unknown:
        raise click.BadParameter(f"there is no kind {unknown[0]!r}{suggest_names(unknown[0], (*kinds, 'all', 'none'))}")
    return tuple(kind for kind in kinds if kind in asked)
