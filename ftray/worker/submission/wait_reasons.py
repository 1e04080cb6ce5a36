"""Describes what a pending object waits for: for `GetTimeoutError`, the slow `get` warning, and the CLI.

Role: shell, under the core's lock. Scans the submitter's and the actors' tables in linear time, so it is only for
diagnostics.
"""

from __future__ import annotations

from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.actor_submitter import ActorSubmitter
from ftray.worker.submission.task_submitter import TaskSubmitter


def describe(runtime: Runtime, submitter: TaskSubmitter, actors: ActorSubmitter, object_id: bytes) -> str:
    """Why the object is not ready, as far as this process knows."""
    task_id = object_id[:16]
    task = submitter.unfinished.get(task_id)
    if task is not None:
        return f"{task.function.name}, which waits for {task.deps_left} arguments"
    for lease in submitter.dispatcher.leases.values():
        task = lease.inflight.get(task_id)
        if task is not None:
            first = next(iter(lease.inflight)) == task_id
            return f"{task.function.name}, {'running on' if first else 'queued at'} {submitter.describe_worker(lease)}"
    for cls in submitter.dispatcher.by_id.values():
        for task in cls.queue:
            if task.task_id == task_id:
                why = submitter.infeasible_classes.get(cls.class_id)
                needs = ", ".join(f"{v:g} {k}" for k, v in cls.resources.items()) or "nothing"
                return f"{task.function.name}, queued for a lease of {needs}" + (f" ({why})" if why else "")
    if task_id in submitter.parked:
        task, why = submitter.parked[task_id]
        return f"{task.function.name}, which {why}"
    if description := actors.describe(task_id):
        return description
    entry = runtime.entries.get(object_id)
    if entry is not None and entry.owner is not None:
        return f"an object of process {entry.owner.hex()[:12]}"
    return "unknown"
