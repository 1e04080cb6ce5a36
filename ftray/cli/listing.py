"""`ftray list`: one line per item of a kind.

Role: shell. Queries the node, or its processes for pending work, and shows a table.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import click

from ftray.cli.options import address_option, json_option, session_root_option
from ftray.cli.output import finish
from ftray.cli.tables import Rows, amount, console, size
from ftray.wire.text import visible

KINDS = (
    "pending", "tasks", "actors", "jobs", "workers", "nodes", "placement-groups", "drivers", "leases", "objects",
)  # fmt: skip
_OF_CLUSTER = {"nodes": "nodes", "placement-groups": "placement_groups"}
"""Kinds that come from the GCS, and their keys in the `status` answer."""
_ENDED_TASKS_MAX = 10_000


@click.command("list")
@click.argument("kind", type=click.Choice(KINDS))
@click.option("-n", "--limit", type=click.IntRange(min=1), default=100, show_default=True, help="Maximum rows.")
@click.option("--all", "ended", is_flag=True, help="Include dead actors.")
@address_option
@session_root_option
@json_option
def command(kind: str, limit: int, ended: bool, address: str | None, session_root: str | None, as_json: bool) -> None:
    """List the items of one KIND.

    \b
    pending   unfinished tasks and actor calls, and blocked calls of get
              and wait, with the reason each is waiting
    tasks     the same, plus recently ended tasks and their outcomes
    actors    the actors of the cluster
    jobs      the programs that the cluster has run
    workers   the worker processes of this node, and their tasks
    nodes     the nodes of the cluster
    placement-groups
              the placement groups of the cluster, and why any are pending
    drivers   the programs connected to this node
    leases    leased workers and their lease holders
    objects   the objects in this node's store (`ftray memory` shows holders)

    \b
    Examples:
      ftray list pending
      ftray list workers --json | jq '.rows[].pid'

    \b
    Exit codes:
      0  shown
      1  the node does not answer
      2  usage error
      3  no cluster was found on this machine
    """

    def body() -> dict[str, Any]:
        from ftray.cli.find import ask, local_session

        session = local_session(session_root, address)
        note: dict[str, str] = {}
        if kind == "pending":
            return _pending(ask(session, "pending", limit=limit))
        if kind == "tasks":
            tasks = task_rows(ask(session, "pending", limit=limit), ask(session, "timeline", limit=_ENDED_TASKS_MAX))
            return {**tasks, "rows": tasks["rows"][:limit]}
        if kind == "objects":
            rows = object_rows(ask(session, "memory", limit=max(limit, 1_000)))
        elif kind in ("actors", "jobs"):
            answer = ask(session, "list", kind=kind, ended=ended)
            rows = answer["rows"]
            note = {"note": answer["note"]} if answer.get("note") else {}
        else:
            status = ask(session, "status")
            gcs = status["gcs"] or {}
            rows = gcs.get(_OF_CLUSTER[kind], []) if kind in _OF_CLUSTER else status[kind]
            if kind in _OF_CLUSTER and gcs.get("note"):
                note["note"] = gcs["note"]
        return {"rows": rows[:limit], "total": len(rows), **note}

    finish(as_json, body, _show_pending if kind == "pending" else _table_of(kind))


def task_rows(pending: dict[str, Any], timeline: dict[str, Any]) -> dict[str, Any]:
    """Unfinished tasks and actor calls, then the ended ones that workers remember, newest first."""
    ended = [{**row, "pid": process["pid"]} for process in timeline["processes"] for row in _events(process)]
    ended += timeline["left"]
    ended.sort(key=lambda row: -(row["start_us"] + row["duration_us"]))
    left = _pending(pending)
    rows = [
        {
            "task_id": row["task_id"], "name": row["name"], "attempt": row["attempt"], "pid": row["pid"],
            "state": "FAILED" if row["failed"] else "FINISHED", "start_us": row["start_us"],
            "duration_us": row["duration_us"],
        }
        for row in ended
        if row["kind"] == "task"
    ]  # fmt: skip
    return {"rows": left["rows"] + rows, "total": left["total"] + len(rows)}


def _events(process: dict[str, Any]) -> list[dict[str, Any]]:
    events: list[dict[str, Any]] = (process["answer"] or {}).get("events", [])
    return events


def object_rows(memory: dict[str, Any]) -> list[dict[str, Any]]:
    """The store's objects, with their holders."""
    from ftray.cli.memory_report import build

    holders = {each["object_id"]: each["holders"] for each in build(memory)["objects"]}
    return [{**row, "holders": holders.get(row["object_id"], [])} for row in memory["objects"]]


