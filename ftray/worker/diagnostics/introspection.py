"""Answers CLI queries about a driver or worker: references, threads, pending work and recent tasks.

Role: shell, under the runtime's lock, in the thread that reads the raylet link, so a process answers while its main
thread runs user code. A process that holds the GIL in C code cannot answer (see `stacks.py`).

Rules: an answer is bounded (`limit`), largest or oldest first, with overall totals. Values are never shown.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Protocol

import msgspec

from ftray.ids import return_id, short_object
from ftray.ownership.objects import FAILED, IN_STORE, INLINE, PENDING
from ftray.ownership.reference_audit import reasons
from ftray.ownership.references import Entry
from ftray.tasks.records import TaskRecord
from ftray.wire.task_reports import TaskQuery
from ftray.wire.text import shown
from ftray.worker.diagnostics import stacks
from ftray.worker.objects.access import ObjectAccess
from ftray.worker.rpc.raylet_client import RayletClient
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.actor_submitter import ActorSubmitter
from ftray.worker.submission.cancellation import TaskCanceller
from ftray.worker.submission.task_submitter import TaskSubmitter
from ftray.worker.submission.unfinished_tasks import UnfinishedTasks

LIMIT = 1_000
_STATES = {PENDING: "pending", INLINE: "inline", IN_STORE: "store", FAILED: "error"}


class TaskActivity(Protocol):
    """The tasks that a worker runs."""

    def usage(self) -> dict[str, Any]: ...
    def running_name(self) -> str | None: ...
    def started_ms(self) -> dict[str, int]: ...
    def recent_events(self, limit: int) -> list[dict[str, Any]]: ...
    def spans(self, since_s: float) -> list[tuple[str, float, float, str, str]]: ...
    def idleness(self) -> dict[str, Any]: ...


class Introspector:
    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        submitter: TaskSubmitter,
        actors: ActorSubmitter,
        unfinished: UnfinishedTasks,
        canceller: TaskCanceller,
        activity: TaskActivity | None,
        raylet: RayletClient,
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._submitter = submitter
        self._actors = actors
        self._unfinished = unfinished
        self._canceller = canceller
        self._activity = activity
        self._raylet = raylet

    def answer(self, query: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Answers a query. Raises ValueError for an unknown one."""
        activity = self._activity
        queries: dict[str, Callable[[int], dict[str, Any]]] = {
            "references": lambda limit: self._references(
                limit, arguments.get("prefix", ""), arguments.get("inline", True)
            ),
            "tasks": lambda limit: self._tasks(TaskQuery.of(arguments)),
            "cancel": lambda limit: self._cancel(arguments),
            "pending": self._pending,
            "stack": lambda limit: {"threads": stacks.snapshot(limit)},
            "events": lambda limit: {"events": [] if activity is None else activity.recent_events(limit)},
            "spans": lambda limit: {"spans": [] if activity is None else activity.spans(arguments["since_s"])},
            "idle": lambda limit: {} if activity is None else activity.idleness(),
            "usage": lambda limit: {} if activity is None else activity.usage(),
            "allow_profiling": self._allow_profiling,
            "running": lambda limit: {"idle": activity is not None and not activity.started_ms()},
            "settle": self._release_idle_leases,
        }
        if query not in queries:
            raise ValueError(f"unknown query {query!r}: use one of {', '.join(sorted(queries))}")
        limit = arguments.get("limit", LIMIT)
        if not isinstance(limit, int) or limit < 0:
            raise ValueError(f"limit must be a non-negative integer, not {limit!r}")
        self._runtime.process_releases()
        result = queries[query](limit)
        if activity is not None and (running := activity.running_name()) is not None:  # in every answer
            result["running"] = running
        return result

    def _allow_profiling(self, limit: int) -> dict[str, Any]:
        stacks.allow_profiling(self._raylet.link)
        return {}

    def _tasks(self, query: TaskQuery) -> dict[str, Any]:
        started_ms = {} if self._activity is None else self._activity.started_ms()
        return msgspec.structs.asdict(self._unfinished.answer(query, started_ms))

    def _references(self, limit: int, prefix: str, inline: bool) -> dict[str, Any]:
        """Every object known here whose id starts with `prefix`, largest first, with why each is held; and totals.
        Without `inline`, the rows leave out the values that are in no store."""
        sizes: list[tuple[int, bytes]] = []
        totals = {"objects": 0, "owned": 0, "inline_bytes": 0, "store_bytes_owned": 0, "pending": 0}
        stored: list[str] = []
        for object_id, entry in self._runtime.entries.items():
            state = entry.state
            value: Any = entry.value
            size = 0
            totals["objects"] += 1
            totals["owned"] += entry.owner is None
            if state is INLINE:
                size = len(value)
                totals["inline_bytes"] += size
            elif state is IN_STORE:
                size = value.size
                if entry.owner is None:
                    totals["store_bytes_owned"] += size
                    stored.append(object_id.hex())
            elif state is PENDING:
                totals["pending"] += 1
            if (inline or state is not INLINE) and (not prefix or object_id.hex().startswith(prefix)):
                sizes.append((size, object_id))
        rows = []
        for size, object_id in heapq.nlargest(limit, sizes):
            entry = self._runtime.entries[object_id]
            rows.append(
                {
                    "object_id": object_id.hex(),
                    "owner": (entry.owner or self._runtime.worker_id).hex(),
                    "owned": entry.owner is None,
                    "state": _STATES[entry.state],
                    "size_bytes": size,
                    "copies": self._copies(object_id, entry),
                    "reasons": list(reasons(entry)),
                    "reference_type": self._reference_type(object_id, entry),
                    "site": shown(self._objects.sites.get(object_id, "")) if self._objects.sites is not None else "",
                }
            )
        self._objects.give_back()  # before the reply, or those would look like leaks
        pinned = [object_id.hex() for object_id in self._objects.pins]
        pinned += [object_id.hex() for ids in list(self._objects.asked.values()) for object_id in ids]
        # A retried task may have stored its results in an earlier attempt: they are known here, but not yet ready.
        expected = [
            return_id(task.task_id, index).hex()
            for group in self._unfinished.groups()
            for task in group.tasks
            if task.attempt
            for index in range(max(1, task.result_count))
        ]
        return {"totals": totals, "rows": rows, "stored": stored, "pinned": pinned, "expected": expected}

    def _copies(self, object_id: bytes, entry: Any) -> int:
        """The pinned copies of a stored object that is owned here; else 0."""
        if entry.state is not IN_STORE or entry.owner is not None:
            return 0
        kept = self._objects.copies.kept.get(object_id)
        return 1 if kept is None else len(kept.nodes)

    def _is_pending(self, object_id: bytes) -> bool:
        entry = self._runtime.entries.get(object_id)
        return entry is not None and entry.state is PENDING

    def _pending_tasks(self) -> Iterator[tuple[TaskRecord, str, str]]:
        """Each unfinished task and call, its state, and what it waits for."""
        for group in self._unfinished.groups():
            for task in group.tasks:
                yield task, group.state.partition("_")[0], group.reason_of(task)

    def _cancel(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Cancels a task and its children, if this process owns it."""
        task_id = bytes.fromhex(arguments["task_id"])
        found = self._canceller.find(task_id) is not None
        try:
            self._canceller.cancel_task(task_id, bool(arguments.get("force")), recursive=True)
        except ValueError as error:
            return {"refused": str(error)}
        self._runtime.flush()
        return {"cancelled": found}

    def _reference_type(self, object_id: bytes, entry: Entry) -> str:
        """Ray's name for the strongest hold on an object."""
        if object_id[:16] in self._actors.calls:
            return "ACTOR_HANDLE"
        if entry.submitted:
            return "USED_BY_PENDING_TASK"
        if entry.local:
            return "LOCAL_REFERENCE"
        if entry.pinned or object_id in self._objects.pins:
            return "PINNED_IN_MEMORY"
        return "CAPTURED_IN_OBJECT" if entry.contained else "UNKNOWN_STATUS"

    def _pending(self, limit: int) -> dict[str, Any]:
        """Tasks and actor calls submitted here that have not ended, and what each waits for."""
        rows = []
        for task, state, why in islice(self._pending_tasks(), limit):
            name = f"{task.actor.name}.{task.method}" if task.actor is not None else task.function.name
            kind = "task" if task.actor is None else "actor call"
            row = {"task_id": task.task_id.hex(), "name": name, "kind": kind, "attempt": task.attempt, "waits": why}
            rows.append({**row, "state": state})
        total = len(self._submitter.table.by_id)
        blocked = []
        for wait in list(self._objects.waits.values()):
            missing = [x for x in wait.object_ids if self._is_pending(x)]
            blocked.append(
                {
                    "call": wait.call,
                    "objects": len(missing),
                    "waits": [f"{short_object(x)}: {self._objects.describe(x)}" for x in missing[:5]],
                }
            )
        return {"rows": rows, "total": max(total, len(rows)), "blocked": blocked}

    def _release_idle_leases(self, limit: int) -> dict[str, Any]:
        """Releases idle leases before available resources are reported."""
        self._submitter.release_idle_leases()
        return {}
