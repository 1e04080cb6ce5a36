"""`ftray get`: shows every field of one item."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.options import Connect, on_cluster
from ftray.cli.tables import show_caveats

KINDS = ("task", "actor", "job", "node", "worker", "placement-group", "object")


def _show(answer: dict[str, Any]) -> None:
    for index, row in enumerate(answer["rows"]):
        if index:
            click.echo()
        width = max(map(len, row))
        for key, value in row.items():
            if value not in (None, "", {}, []):
                lines = _text(key, value).rstrip().split("\n")
                click.echo(f"{key:{width}}  " + ("\n" + " " * (width + 2)).join(map(visible, lines)))
    show_caveats(answer)


@click.command("get")
@click.argument("kind", metavar="KIND", type=click.Choice([*KINDS, *(kind + "s" for kind in KINDS)]))
@click.argument("identifier", metavar="ID")
@on_cluster(_show)
def command(connect: Connect, kind: str, identifier: str) -> dict[str, Any]:
    """Show one task, actor, job, node, worker, placement-group or object, with the fields of ftray.util.state.

    ID is an id or a unique prefix, the name of an actor or placement group, or a submission id.

    \b
    Examples:
      ftray get task 3fa85f..02000000
      ftray get actor cache --json | jq .row.pid

    \b
    Exit codes:
      0  shown
      1  no such item, or the cluster does not answer
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.actions import find
    from ftray.operations.admin.usage import ClusterUsage

    with connect() as connection:
        kind = kind.removesuffix("s") + "s"
        return ClusterUsage(connection).add_to_rows(kind, find(connection, kind, identifier))


def _text(key: str, value: Any) -> str:
    if key.endswith(("_time", "_time_ms")) and isinstance(value, int):
        return datetime.fromtimestamp(value / 1000).isoformat(" ", "milliseconds")
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
