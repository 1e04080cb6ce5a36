"""Answers CLI queries about a driver or worker: references, threads, pending work and recent tasks.

Role: shell, under the runtime's lock, in the thread that reads the raylet link, so a process answers while its main
thread runs user code. A process that holds the GIL in C code cannot answer (see `stacks.py`).

Rules: an answer is bounded (`limit`), largest or oldest first, with overall totals. Values are never shown.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from ftray.base.ids import object_id_of, return_id, short_object
from ftray.base.wire import process_queries as q
from ftray.base.wire.queries import Handlers
from ftray.base.wire.task_reports import ProcessTasks
from ftray.base.wire.text import shown
from ftray.owner.references.objects import FAILED, IN_STORE, INLINE, PENDING
from ftray.owner.references.table import Entry
from ftray.owner.references.types import reasons
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.cancellation import TaskCanceller
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.shell.submission.unfinished_tasks import UnfinishedTasks
from ftray.worker.diagnostics import stacks

if TYPE_CHECKING:
    from ftray.base.wire import query_answers as answers

_STATES = {PENDING: "pending", INLINE: "inline", IN_STORE: "store", FAILED: "error"}


class TaskActivity(Protocol):
    """The tasks that a worker runs."""

    def usage(self) -> answers.LoneTask: ...
    def running_name(self) -> str | None: ...
    def started_ms(self) -> dict[str, int]: ...
    def recent_events(self, limit: int) -> list[dict[str, Any]]: ...
    def spans(self, since_s: float) -> list[tuple[str, float, float, str, str]]: ...
    def idleness(self) -> answers.Idleness: ...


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

    def answer(self, what: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Answers a query of `wire/process_queries.py`. Raises ValueError for an unknown one, or invalid arguments."""
        handlers = Handlers()
        handlers.register(q.ListReferences, self._references)
        handlers.register(q.ListOwnedTasks, self._tasks)
        handlers.register(q.CancelOwnedTask, self._cancel)
        handlers.register(q.ListPending, self._pending)
        handlers.register(q.GetThreads, self._threads)
        handlers.register(q.ListEvents, self._events)
        handlers.register(q.ListSpans, self._spans)
        handlers.register(q.GetIdleness, self._idleness)
        handlers.register(q.ReportTaskUsage, self._usage)
        handlers.register(q.AllowProfiling, self._allow_profiling)
        handlers.register(q.GetRunning, self._running)
        handlers.register(q.ReleaseIdleLeases, self._release_idle_leases)
        self._runtime.process_releases()
        answer = handlers.answer(what, arguments)
        result = msgspec.structs.asdict(answer) if isinstance(answer, msgspec.Struct) else dict(answer)
        if self._activity is not None and (running := self._activity.running_name()) is not None:
            result["running"] = running
        return result

    def _threads(self, query: q.GetThreads) -> answers.Threads:
        return {"threads": stacks.snapshot(query.limit)}

    def _events(self, query: q.ListEvents) -> answers.Events:
        return {"events": [] if self._activity is None else self._activity.recent_events(query.limit)}

    def _spans(self, query: q.ListSpans) -> answers.Spans:
        return {"spans": [] if self._activity is None else self._activity.spans(query.since_s)}

    def _idleness(self, query: q.GetIdleness) -> answers.Idleness:
        return {} if self._activity is None else self._activity.idleness()

    def _usage(self, query: q.ReportTaskUsage) -> answers.LoneTask:
        return {} if self._activity is None else self._activity.usage()

    def _running(self, query: q.GetRunning) -> answers.Running:
        return {"idle": self._activity is not None and not self._activity.started_ms()}

    def _allow_profiling(self, query: q.AllowProfiling) -> answers.Activity:
        stacks.allow_profiling(self._raylet.link)
        return {}

    def _tasks(self, query: q.ListOwnedTasks) -> ProcessTasks:
        query.check()
        started_ms = {} if self._activity is None else self._activity.started_ms()
        return self._unfinished.answer(query, started_ms)

    def _references(self, query: q.ListReferences) -> answers.References:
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
            if (query.inline or state is not INLINE) and (not query.prefix or object_id.hex().startswith(query.prefix)):
                sizes.append((size, object_id))
        rows = []
        for size, object_id in heapq.nlargest(query.limit, sizes):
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
        pinned = [object_id_of(x).hex() for x in self._objects.pins]
        pinned += [object_id_of(x).hex() for ids in list(self._objects.asked.values()) for x in ids]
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
        kept = self._objects.copies.of(object_id)
        return 1 if kept is None else len(kept.nodes)

    def _cancel(self, query: q.CancelOwnedTask) -> answers.Cancellation:
        task_id = bytes.fromhex(query.task_id)
        found = self._canceller.find(task_id) is not None
        try:
            self._canceller.cancel_task(task_id, query.force, recursive=True)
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
        if entry.pinned or self._runtime.states.value_id(object_id) in self._objects.pins:
            return "PINNED_IN_MEMORY"
        return "CAPTURED_IN_OBJECT" if entry.contained else "UNKNOWN_STATUS"

    def _pending(self, query: q.ListPending) -> answers.Pending:
        rows = []
        tasks = ((task, group) for group in self._unfinished.groups() for task in group.tasks)
        for task, group in islice(tasks, query.limit):
            name = f"{task.actor.name}.{task.method}" if task.actor is not None else task.function.name
            kind = "task" if task.actor is None else "actor call"
            row = {"task_id": task.task_id.hex(), "name": name, "kind": kind, "attempt": task.attempt}
            rows.append({**row, "waits": group.reason_of(task), "state": group.state.partition("_")[0]})
        total = len(self._submitter.table.by_id)
        blocked = []
        for wait in list(self._objects.waits.values()):
            missing = [x for x in wait.object_ids if self._runtime.states.is_pending(x)]
            blocked.append(
                {
                    "call": wait.call,
                    "objects": len(missing),
                    "waits": [f"{short_object(x)}: {self._runtime.shell.describe(x)}" for x in missing[:5]],
                }
            )
        return {"rows": rows, "total": max(total, len(rows)), "blocked": blocked}

    def _release_idle_leases(self, query: q.ReleaseIdleLeases) -> answers.Activity:
        self._submitter.release_idle_leases()
        return {}
