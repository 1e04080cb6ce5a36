"""`ftray usage`: shows which processes and functions use the CPU and the memory.

Role: shell around `admin/usage.py`.
"""

from __future__ import annotations

from typing import Any

import click

from ftray.base.wire.filters import LIMIT_MAX
from ftray.base.wire.text import visible
from ftray.cli.options import Connect, on_cluster
from ftray.cli.output import Failure
from ftray.cli.tables import Rows, console, show_caveats, size

FUNCTION_COLUMNS = ("wall time", "CPU time", "peak memory growth")
NAME_CHARS_MAX = 40


def function_cells(used: dict[str, Any]) -> tuple[str, str, str]:
    """The table cells for a function's usage. A figure that was never measured is empty."""
    wall = "" if used.get("wall_time_s") is None else f"{used['wall_time_s']:,.2f} s"
    if used["cpu_time_s"] is None:
        return wall, "", ""
    return wall, f"{used['cpu_time_s']:,.2f} s", size(used["peak_memory_growth_bytes"])


def _show(answer: dict[str, Any]) -> None:
    from ftray.base.ids import short_object

    out = console()
    processes = Rows("process", "node", "runs", "actor or task", "CPU", "CPU time", "private memory")
    for row in answer["processes"]:
        work_id = row["actor_id"] or row["task_id"]
        percent = row["cpu_percent"]
        processes.add(
            f"{row['kind']} {row['pid']}" + (f" +{row['subprocesses']}" if row["subprocesses"] else ""),
            row["node_id"][:12],
            visible(row["name"], NAME_CHARS_MAX),
            work_id and short_object(work_id),
            "" if percent is None else f"{percent:.0f} %",
            f"{row['cpu_time_s']:,.2f} s",
            size(row["private_memory_bytes"]),
        )
    functions = Rows("function", *FUNCTION_COLUMNS)
    for row in answer["functions"]:
        functions.add(row["name"], *function_cells(row))
    for name, table in (("processes", processes), ("functions", functions)):
        out.print(table if answer[name] else f"no {name}")
        if (more := answer[f"{name}_total"] - len(answer[name])) > 0:
            out.print(f"and {more:,} more (-n shows them)")
        if name == "processes":
            out.print()
    show_caveats(answer)


@click.command("usage")
@click.option(
    "--sort",
    type=click.Choice(("memory", "cpu", "wall")),
    default="memory",
    show_default=True,
    help="What comes first. `wall` ranks functions by wall time, and processes by CPU.",
)
@click.option("--job", metavar="JOB", help="Only this job: its id or submission id.")
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, LIMIT_MAX),
    default=20,
    show_default=True,
    help="Maximum rows of each table.",
)
@on_cluster(_show)
def command(connect: Connect, sort: str, job: str | None, limit: int) -> dict[str, Any]:
    """Show the CPU and memory of drivers, workers and actors, and the totals of each function.

    A process's figures include its subprocesses (+N), and 100 % is one core. Private memory leaves out the object
    store, which `ftray memory` shows. A function's peak is the most that one of its tasks added to its worker.

    \b
    Examples:
      ftray usage
      ftray usage --sort cpu --job train-model

    \b
    Exit codes:
      0  shown
      1  the cluster does not answer, or has no such job
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.actions import find
    from ftray.operations.admin.usage import ClusterUsage

    with connect() as connection:
        job_ids: list[str] = []
        if job is not None:
            row = find(connection, "jobs", job)["row"]
            if not row["job_id"]:
                raise Failure("the job has not called ftray.init(), so it has no workers", "`ftray stack` shows it")
            job_ids = row.get("job_ids") or [row["job_id"]]
        return ClusterUsage(connection).top(limit, sort, job_ids)
