"""`ftray list`: one line per item of a kind.

Role: shell around `admin/state.py`. With `--json` a row has the keys and states that this command has always had, and
beside them those of `ftray.util.state`.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from ftray.base.wire.filters import LIMIT_MAX
from ftray.base.wire.node_queries import GetNode
from ftray.base.wire.text import one_line, visible
from ftray.cli.options import Connect, on_cluster
from ftray.cli.output import warn
from ftray.cli.tables import Rows, amount, console, date_time, show_caveats, size

if TYPE_CHECKING:
    from ftray.operations.admin.connection import ClusterConnection

KINDS = (
    "pending", "tasks", "actors", "jobs", "workers", "nodes", "placement-groups", "drivers", "leases", "objects",
    "references", "runtime-envs", "cluster-events",
)  # fmt: skip
SOURCES = {"objects": "stored_objects", "references": "objects"}
"""The kinds that `ClusterState` names differently."""
_LIVE = {"actors": ("state", "!=", "DEAD"), "workers": ("is_alive", "=", True)}
_FILTER = re.compile(r"\s*(\w+)\s*(!=|==?)(.*)", re.DOTALL)


def _parse_filters(ctx: click.Context, param: click.Parameter, texts: tuple[str, ...]) -> list[tuple[str, str, Any]]:
    filters: list[tuple[str, str, Any]] = []
    for text in texts:
        if (match := _FILTER.fullmatch(text)) is None:
            raise click.BadParameter(f"{text!r:.100} must be KEY=VALUE or KEY!=VALUE")
        filters.append((match[1], match[2].replace("==", "="), match[3].strip()))
    return filters


def _show(answer: dict[str, Any]) -> None:
    kind = click.get_current_context().params["kind"]
    if kind == "pending":
        return _show_pending(answer)
    show_rows(kind, answer)


def show_rows(kind: str, answer: dict[str, Any]) -> None:
    """Prints an answer of `ClusterState.list` as a table."""
    out = console()
    if answer.get("note"):
        out.print(f"{kind} {answer['note']}", style="yellow")
    if not answer["rows"]:
        out.print(f"no {kind}" + (" on the nodes that answered" if answer["unanswered"] else ""))
        show_caveats(answer)
        return
    columns = _COLUMNS[kind]
    rows = Rows(*[_HEADINGS.get(column, column) for column in columns])
    for row in map(_SHOWN.get(kind, dict), answer["rows"]):
        rows.add(*[_cell(column, row.get(column, "")) for column in columns])
    out.print(rows)
    if answer["total"] > len(answer["rows"]):
        out.print(f"and {answer['total'] - len(answer['rows'])} more (-n shows them)")
    show_caveats(answer)


@click.command("list")
@click.argument("kind", type=click.Choice(KINDS))
@click.option(
    "-f",
    "--filter",
    "filters",
    multiple=True,
    metavar="KEY=VALUE",
    callback=_parse_filters,
    help="Only rows with this value, or with KEY!=VALUE without it. May be repeated.",
)
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(min=1),
    default=100,
    show_default=True,
    help=f"Maximum rows; at most {LIMIT_MAX:,} are shown.",
)
@click.option("--all", "ended", is_flag=True, help="Include dead actors and workers.")
@on_cluster(_show)
def command(
    connect: Connect, kind: str, filters: list[tuple[str, str, Any]], limit: int, ended: bool
) -> dict[str, Any]:
    """List the cluster's items of one KIND.

    \b
    pending     unfinished tasks and actor calls, and blocked calls of get
                and wait, with the reason each is waiting
    tasks       unfinished and recently ended tasks, and their outcomes
    actors      actors, and why any are pending, parked or dead
    jobs        the programs that the cluster has run
    workers     worker processes, and their tasks
    nodes       nodes
    placement-groups
                placement groups, and why any are pending
    drivers     connected programs
    leases      leased workers and their lease owners
    objects     the objects in the stores (`ftray memory` shows holders)
    references  each process's references to objects
    runtime-envs
                the runtime environments on each node
    cluster-events
                jobs, failures and recoveries, newest first

    \b
    Examples:
      ftray list pending
      ftray list tasks --filter state=FAILED --filter name=train
      ftray list workers --json | jq '.rows[].pid'

    \b
    Exit codes:
      0  shown
      1  the cluster does not answer
      2  usage error
      3  no cluster was found
    """
    from ftray.operations.admin.kinds import impossible_value
    from ftray.operations.admin.state import ClusterState

    if kind == "pending" and filters:
        raise click.UsageError("pending takes no filters: use `ftray list tasks --filter state=PENDING --filter ...`")
    source = SOURCES.get(kind, kind).replace("-", "_")
    warn(*filter(None, (visible(impossible_value(source, key, value)) for key, _, value in filters)))
    keys = {key.lower() for key, _, _ in filters}
    if kind in _LIVE and not ended and not keys & {"state", "is_alive", "exit_type"}:
        filters.append(_LIVE[kind])
    if kind == "workers" and "worker_type" not in keys:
        filters.append(("worker_type", "=", "WORKER"))
    if kind == "tasks" and not keys:  # `list actors` shows what became of constructors
        filters.append(("type", "!=", "ACTOR_CREATION_TASK"))

    with connect() as connection:
        if kind == "pending":
            return ClusterState(connection).pending(min(limit, LIMIT_MAX))
        answer = ClusterState(connection).list(source, filters, min(limit, LIMIT_MAX))
        if kind == "actors":
            _add_stages(connection, answer["rows"])
    for row in answer["rows"]:
        if kind == "tasks":
            row.update(_task_keys(row))
        elif "gcs_state" in row:
            row["state"] = row["gcs_state"]
    return answer


def _add_stages(connection: ClusterConnection, actors: list[dict[str, Any]]) -> None:
    """Adds what this machine's node knows about its own actors."""
    if (session := connection.address.session) is not None:
        (reply,) = connection.ask([(session["raylet_endpoint"], GetNode())], connection.timeout_s)
        hosted = {} if reply.error else {row["actor_id"]: row for row in reply.answer()["actors"]}
        for row in actors:
            row.update(hosted.get(row["actor_id"], {}))


