"""The errors of calls to a dead or parked actor.

Role: shell, because it unpickles the error in a handle object.
"""

from __future__ import annotations

import dataclasses
import re
from typing import Any

from ftray.base.serialization.errors import describe_error, load_task_error, origin_of, with_origin
from ftray.base.wire.task_reports import ended_with
from ftray.exceptions import (
    STATE_LOST,
    ActorDiedError,
    ActorError,
    ActorParkedError,
    ActorPlacementGroupRemoved,
    ActorUnschedulableError,
    DeathCause,
    FtrayError,
    GcsUnavailableError,
    RuntimeEnvSetupError,
    TaskError,
    also,
)
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.tables import ActorRecord, DeathKind
from ftray.owner.references.objects import FAILED
from ftray.owner.references.table import Entry
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.records import TaskRecord
from ftray.runtime_env import SETUP

_DRAINED = re.compile(r"\b(is|was) drained\b|\bdrained: ")
"""Matches the cause of a death by a drain. Ray Train does not count such a death as a failure."""
KILLED = "killed by ftray.kill"
EXITED = "the actor exited: "
_INTENDED_TYPES = ("TaskCancelledError", "TaskPlacementGroupRemoved", "ActorPlacementGroupRemoved")


def is_intended(error: object) -> bool:
    """Whether the program has asked for this failure. A borrowed error stays packed, so this goes by its text."""
    type_name, message, _ = describe_error(error)
    name = type_name.removeprefix("ftray.exceptions.")
    if name in ("ActorDiedError", "ActorUnavailableError"):
        first_line = message.partition("\n")[0]
        return any(cause in first_line for cause in (KILLED, EXITED, *_INTENDED_TYPES))
    return name in _INTENDED_TYPES


def ended_on_purpose(reason: str, *, actor_id: str = "", class_name: str = "") -> ActorDiedError:
    """The error for an actor that the program has ended. It does not advise `max_restarts`, which has no effect."""
    error = ActorDiedError(reason, actor_id=actor_id, class_name=class_name)
    error.args = (str(error).removesuffix(error.says) + "The actor is dead, and is not restarted.",)
    return error


def cause_of(record: DeathCauseRecord | None) -> DeathCause | None:
    if record is None:
        return None
    return DeathCause(
        record.node_id,
        record.pid,
        record.worker_id,
        record.exit_code,
        record.signal,
        record.what,
        tuple(record.stderr_tail),
        record.reason,
    )


def unregistered_error(calls: ActorCalls, handle: Entry) -> Exception:
    """The error for an actor that the GCS does not know. Its handle object tells why."""
    error: Any = handle.value if handle.state is FAILED else None
    if isinstance(error, bytes):
        loaded = load_task_error(error)  # from the owner's `not_registered`; contains no user data
        if isinstance(loaded, FtrayError):
            return loaded
    why = "it ended long ago" if error is None else f"its owner died before it was made: {error}"
    return ActorDiedError(why, actor_id=calls.actor_id.hex(), class_name=calls.name)


def parked_error(record: ActorRecord) -> ActorParkedError:
    """The error for a call to a parked actor. It also has the type that a first start raises for the same cause."""
    cause = cause_of(record.cause) or DeathCause()
    kind = ActorParkedError
    why: DeathCause | TaskError | str = cause.reason
    if record.kind is DeathKind.UNSCHEDULABLE:
        kind = also(ActorParkedError, ActorUnschedulableError)
    elif cause.what == SETUP:
        kind = also(ActorParkedError, RuntimeEnvSetupError)
        why = f"Its runtime environment cannot be set up: {why}"
    elif cause.exit_code is not None or cause.signal is not None or not cause.reason:
        why = cause
    elif record.kind is DeathKind.CREATION_FAILED:
        why = TaskError(f"{record.class_name}.__setstate__", cause.reason)
    return kind(why, actor_id=record.actor_id.hex(), class_name=record.class_name)


def death_error(calls: ActorCalls, task: TaskRecord | None = None) -> Exception:
    """The error for a call that a dead or parked actor cannot answer. `task` is one that was in flight when the actor
    died."""
    error = _death_error(calls, task)
    record = calls.cause
    if isinstance(error, ActorError) and isinstance(record, ActorRecord) and record.cause is not None:
        error.preempted = record.kind != DeathKind.CREATION_FAILED and _DRAINED.search(record.cause.reason) is not None
        error._ftray_is_unsent = task is None and not calls.ran
        error._ftray_lost_node = record.cause.node_id if record.cause.what == "node" else ""
    return error


def _creation_error(calls: ActorCalls, cause: DeathCause | None) -> Exception:
    """The error of an actor whose runtime environment, saved state or constructor has failed."""
    actor_id = calls.actor_id.hex()
    text = cause.reason if cause is not None else ""
    if cause is not None and cause.what == SETUP:
        return RuntimeEnvSetupError(
            f"actor {calls.name} was not created: its runtime environment could not be set up: {text}"
        )
    if (start := text.rfind(f"FtrayError: {STATE_LOST}")) >= 0:
        return ActorDiedError(text[start:].partition(": ")[2].strip(), actor_id=actor_id, class_name=calls.name)
    return ActorDiedError(TaskError(f"{calls.name}.__init__", text), actor_id=actor_id, class_name=calls.name)


def _death_error(calls: ActorCalls, task: TaskRecord | None) -> Exception:
    record = calls.cause
    actor_id = calls.actor_id.hex()
    if isinstance(record, ActorError | GcsUnavailableError):
        return record
    if isinstance(record, bytes | Exception):
        why = "an argument of its constructor failed: {}: {}".format(*describe_error(record))
        return with_origin(ActorDiedError(why, actor_id=actor_id, class_name=calls.name), origin_of(record))
    if not isinstance(record, ActorRecord):
        return ActorDiedError("", actor_id=actor_id, class_name=calls.name)
    if record.parked:
        return parked_error(record)
    cause = cause_of(record.cause)
    if record.kind == DeathKind.CREATION_FAILED:
        return with_origin(_creation_error(calls, cause), actor_id)  # A constructor's task has the id of its actor.
    if record.kind == DeathKind.REMOVED:
        return ActorPlacementGroupRemoved(cause.reason if cause else "", actor_id=actor_id, class_name=calls.name)
    if record.kind == DeathKind.UNSCHEDULABLE:
        return ActorUnschedulableError(cause.reason if cause else "", actor_id=actor_id, class_name=calls.name)
    if record.kind == DeathKind.WORKER_DIED and cause is not None:
        # If calls run in order, the oldest was running; otherwise any may have been.
        method = task.method if task is not None and calls.out_of_order else calls.ran
        if method and cause.what == calls.name:
            cause = dataclasses.replace(cause, what=f"{calls.name}.{method}")
        return ActorDiedError(cause, actor_id=actor_id, class_name=calls.name)
    reason = cause.reason if cause is not None and cause.reason else str(record.kind).replace("_", " ")
    if record.kind == DeathKind.EXITED:
        reason = EXITED + reason
    if record.kind == DeathKind.JOB_FINISHED:
        reason = f"{reason}. {ended_with(record.job_id)}"
    if record.kind in (DeathKind.EXITED, DeathKind.KILLED):
        return ended_on_purpose(reason, actor_id=actor_id, class_name=calls.name)
    return ActorDiedError(reason, actor_id=actor_id, class_name=calls.name)