def _pending(answer: dict[str, Any]) -> dict[str, Any]:
    rows: list[dict[str, Any]] = []
    blocked: list[dict[str, Any]] = []
    silent: list[str] = []
    total = 0
    for process in answer["processes"]:
        name = f"{process['kind']} {process['pid']}"
        reply = process["answer"]
        if reply is None:
            silent.append(f"{name}: {process['error']}")
            continue
        total += reply["total"]
        rows += [{"owner": name, **row} for row in reply["rows"]]
        blocked += [{"process": name, **row} for row in reply["blocked"]]
    return {"rows": rows, "total": total, "blocked": blocked, "silent": silent}


def _show_pending(answer: dict[str, Any]) -> None:
    from ftray.ids import short_object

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
            rows.add(short_object(row["task_id"]), row["owner"], row["name"], str(row["attempt"]), row["waits"])
        out.print(rows)
    else:
        out.print("nothing is pending" + (" in the processes that answered" if answer["silent"] else ""))
    if answer["total"] > len(answer["rows"]):
        out.print(f"and {answer['total'] - len(answer['rows'])} more (-n shows them)")
    for line in answer["silent"]:
        out.print(line, style="yellow")


_COLUMNS: dict[str, tuple[str, ...]] = {
    "tasks": ("task_id", "name", "state", "attempt", "pid", "duration_us", "waits"),
    "actors": (
        "actor_id", "class_name", "name", "namespace", "state", "pid", "restarts", "job_id", "node_id", "reason",
    ),
    "jobs": ("job_id", "state", "pid", "namespace", "entrypoint", "reason"),
    "workers": ("worker_id", "pid", "state", "job_id", "blocked", "running"),
    "placement-groups": ("group_id", "name", "state", "strategy", "bundles", "nodes", "job_id", "reason"),
    "nodes": ("node_id", "state", "hostname", "pid", "endpoint", "resources", "reason"),
    "drivers": ("worker_id", "pid", "job_id", "namespace", "entrypoint"),
    "leases": ("lease_id", "name", "owner", "worker_id", "resources", "blocked"),
    "objects": ("object_id", "size", "state", "owner", "primary"),
}  # fmt: skip
_DRAWN = re.compile("[0-9a-f]{32}")
_HEADINGS = {"duration_us": "took"}


def _cell(column: str, value: Any) -> str:
    """Formats a value for a table. Ids are shortened; `--json` has them in full."""
    from ftray.ids import short_object

    if isinstance(value, bool):
        return "yes" if value else ""
    if column in ("object_id", "actor_id", "task_id"):
        return short_object(value)
    if column == "bundles":
        return str(len(value)) if value else ""  # a removed group may not have them any more
    if column in ("worker_id", "node_id", "owner", "group_id"):
        return str(value)[:12]
    if column == "size":
        return size(value)
    if column == "duration_us":
        return f"{value / 1000:,.1f} ms" if value != "" else ""
    if column == "namespace" and _DRAWN.fullmatch(value):
        return ""  # an anonymous namespace
    if column in ("state", "stage"):
        return str(value).lower()
    if isinstance(value, dict):
        return ", ".join(f"{amount(name, each)} {name}" for name, each in sorted(value.items()))
    return str(value)


def _table_of(kind: str) -> Callable[[dict[str, Any]], None]:
    def show(answer: dict[str, Any]) -> None:
        out = console()
        if answer.get("note"):
            out.print(f"{kind} {answer['note']}", style="yellow")
        if not answer["rows"]:
            out.print(f"no {kind}")
            return
        columns = _COLUMNS.get(kind, ())
        rows = Rows(*[_HEADINGS.get(column, column) for column in columns])
        for row in answer["rows"]:
            rows.add(*[_cell(column, row.get(column, "")) for column in columns])
        out.print(rows)
        if answer["total"] > len(answer["rows"]):
            out.print(f"and {answer['total'] - len(answer['rows'])} more (-n shows them)")

    return show
