"""The options that the searches share with `ftray sim run`, and the parser of `--faults` and `--kinds`.

Role: shell (the command line).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import click

from ftray.base.user_input.files import suggest_names
from ftray.cli import sim


def _with_options[F: Callable[..., Any]](command: F, *names: str) -> F:
    """Does what the decorators of these options of `ftray sim run` would do."""
    options = [each for each in sim.run.params if each.name in names]
    vars(command).setdefault("__click_params__", []).extend(reversed(options))
    return command


def seed_options[F: Callable[..., Any]](command: F) -> F:
    """Adds `seeds` and `seed`, for `chosen_seeds`."""
    return _with_options(command, "seeds", "seed")


def run_options[F: Callable[..., Any]](command: F) -> F:
    """Adds the keyword arguments of `run_search`, except those for shrinking."""
    return _with_options(command, "twice", "jobs", "fail_fast", "as_json")


def batch_options[F: Callable[..., Any]](command: F) -> F:
    """Adds all keyword arguments of `run_search`."""
    return _with_options(run_options(command), "no_shrink", "out")


def fault_kinds(value: str | None, kinds: Collection[str]) -> tuple[str, ...] | None:
    """The value of `--faults`, in the order of `kinds`."""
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
