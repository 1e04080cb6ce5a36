"""`ftray export-actor`: writes the state of a durable actor to a file."""

from __future__ import annotations

import time
from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.options import Connect, on_cluster
from ftray.cli.output import Failure


def _show(answer: dict[str, Any]) -> None:
    what = f"actor {answer['actor_id']} ({answer['class_name']})"
    click.echo(visible(f"wrote the state of {what} to {answer['file']} ({answer['size_bytes']:,} bytes)"))
    click.echo(visible(f"  in Python: pickle.load(open({answer['file']!r}, 'rb')).state"))


@click.command("export-actor")
@click.argument("actor")
@click.argument("file")
@on_cluster(_show)
def command(connect: Connect, actor: str, file: str) -> dict[str, Any]:
    """Write the saved state of the durable ACTOR, alive or parked, to a new FILE.

    ACTOR is its name, its id, or a unique prefix of its id. It is not disturbed. Python reads the file without the
    actor's class: `pickle.load(open(FILE, "rb")).state`.

    \b
    Examples:
      ftray export-actor ledger ledger.pickle
      ftray export-actor 3fa85f..01000000 ledger.pickle --json

    \b
    Exit codes:
      0  written
      1  no such durable actor, its state cannot be read, or FILE exists
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.actor_states import find_durable, read_actor_state
    from ftray.util.actor_export import ActorExport

    with connect() as connection:
        record = find_durable(connection, actor)
        entries = read_actor_state(connection, record.actor_id)
    actor_id = record.actor_id.hex()
    if not entries:
        raise Failure(f"actor {actor_id} has no saved state yet", "it has one when its constructor has returned")
    export = ActorExport(actor_id, record.name, record.namespace, record.class_name, time.time(), entries)
    return {"actor_id": actor_id, "class_name": record.class_name, "file": file, "size_bytes": export.write(file)}
