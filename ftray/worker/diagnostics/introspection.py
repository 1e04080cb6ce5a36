"""Answers CLI queries about a driver or worker: references, threads, pending work and recent tasks.

Role: shell, under the core's lock, in the thread that reads the raylet link, so a process answers while its main thread
runs user code. A process that holds the GIL in C code cannot answer (see `stacks.py`).

Rules: an answer is bounded (`limit`), largest or oldest first, with overall totals. Values are never shown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

from ftray.ids import return_id, short_object
from ftray.ownership.objects import FAILED, IN_STORE, INLINE, PENDING
from ftray.ownership.reference_audit import reasons
from ftray.ownership.tasks import TaskRecord
from ftray.wire.text import shown
from ftray.worker.diagnostics import stacks
from ftray.worker.rpc import import_paths

if TYPE_CHECKING:
    from ftray.worker.core import Core

LIMIT = 1_000
_STATES = {PENDING: "pending", INLINE: "inline", IN_STORE: "store", FAILED: "error"}


def answer(core: Core, what: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Answers a query. Raises ValueError for an unknown one."""
    question = _QUESTIONS.get(what)
    if question is None:
        raise ValueError(f"{what!r} is no question that a process answers: {', '.join(sorted(_QUESTIONS))}")
    limit = arguments.get("limit", LIMIT)
    if not isinstance(limit, int) or limit < 0:
        raise ValueError(f"limit must be a whole number from 0, not {limit!r}")
    core.runtime.process_releases()
    said = question(core, limit)
    executor = core.executor
    if executor is not None and executor.running is not None:
        said["running"] = executor.running_name()
    return said


# --- references -------------------------------------------------------------------------------------------------------


def _references(core: Core, limit: int) -> dict[str, Any]:
    """Every object known here, largest first, with why each is held; and totals."""
    sizes: list[tuple[int, bytes]] = []
    totals = {"objects": 0, "owned": 0, "inline_bytes": 0, "store_bytes_owned": 0, "pending": 0}
    stored: list[str] = []
    for object_id, entry in core.runtime.entries.items():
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
        sizes.append((size, object_id))
    if len(sizes) > limit:
        import heapq

        sizes = heapq.nlargest(limit, sizes)
    else:
        sizes.sort(reverse=True)
    rows = []
    for size, object_id in sizes:
        entry = core.runtime.entries[object_id]
        rows.append(
            {
                "object_id": object_id.hex(),
                "owner": (entry.owner or core.runtime.worker_id).hex(),
                "owned": entry.owner is None,
                "state": _STATES[entry.state],
                "size_bytes": size,
                "reasons": list(reasons(entry)),
                "site": shown(core.objects.sites.get(object_id, "")) if core.objects.sites is not None else "",
            }
        )
    pinned = [object_id.hex() for object_id in core.objects.pins]
    pinned += [object_id.hex() for asked in list(core.objects.asked.values()) for object_id in asked]
    # A retried task may have stored its results in an earlier attempt: they are known here, but not yet ready.
    expected = [
        return_id(task.task_id, index).hex()
        for task, _ in _pending_tasks(core)
        if task.attempt
        for index in range(max(1, task.num_returns))
    ]
    return {"totals": totals, "rows": rows, "stored": stored, "pinned": pinned, "expected": expected}


# --- what is pending --------------------------------------------------------------------------------------------------


def _is_pending(core: Core, object_id: bytes) -> bool:
    entry = core.runtime.entries.get(object_id)
    return entry is not None and entry.state is PENDING


def _waits_for(missing: list[bytes]) -> str:
    more = f" and {len(missing) - 3} more" if len(missing) > 3 else ""
    plural = "" if len(missing) == 1 else "s"
    return f"waits for {len(missing)} argument{plural}: {', '.join(map(short_object, missing[:3]))}{more}"


def _pending_tasks(core: Core) -> Iterator[tuple[TaskRecord, str]]:
    submitter = core.submitter
    for lease in submitter.dispatcher.leases.values():
        for index, task in enumerate(lease.inflight.values()):
            yield task, f"{'running on' if not index else 'queued at'} {submitter.describe_worker(lease)}"
    for task in submitter.unfinished.values():
        missing = [x for _, x in task.deps if _is_pending(core, x)]
        yield task, _waits_for(missing)
    yield from submitter.parked.values()
    for cls in submitter.dispatcher.by_id.values():
        why = submitter.infeasible_classes.get(cls.class_id)
        needs = ", ".join(f"{amount:g} {name}" for name, amount in cls.resources.items()) or "nothing"
        for task in cls.queue:
            if not task.cancelled:
                yield task, f"queued for a lease of {needs}" + (f" ({why})" if why else "")
    for calls in core.actors.calls.values():
        for task in calls.inflight.values():
            yield task, "running or queued in the actor"
        for task in calls.queued():
            if not task.deps_left:  # otherwise already listed under `unfinished`
                yield task, f"waits for the actor ({core.actors.describe_state(calls)})"


_PROGRESS = (("running on", "RUNNING"), ("running or queued", "SUBMITTED"), ("queued at", "SUBMITTED"))
"""Prefixes of the descriptions above for tasks sent to a worker."""


def _pending(core: Core, limit: int) -> dict[str, Any]:
    """Tasks and actor calls submitted here that have not ended, and what each waits for."""
    rows = []
    for task, why in islice(_pending_tasks(core), limit):
        name = f"{task.actor.name}.{task.method}" if task.actor is not None else task.function.name
        kind = "task" if task.actor is None else "actor call"
        row = {"task_id": task.task_id.hex(), "name": name, "kind": kind, "attempt": task.attempt, "waits": why}
        rows.append({**row, "state": next((state for start, state in _PROGRESS if why.startswith(start)), "PENDING")})
    submitter = core.submitter
    total = submitter.dispatcher.waiting() + len(submitter.parked)
    total += sum(task.actor is None for task in submitter.unfinished.values())
    total += sum(calls.unfinished for calls in core.actors.calls.values())
    blocked = []
    for waits, hung in list(core.objects.waits.values()):
        missing = [x for x in hung if _is_pending(core, x)]
        blocked.append(
            {
                "call": waits,
                "objects": len(missing),
                "waits": [f"{short_object(x)}: {core.objects.describe(x)}" for x in missing[:5]],
            }
        )
    return {"rows": rows, "total": max(total, len(rows)), "blocked": blocked}


# --- running and recent tasks -----------------------------------------------------------------------------------------


def _stack(core: Core, limit: int) -> dict[str, Any]:
    """The Python stacks of all threads and coroutines."""
    return {"threads": stacks.look(limit)}


def _events(core: Core, limit: int) -> dict[str, Any]:
    """Recent task events."""
    executor = core.executor
    return {"events": executor.events.rows(limit) if executor is not None else []}


def _running(core: Core, limit: int) -> dict[str, Any]:
    """Empty, because `answer` adds the running task to every answer."""
    return {}


def _settle(core: Core, limit: int) -> dict[str, Any]:
    """Releases idle leases before available resources are reported."""
    core.submitter.release_idle_leases()
    return {}


def _import_paths(core: Core, limit: int) -> dict[str, Any]:
    """This process's import path. Workers ask their driver for it."""
    return {import_paths.QUESTION: import_paths.present()}


_QUESTIONS: dict[str, Callable[[Core, int], dict[str, Any]]] = {
    "references": _references,
    "pending": _pending,
    "stack": _stack,
    "events": _events,
    "running": _running,
    import_paths.QUESTION: _import_paths,
    "settle": _settle,
}
