"""Makes the `ray` command run `ftray`, when an aliased program starts it."""

from __future__ import annotations

from ftray.cli.ray_command import command_group

__all__ = ["main"]


def main() -> None:
    command_group()(prog_name="ftray")
