"""`ftray summary`: counts tasks, actors or objects."""

from __future__ import annotations

from typing import Any

import click

from ftray.cli.options import Connect, on_cluster
from ftray.cli.tables import Rows, console, show_caveats, size
from ftray.cli.usage import FUNCTION_COLUMNS, function_cells


def _show(answer: dict[str, Any]) -> None:
    summary = answer["summary"]
    if answer["summary_by"] == "callsite":
        rows = Rows("call site", "references", "size", "processes", "nodes")
        for site, each in summary.items():
            counts = (str(each[key]) for key in ("total_num_workers", "total_num_nodes"))
            rows.add(site, f"{each['total_objects']:,}", size(int(each["total_size_mb"] * 2**20)), *counts)
    else:
        states = sorted({state for each in summary.values() for state in each["state_counts"]}, reverse=True)
        has_usage = "actor_usage" in answer
        rows = Rows("name", "total", *map(str.lower, states), *(FUNCTION_COLUMNS if has_usage else ()))
        for name, each in sorted(summary.items(), key=lambda item: -(item[1].get("wall_time_s") or 0)):
            by_state = each["state_counts"]
            numbers = (sum(by_state.values()), *(by_state.get(state, 0) for state in states))
            rows.add(name, *(f"{number:,}" for number in numbers), *(function_cells(each) if has_usage else ()))
        for name, used in answer.get("actor_usage", {}).items():
            rows.add(f"{name}.*", *[""] * (len(states) + 1), *function_cells(used))
    console().print(rows if summary else "nothing to count")
    show_caveats(answer)


@click.command("summary")
@click.argument("kind", type=click.Choice(("tasks", "actors", "objects")))
@click.option("--job", metavar="JOB_ID", help="Count only the items of this job.")
@on_cluster(_show)
def command(connect: Connect, kind: str, job: str | None) -> dict[str, Any]:
    """Count tasks by function and state, actors by class and state, or objects by call site.

    Task counts include the tasks that are too old for `ftray list tasks`. Each function also has its wall time, which
    includes waiting and ranks the rows, its CPU time, and the most memory that one of its tasks added to its worker.

    \b
    Examples:
      ftray summary tasks
      ftray summary actors --job 1a2b3c4d

    \b
    Exit codes:
      0  shown
      1  the cluster does not answer
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.state import ClusterState
    from ftray.operations.admin.usage import ClusterUsage

    with connect() as connection:
        answer = ClusterState(connection).summarize(kind, job)
        return ClusterUsage(connection).add_to_summary(answer, job) if kind == "tasks" else answer
