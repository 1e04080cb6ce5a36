"""The effects of an owner's scheduling (`owner/effects.py`).

Role: pure data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.owner.effects import Effect

if TYPE_CHECKING:
    from ftray.owner.tasks.dispatch import ClassQueue, Lease
    from ftray.owner.tasks.pipelines import Source
    from ftray.owner.tasks.records import TaskRecord


class Push(Effect, frozen=True, gc=False):
    """Send a task to the worker of a lease."""

    lease: Lease
    task: TaskRecord


class LeaseChanges(Effect, frozen=True):
    """Send the raylet these demands first, or it would grant the returned leases again."""

    demands: dict[int, ClassQueue] = {}
    returns: list[int] = []
    shrunk: dict[int, dict[str, float]] = {}
    """The smaller amounts that each shrunk lease needs from now on."""


class ReturnIdleSoon(Effect, frozen=True):
    """Call `TaskDispatcher.return_idle` after `dispatch.HANDOVER_MS`."""


class Recall(Effect, frozen=True):
    """Ask a worker to return these tasks, unless it has started them."""

    lease: Lease
    task_ids: tuple[bytes, ...]


class Unstarted(Effect, frozen=True):
    """End a cancelled task or a backup attempt that has come back from a lease without having run."""

    task: TaskRecord


class CancelAttempt(Effect, frozen=True):
    """Ask a worker to stop a stale attempt."""

    lease: Lease
    attempt: TaskRecord
    force: bool
    recursive: bool


class RetryLater(Effect, frozen=True):
    """Queue a PAUSED task after this time, unless it has ended or has another attempt by then."""

    task_id: bytes
    attempt: int
    pause_ms: float


class BrokenNode(Effect, frozen=True):
    """Ask the cluster to avoid this node."""

    node_id: bytes
    reason: str


class PauseSource(Effect, frozen=True):
    """Ask an actor or a generator to pause for this time. A duration of 0 resumes it."""

    source: Source
    duration_ms: int


class ReviewThrottled(Effect, frozen=True):
    """Call `OwnerState.settle` soon. The delay lets one review cover many changes."""


class GroupCreated(Effect, frozen=True):
    """Review the demand of a class, because all bundles of its placement group are placed."""

    cls: ClassQueue
