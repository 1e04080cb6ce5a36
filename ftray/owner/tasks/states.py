"""The states of a task or actor call in its owner, and the legal changes between them.

Role: pure. `TaskTable.move` is the only code that changes a state, and tests check that each task is where its state
says. A concurrent attempt (`speculation.py`) has a record of its own, which passes through the same states.

Use the module's constants, and compare with `is`: reading a member from the enum class is slower.
"""

from __future__ import annotations

import enum
from typing import Final


class TaskState(enum.IntEnum):
    NEW = enum.auto()
    """The task has not been submitted. The copies in the lineage stay in this state."""
    DEFERRED = enum.auto()
    """The task is submitted, but is not scheduled until its checkpoint is looked up or its durable caller has
    committed."""
    WAITING = enum.auto()
    """The task waits for `deps_left` pending arguments."""
    QUEUED = enum.auto()
    """The task is in the queue of its scheduling class or its actor."""
    THROTTLED = enum.auto()
    """The task waits until stored results have been read (`backpressure.py`)."""
    SENT = enum.auto()
    """The task is in flight on a lease, or at its actor."""
    RACING = enum.auto()
    """Several attempts run concurrently."""
    PAUSED = enum.auto()
    """An attempt has ended without a result. The task waits for the cause, or for the time of its retry."""
    RETURNED = enum.auto()
    """The task's results have arrived, and are not yet visible."""
    TAKEN = enum.auto()
    """The task has left its wait, queue or lease without having run. This state is transient."""
    SETTLING = enum.auto()
    """An attempt of the task has ended. This state is transient."""
    ENDED = enum.auto()
    """The task has finished or failed, or was abandoned."""


NEW: TaskState = TaskState.NEW
DEFERRED: TaskState = TaskState.DEFERRED
WAITING: TaskState = TaskState.WAITING
QUEUED: TaskState = TaskState.QUEUED
THROTTLED: TaskState = TaskState.THROTTLED
SENT: TaskState = TaskState.SENT
RACING: TaskState = TaskState.RACING
PAUSED: TaskState = TaskState.PAUSED
RETURNED: TaskState = TaskState.RETURNED
TAKEN: TaskState = TaskState.TAKEN
SETTLING: TaskState = TaskState.SETTLING
ENDED: TaskState = TaskState.ENDED

TRANSIENT: Final = (TAKEN, SETTLING)
"""The transient states. The code that puts a task into one decides its next state before it releases the owner's
lock."""

TRANSITIONS: Final[dict[TaskState, dict[TaskState, str]]] = {
    NEW: {
        DEFERRED: "checkpointed or restored",
        WAITING: "arguments pending",
        QUEUED: "submitted",
        SENT: "a lease or its actor is free",
        ENDED: "argument failed, actor dead, or local mode",
    },
    DEFERRED: {TAKEN: "must run", ENDED: "result reused, or cancelled"},
    WAITING: {TAKEN: "wait over, or removed", QUEUED: "a call's arguments ready", ENDED: "cancelled"},
    QUEUED: {SENT: "pushed", THROTTLED: "the store is full", TAKEN: "removed"},
    THROTTLED: {QUEUED: "results were read, or cannot be", TAKEN: "removed"},
    SENT: {SETTLING: "reply, or worker lost", TAKEN: "not started", RACING: "backup"},
    RACING: {SENT: "one attempt left", SETTLING: "decisive attempt over"},
    PAUSED: {SETTLING: "cause known, or pause over", TAKEN: "a call is removed", ENDED: "failed or cancelled"},
    RETURNED: {ENDED: "checkpoint written, or cancelled"},
    TAKEN: {WAITING: "arguments pending", QUEUED: "ready", ENDED: "failed or cancelled"},
    SETTLING: {QUEUED: "retry", PAUSED: "no result", RETURNED: "checkpointed", ENDED: "finished or failed"},
    ENDED: {},
}
"""The states that may follow each state, with the event that leads to each."""
