"""The CPU and memory of a cluster's processes, tasks and functions, as JSON-ready data.

Role: shell. Each node measures its own (`raylet/admin/usage_queries.py`), and sends only its top processes.
docs/reference/profiling.md says what each figure means.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from ftray.base.wire.filters import LIMIT_MAX, check_limit
from ftray.base.wire.node_queries import GetProcessUsage, UsageSort
from ftray.base.wire.task_reports import ACTOR_CREATION_TASK, FAILED, FINISHED, RUNNING
from ftray.operations.admin.connection import TIMEOUT_S, ClusterConnection
from ftray.operations.admin.nodes import Answers, process_rows, read_view
from ftray.operations.admin.rows import Row
from ftray.operations.admin.state import JOB_ID, ClusterState
from ftray.operations.admin.task_records import count_tasks
from ftray.operations.admin.task_rows import wall_times

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import ProcessUsage

SORTS: dict[str, UsageSort] = {"memory": "private_memory_bytes", "cpu": "cpu_percent", "wall": "cpu_percent"}
FUNCTION_SORTS = {"memory": "peak_memory_growth_bytes", "cpu": "cpu_time_s", "wall": "wall_time_s"}
KINDS = ("driver", "worker", "actor")
PROCESS_KEYS = ("cpu_percent", "cpu_time_s", "private_memory_bytes")
FUNCTION_KEYS = ("cpu_time_s", "peak_memory_growth_bytes")


class ClusterUsage:
    """Thread-safe. Methods raise ValueError for bad arguments, and FtrayError if no head answers."""

    def __init__(self, connection: ClusterConnection, timeout_s: float = TIMEOUT_S) -> None:
        self._view = partial(read_view, connection, timeout_s=timeout_s)
        self._state = ClusterState(connection, timeout_s)

    def top(
        self, limit: int, sort: str = "memory", job_ids: Sequence[str] = (), kind: str = "", functions: bool = True
    ) -> Row:
        """The first `limit` `processes` and `functions` by one of `SORTS`, and how many there are of each."""
        if sort not in SORTS:
            raise ValueError(f"cannot sort by {sort!r:.100}: use one of {', '.join(SORTS)}")
        if kind not in ("", *KINDS):
            raise ValueError(f"there is no kind of process {kind!r:.100}: use one of {', '.join(KINDS)}")
        view = self._view()
        query = GetProcessUsage(
            limit=check_limit(limit), job_ids=self._drivers(job_ids), kind=kind, sort=SORTS[sort], functions=functions
        )
        answers = view.ask(query)
        measured = _functions(answers)
        # Wall times come from the tasks' owners, which know the time of every task and call.
        wall_s = wall_times(count_tasks(view, query.job_ids).answers, query.job_ids) if functions else {}
        by_function: list[Row] = [
            {"name": name, "wall_time_s": wall_s.get(name), **measured.get(name, dict.fromkeys(FUNCTION_KEYS))}
            for name in dict.fromkeys((*measured, *(wall_s if sort == "wall" else ())))
        ]
        return {
            "processes": heapq.nlargest(limit, process_rows(answers), key=lambda row: row[SORTS[sort]] or 0),
            "processes_total": sum(answer["total"] for _, answer in answers),
            "functions": heapq.nlargest(limit, by_function, key=lambda row: row[FUNCTION_SORTS[sort]] or 0),
            "functions_total": len(by_function),
            **view.caveats(),
        }

    def add_to_summary(self, answer: Row, job_id: str | None = None) -> Row:
        """Gives each function in a summary of tasks its `FUNCTION_KEYS`, which are None if it was never measured.

        `actor_usage` has the classes whose usage belongs to no single method."""
        found: dict[str, Row] = {}
        if answer["summary"]:
            query = GetProcessUsage(job_ids=self._drivers([job_id or ""]), functions=True)
            found = _functions(self._view().without(answer["unanswered"]).ask(query))
        for name, entry in answer["summary"].items():
            entry |= found.get(name) or dict.fromkeys(FUNCTION_KEYS)
        return answer | {"actor_usage": {name[:-2]: used for name, used in found.items() if name.endswith(".*")}}

    def add_to_rows(self, kind: str, answer: Row) -> Row:
        """Adds usage to the `rows` of tasks, actors or workers. A figure is None if it is not known."""
        if kind not in ("tasks", "actors", "workers"):
            return answer
        for row in answer["rows"]:
            row |= dict.fromkeys((*PROCESS_KEYS, *FUNCTION_KEYS) if kind == "tasks" else PROCESS_KEYS)
        asked = _queries_for(kind, answer["rows"])
        if not asked:
            return answer
        view = self._view().without(answer["unanswered"]).only(asked.__contains__)
        answers = view.ask(lambda node: asked[node.node_id.hex()])
        processes = {row["worker_id"]: row for row in process_rows(answers)}
        ended = {(node.node_id.hex(), key): used for node, each in answers for key, used in each["tasks"].items()}
        for row in answer["rows"]:
            process = processes.get(row["worker_id"])
            if kind != "tasks":
                row |= {key: process[key] for key in PROCESS_KEYS} if process else {}
            elif row["state"] == RUNNING and process:
                row |= {key: process[key] for key in PROCESS_KEYS} | _of_running_task(row, process)
            elif row["state"] in (FINISHED, FAILED) and (used := ended.get((row["node_id"], row["task_id"]))):
                row |= _function_row(*used)
        return answer

    def _drivers(self, job_ids: Sequence[str]) -> list[str]:
        drivers = [driver for job_id in job_ids for driver in self._state.drivers_of(job_id)]
        if unknown := [each for each in drivers if not JOB_ID.fullmatch(each)]:
            raise ValueError(f"{unknown[0]!r:.100} is not a job id: see `ftray list jobs`")
        return drivers


def _queries_for(kind: str, rows: Sequence[Row]) -> dict[str, GetProcessUsage]:
    """By node id, the query for the usage of those rows that have a live process there."""
    by_node: dict[str, list[Row]] = {}
    for row in rows:
        if row["node_id"] and row["worker_id"] and row["state"] != "DEAD":
            by_node.setdefault(row["node_id"], []).append(row)
    queries = {}
    for node_id, listed in by_node.items():
        ended = [row for row in listed if kind == "tasks" and row["state"] in (FINISHED, FAILED)]
        queries[node_id] = GetProcessUsage(
            ids=[row["worker_id"] for row in listed if kind != "tasks" or row["state"] == RUNNING],
            task_ids=[row["task_id"] for row in ended],
            reporters=list(dict.fromkeys(row["worker_id"] for row in ended)),  # They may not have reported yet.
            limit=LIMIT_MAX,
        )
    return queries


def _of_running_task(task: Row, process: Row) -> Row:
    """A silent worker names no task. Concurrent calls have no figures of their own."""
    is_alone = process["task_id"] == task["task_id"] or not (process["task_id"] or process["actor_id"])
    is_alone = is_alone or task["type"] == ACTOR_CREATION_TASK
    return _function_row(*process["task"].values()) if is_alone and process["task"] else dict.fromkeys(FUNCTION_KEYS)


def _function_row(cpu_s: float, growth_bytes: int) -> Row:
    return dict(zip(FUNCTION_KEYS, (round(cpu_s, 3), growth_bytes)))


def _functions(answers: Answers[ProcessUsage]) -> dict[str, Row]:
    totals: dict[str, tuple[float, int]] = {}
    for _, answer in answers:
        for name, (cpu_s, growth_bytes) in answer["functions"].items():
            known = totals.get(name, (0.0, 0))
            totals[name] = known[0] + cpu_s, max(known[1], growth_bytes)
    return {name: _function_row(*used) for name, used in totals.items()}
