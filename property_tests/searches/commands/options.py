"""The parser of `--faults` and `--kinds`.

Role: shell (the command line).
"""

from __future__ import annotations

from collections.abc import Collection

import click

from ftray.base.user_input.files import suggest_names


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
