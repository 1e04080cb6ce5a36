"""Makes the `ray` command run `ftray`, when an aliased program starts it."""

from __future__ import annotations

from importlib import import_module

__all__ = ["main"]


def main() -> None:
    import_module("ftray.cli").main(prog_name="ftray")
