"""The autoscaler's part of `ftray status`.

Role: shell. Renders `autoscaler.status.Status`, as plain data.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from ftray.base.wire.text import visible
from ftray.cli.tables import Rows, amount

if TYPE_CHECKING:
    from rich.console import RenderableType

ROWS_SHOWN = 10
DECISIONS_SHOWN = 5


def parts(status: dict[str, Any]) -> Iterator[RenderableType]:
    from rich.text import Text

    limit = "" if status["max_nodes"] is None else f" of at most {status['max_nodes']}"
    state = status["state"] + ("" if status["state"] == "unknown" else f", machines: {status['machines']}{limit}")
    yield Text.assemble(("autoscaler", "bold"), visible(f" of {status['name']} ({status['provider']}): {state}"))
    if status["error"]:
        yield Text(visible(status["error"]) + _retry(status["backoff_s"]), "red")
    if status["node_types"]:
        yield _types(status["node_types"])
    for each in status["node_types"]:
        if each["backoff_s"]:
            yield Text(visible(f"{each['name']}: {each['backoff_reason']}") + _retry(each["backoff_s"]), "yellow")
    if changing := [each for each in status["launches"] if each["state"] != "running"]:
        yield _launches(changing)
    for key, label, style in (("waiting", "waits for a node:", "yellow"), ("infeasible", "fits no node type:", "red")):
        for row in status[key][:ROWS_SHOWN]:
            what = f"{row['count']} {row['kind']}{'s' if row['count'] != 1 else ''} of {row['shape']}"
            yield Text.assemble((label, style), visible(f" {what} ({row['reason']})"))
        if len(status[key]) > ROWS_SHOWN:
            yield f"and {len(status[key]) - ROWS_SHOWN} more (ftray status --json)"
    for row in status["decisions"][-DECISIONS_SHOWN:]:
        yield Text.assemble((time.strftime("%H:%M:%S ", time.localtime(row["time_s"])), "dim"), visible(row["text"]))


def _retry(backoff_s: float) -> str:
    return f" (next attempt in {backoff_s:.0f} s)" if backoff_s else ""


def _types(types: list[dict[str, Any]]) -> Rows:
    counts = ("launching", "running", "idle", "removing")
    rows = Rows("node type", "resources", "min", "max", *counts)
    for each in types:
        offers = ", ".join(f"{amount(name, value)} {name}" for name, value in sorted(each["resources"].items()))
        rows.add(each["name"], offers, *(str(each[key]) for key in ("min_nodes", "max_nodes", *counts)))
    return rows


def _launches(launches: list[dict[str, Any]]) -> Rows:
    rows = Rows("machine", "node type", "state", "age", "reason")
    for each in launches[:ROWS_SHOWN]:
        name = each["machine"] or each["launch_id"]
        rows.add(name, each["node_type"], each["state"], f"{each['age_s']:.0f} s", each["reason"])
    if len(launches) > ROWS_SHOWN:
        rows.add(f"and {len(launches) - ROWS_SHOWN} more")
    return rows