def _task_keys(row: dict[str, Any]) -> dict[str, Any]:
    state = row["state"].partition("_")[0]
    is_call = row["type"] == "ACTOR_TASK"
    keys = {"state": state, "attempt": row["attempt_number"], "kind": "actor call" if is_call else "task"}
    keys["owner"] = f"{row['owner_type'].lower()} {row['owner_pid']}" if row["owner_pid"] else ""
    keys["pid"] = row["worker_pid"]
    if row["end_time_ms"] is None:
        return keys | {
            "waits": row["reason"] or (f"running on worker pid {row['worker_pid']}" if state == "RUNNING" else "")
        }
    if is_call and row["name"] == row["func_or_class_name"]:  # `name` of an ended call has always lacked the class
        keys["name"] = row["name"].rpartition(".")[2]
    keys["duration_us"] = row["duration_us"] or 0
    keys["start_us"] = (row["start_time_ms"] or row["end_time_ms"]) * 1000
    return keys


def _show_pending(answer: dict[str, Any]) -> None:
    from ftray.base.ids import short_object

    out = console()
    for row in answer["blocked"]:
        out.print(f"{row['process']} waits in {row['call']} for {row['objects']} objects:", style="bold")
        for line in row["waits"]:
            out.print(f"  {visible(line)}")
        if row["objects"] > len(row["waits"]):
            out.print(f"  and {row['objects'] - len(row['waits'])} more")
    if answer["rows"]:
        rows = Rows("task", "owner", "name", "attempt", "waits")
        for row in answer["rows"]:
            rows.add(short_object(row["task_id"]), row["owner"], row["name"], str(row["attempt"] + 1), row["waits"])
        out.print(rows)
    else:
        out.print(
            "nothing is pending"
            + (" in the processes that answered" if answer["silent"] or answer["unanswered"] else "")
        )
    if answer["total"] > len(answer["rows"]):
        out.print(f"and {answer['total'] - len(answer['rows'])} more (-n shows them)")
    show_caveats(answer)


