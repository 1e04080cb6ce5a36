"""`ftray.timeline()`: task timings in the trace event format of Chrome and Perfetto.

Role: shell around queries of all nodes; `trace_of` is pure.
"""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

from ftray.api.entry import running_core
from ftray.base.private_files import private_opener

log = logging.getLogger("ftray")


def timeline(filename: str | Path | None = None) -> list[dict[str, Any]] | None:
    """Returns the cluster's trace as a list of events. With `filename`, writes it there as JSON and returns None.

    Logs a warning for each node that does not respond. Raises NotInitializedError, FtrayError if none does, and OSError
    if the file cannot be written.
    """
    from ftray.api.cluster.admin_access import session_connection
    from ftray.operations.admin.nodes import describe_unanswered
    from ftray.operations.admin.state import ClusterState

    with session_connection(running_core()) as connection:
        answer = ClusterState(connection).timeline()
    for row in answer["unanswered"]:
        log.warning("the timeline is incomplete: %s", describe_unanswered(row))
    events = trace_of(*answer["nodes"])
    if filename is None:
        return events
    with open(filename, "w", opener=private_opener) as file:
        file.write(json.dumps(events))
    return None


def trace_of(*answers: dict[str, Any]) -> list[dict[str, Any]]:
    """Converts the raylets' replies to trace events. Each node becomes a process, and each worker a thread."""
    events: list[dict[str, Any]] = []
    used: set[int] = set()
    for answer in answers:
        node_pid = answer["node_pid"]
        while node_pid in used:  # nodes on different machines may have the same pid
            node_pid += 1
        used.add(node_pid)
        events += _node_trace(answer, node_pid)
    return events


def _node_trace(answer: dict[str, Any], node_pid: int) -> list[dict[str, Any]]:
    node = f"node {answer['node_id'][:12]}"
    found: list[dict[str, Any]] = [
        {"name": "process_name", "ph": "M", "pid": node_pid, "tid": 0, "args": {"name": node}}
    ]
    rows = list(answer["left"])
    names: dict[int, str] = {row["pid"]: f"worker {row['pid']} (ended)" for row in rows}
    for process in answer["processes"]:
        runs = f" {process['running']}" if process["kind"] == "actor" else ""
        names[process["pid"]] = f"{process['kind']} {process['pid']}{runs}"
        rows += [{**row, "pid": process["pid"]} for row in (process["answer"] or {}).get("events", ())]
    for pid, name in names.items():
        found.append({"name": "thread_name", "ph": "M", "pid": node_pid, "tid": pid, "args": {"name": name}})
    for row in sorted(rows, key=lambda row: row["start_us"]):
        found.append(
            {
                "name": row["name"],
                "cat": row["kind"] + (",failed" if row["failed"] else ""),
                "ph": "X",
                "ts": row["start_us"],
                "dur": max(1, row["duration_us"]),
                "pid": node_pid,
                "tid": row["pid"],
                "args": {"task_id": row["task_id"], "attempt": row["attempt"], "failed": row["failed"]},
            }
        )
    for ended in answer["ended"]:
        found.append(
            {
                "name": f"process {ended['pid']} ended" + (f" ({ended['what']})" if ended["what"] else ""),
                "cat": "fault",
                "ph": "i",
                "s": "p",
                "ts": ended["time_us"],
                "pid": node_pid,
                "tid": ended["pid"],
            }
        )
    return found
