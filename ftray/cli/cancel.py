"""`ftray cancel`: cancels a task, whichever program owns it."""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.cli.confirmation import yes_option
from ftray.cli.options import Connect, on_cluster


def _show(answer: dict[str, Any]) -> None:
    outcome = "is cancelled" if answer["cancelled"] else "had already ended"
    click.echo(f"task {answer['task_id']} ({visible(answer['name'])}) {outcome}")


@click.command("cancel")
@click.argument("task_id")
@click.option("--force", is_flag=True, help="Kill its worker instead of interrupting it. Not for actor calls.")
@yes_option
@on_cluster(_show)
def command(connect: Connect, task_id: str, force: bool) -> dict[str, Any]:
    """Cancel a task or actor call, and the tasks that it has submitted.

    TASK_ID is an id from `ftray list tasks`, or a unique prefix. The task is not retried, and its caller gets
    TaskCancelledError.

    \b
    Examples:
      ftray cancel 3fa85f..02000000
      ftray cancel 3fa85f..02000000 --force

    \b
    Exit codes:
      0  cancelled, or it had already ended
      1  no such task, or its owner does not answer
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.actions import cancel_task

    with connect(f"Cancel the task {task_id!r}") as connection:
        return cancel_task(connection, task_id, force)
