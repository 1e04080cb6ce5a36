"""`ftray kill-node`: declares a node dead."""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.confirmation import yes_option
from ftray.cli.options import Connect, on_cluster


def _show(answer: dict[str, Any]) -> None:
    outcome = "is declared dead" if answer["killed"] else "was already dead"
    click.echo(f"node {answer['node_id'][:12]} on {visible(answer['hostname'])} {outcome}")


@click.command("kill-node")
@click.argument("node")
@yes_option
@on_cluster(_show)
def command(connect: Connect, node: str) -> dict[str, Any]:
    """Declare NODE dead: its id or a unique prefix, its host name, or its address.

    Its tasks are retried and its actors restarted elsewhere at once. If the node still runs, it stops. Use this for a
    machine that is known to be gone; `ftray drain` retires a healthy node without losing work. A head that the cluster
    needs is refused.

    \b
    Examples:
      ftray kill-node 9c1f04d2a7be

    \b
    Exit codes:
      0  declared dead, or it was already dead
      1  no such node, refused, or the cluster does not answer
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.actions import kill_node

    with connect(f"Declare the node {node!r} dead") as connection:
        return kill_node(connection, node)
