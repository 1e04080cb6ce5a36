"""Parses the seeds and fault numbers of `ftray sim run`. ftray's own searches use the same options.

Role: shell (the command line).
"""

from __future__ import annotations

import re

import click

DEFAULT_SEEDS = range(20)


def seed_range(ctx: click.Context, param: click.Parameter, value: str | None) -> range | None:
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


def chosen_seeds(seeds: range | None, seed: int | None, default: range = DEFAULT_SEEDS) -> range:
    if seed is not None and seeds is not None:
        raise click.UsageError("--seed and --seeds are mutually exclusive")
    return range(seed, seed + 1) if seed is not None else default if seeds is None else seeds
