"""`ftray timeline`: writes a task timeline for chrome://tracing or https://ui.perfetto.dev.

Role: shell around `api/timeline.py`.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click

from ftray.base.private_files import private_opener
from ftray.cli.options import Connect, on_cluster
from ftray.cli.output import Failure
from ftray.cli.tables import show_caveats


def _show(answer: dict[str, Any]) -> None:
    click.echo(f"{answer['events']} events written to {answer['file']}")
    show_caveats(answer)


@click.command("timeline")
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    default=Path("ftray-timeline.json"),
    show_default=True,
    help="File to write.",
)
@on_cluster(_show)
def command(connect: Connect, output: Path) -> dict[str, Any]:
    """Write the recent activity of the cluster's workers as a trace.

    Open the file at https://ui.perfetto.dev or chrome://tracing: a row per worker, a bar per task, actor call, wait and
    slow fetch of arguments. Each worker keeps its last 10,000 events (FTRAY_TASK_EVENTS_MAX). A killed worker's events
    are lost.

    \b
    Examples:
      ftray timeline
      ftray timeline -o /tmp/trace.json

    \b
    Exit codes:
      0  written
      1  the cluster does not answer, or the file can't be written
      3  no cluster was found
    """
    from ftray.api.timeline import trace_of
    from ftray.operations.admin.state import ClusterState

    with connect() as connection:
        answer = ClusterState(connection).timeline()
    events = trace_of(*answer["nodes"])
    try:
        with open(output, "w", opener=private_opener) as file:
            file.write(json.dumps(events))
    except OSError as error:
        raise Failure(f"{output} can't be written: {error.strerror}") from None
    return {"file": str(output), "events": len(events), "unanswered": answer["unanswered"]}
