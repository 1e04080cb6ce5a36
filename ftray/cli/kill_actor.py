"""`ftray kill-actor`: kills an actor, whichever program owns it."""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.confirmation import yes_option
from ftray.cli.options import Connect, on_cluster


def _show(answer: dict[str, Any]) -> None:
    outcome = "is dead" if answer["state"] == "DEAD" else "was killed, and restarts"
    name = visible(answer["class_name"])
    click.echo(f"actor {answer['actor_id']} ({name}) {outcome if answer['killed'] else 'was already dead'}")


@click.command("kill-actor")
@click.argument("actor")
@click.option("--restart", is_flag=True, help="Let it restart, if it has restarts left (max_restarts).")
@yes_option
@on_cluster(_show)
def command(connect: Connect, actor: str, restart: bool) -> dict[str, Any]:
    """Kill ACTOR: its name, its id, or a unique prefix of its id.

    \b
    Examples:
      ftray kill-actor cache
      ftray kill-actor 3fa85f..01000000 --restart

    \b
    Exit codes:
      0  killed, or it was already dead
      1  no such actor, or the cluster does not answer
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.actions import kill_actor

    with connect(f"Kill {'and restart ' if restart else ''}the actor {actor!r}") as connection:
        return kill_actor(connection, actor, restart)