_COLUMNS: dict[str, tuple[str, ...]] = {
    "tasks": ("task_id", "name", "state", "attempt", "node_id", "pid", "start_time_ms", "duration_us", "detail"),
    "actors": (
        "actor_id", "class_name", "name", "namespace", "state", "pid", "restarts", "job_id", "node_id", "reason",
    ),
    "jobs": (
        "job_id", "submission_id", "status", "by", "start_time", "took", "pid", "namespace", "entrypoint", "reason",
    ),
    "workers": ("worker_id", "node_id", "pid", "state", "job_id", "blocked", "running"),
    "placement-groups": ("group_id", "name", "state", "strategy", "bundles", "nodes", "job_id", "reason"),
    "nodes": ("node_id", "state", "hostname", "pid", "endpoint", "resources", "reason"),
    "drivers": ("worker_id", "node_id", "pid", "job_id", "namespace", "entrypoint"),
    "leases": ("lease_id", "node_id", "name", "owner", "worker_id", "resources", "blocked"),
    "objects": ("object_id", "size", "state", "node_id", "owner", "primary"),
    "references": ("object_id", "object_size", "reference_type", "type", "node_id", "pid", "call_site"),
    "runtime-envs": ("node_id", "state", "ref_cnt", "runtime_env", "error"),
    "cluster-events": ("time", "severity", "message"),
}  # fmt: skip
DETAIL_CHARS_MAX = 200
ENTRYPOINT_CHARS_MAX = 80
_DRAWN = re.compile("[0-9a-f]{32}")
_HEADINGS = {"duration_us": "took", "start_time_ms": "started", "start_time": "started", "time": "time (UTC)"}


def _cell(column: str, value: Any) -> str:
    """Formats a value for a table. Ids are shortened; `--json` has them in full."""
    from ftray.base.ids import short_object

    if value is None:
        return ""
    if column == "start_time":
        return date_time(value / 1000)
    if column == "start_time_ms":
        return time.strftime("%H:%M:%S", time.localtime(value / 1000))
    if column == "attempt":
        return str(value + 1)  # as in the dashboard and in errors; `--json` counts from 0
    if column == "runtime_env":
        return json.dumps(value)
    if isinstance(value, bool):
        return "yes" if value else ""
    if column in ("object_id", "actor_id", "task_id"):
        return short_object(value)
    if column == "bundles":
        return str(len(value)) if value else ""  # a removed group may not have them any more
    if column in ("worker_id", "node_id", "owner", "group_id"):
        return str(value)[:12]
    if column in ("size", "object_size"):
        return size(value)
    if column == "duration_us":
        return f"{value / 1000:,.1f} ms" if value != "" else ""
    if column == "namespace" and _DRAWN.fullmatch(value):
        return ""  # an anonymous namespace
    if column in ("state", "status"):
        return str(value).lower()
    if isinstance(value, dict):
        return ", ".join(f"{amount(name, each)} {name}" for name, each in sorted(value.items()))
    return str(value)


def _shown_task(row: dict[str, Any]) -> dict[str, Any]:
    """An exception is the last line of its traceback; the runtime's own errors start with the cause."""
    lines = (row["error_message"] or "").strip().split("\n")
    error = lines[-1] if lines[0].startswith("Traceback") else lines[0]
    shown = row | {"detail": visible(row["reason"] or error, DETAIL_CHARS_MAX)}
    if row["func_or_class_name"].endswith(f".{row['name']}"):
        shown["name"] = row["func_or_class_name"]
    return shown if row["start_time_ms"] else shown | {"duration_us": None}


def submitter_of(job: dict[str, Any]) -> str:
    """`user@host`, or as much of it as the job's client has stated."""
    return visible("@".join(filter(None, (job["submitter_user"], job["submitter_host"]))))


def _shown_job(row: dict[str, Any]) -> dict[str, Any]:
    start_ms = row["start_time"]
    end_ms = row["end_time"]
    return row | {
        "by": submitter_of(row),
        "took": f"{(end_ms - start_ms) / 1000:,.1f} s" if start_ms and end_ms else "",
        "pid": row["pid"] or None,
        "entrypoint": visible(row["entrypoint"], ENTRYPOINT_CHARS_MAX),
        "reason": visible(one_line(row["reason"].partition(" Its last output:")[0]), DETAIL_CHARS_MAX),
    }


def _shown_actor(row: dict[str, Any]) -> dict[str, Any]:
    return row | {"pid": row["pid"] or None}


def _shown_lease(row: dict[str, Any]) -> dict[str, Any]:
    return row | {"name": f"actor {_cell('actor_id', row['actor'])}"} if row["actor"] else row


def _shown_node(row: dict[str, Any]) -> dict[str, Any]:
    return row | {"state": "DRAINED"} if row.get("drained") else row


def _shown_worker(row: dict[str, Any]) -> dict[str, Any]:
    return row | {"state": "IDLE"} if row.get("idle") else row


_SHOWN: dict[str, Callable[[dict[str, Any]], dict[str, Any]]] = {
    "tasks": _shown_task, "jobs": _shown_job, "nodes": _shown_node, "workers": _shown_worker, "actors": _shown_actor,
    "leases": _shown_lease,
}  # fmt: skip
