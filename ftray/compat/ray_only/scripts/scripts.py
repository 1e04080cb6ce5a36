"""Makes the `ray` command run `ftray`, when an aliased program starts it."""

from __future__ import annotations

from typing import Any

from ftray.cli.ray_command import command_group

__all__ = ["main", "memory_summary"]


def main() -> None:
    command_group()(prog_name="ftray")


def memory_summary(*args: Any, **kwargs: Any) -> str:
    """Calls the function of `ray._private.internal_api`, whose imports would slow the start of each command."""
    from ftray.compat.ray_only._private import internal_api

    return internal_api.memory_summary(*args, **kwargs)
