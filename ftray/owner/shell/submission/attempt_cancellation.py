"""Cancels an attempt that was pushed to a worker, and has that worker killed if the cancellation is forced.

Role: shell, in the owner, under the runtime's lock. For the worker's side, see `worker/execution/cancellation.py`.

Rules:
- The push must precede the cancellation, so the owner flushes the task channel before it sends `CancelTask` on the
  peer link.
- After a forced cancellation the lease is `ending` until its worker dies or reports that it is not running the task:
  nothing is pushed, and the exit is not a crash. The owner kills an unresponsive worker (native code holding the GIL).

Rejected: an immediate kill by the owner (the worker may have started another task, and the children would not be
cancelled).
"""

from __future__ import annotations

from ftray.base.wire.messages import CancelTask, KillWorker
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.effects import (
    CancelAttempt,
)
from ftray.owner.tasks.records import TaskRecord

FORCE_MS = 250.0
"""How long a worker may take to react to a forced cancellation before its owner has it killed."""
FORCE_OWNER_MS = 2_000.0
"""How long the owner waits for a worker that owns objects held by others."""


class AttemptCanceller:
    def __init__(self, runtime: Runtime, raylet: RayletClient, peers: Peers) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._peers = peers
        self._dispatcher = runtime.state.dispatcher
        self.forced: dict[int, set[bytes]] = {}
        """Leases that are ending -> tasks that were cancelled there with force."""

    def cancel(self, lease: Lease, task: TaskRecord, force: bool, recursive: bool, stale: bool = False) -> None:
        """Cancels a task pushed to this lease. `stale`: another attempt is running or has returned."""
        task.cancelled = True
        if lease.link is not None:
            lease.link.flush()
        self._peers.send(
            lease.worker_id, lease.endpoint, CancelTask(task.task_id, force, recursive, task.attempt, stale)
        )
        if force:
            self._force(lease, task)

    def cancel_stale(self, effect: CancelAttempt) -> None:
        self.cancel(effect.lease, effect.attempt, effect.force, effect.recursive, stale=True)

    def _force(self, lease: Lease, task: TaskRecord) -> None:
        dispatcher = self._dispatcher
        if lease.lease_id not in dispatcher.leases or (lease.link is not None and lease.link.closed):
            return  # the write found it already dead
        dispatcher.end_worker(lease)
        self.forced.setdefault(lease.lease_id, set()).add(task.task_id)
        reason = f"{task.function.name} was cancelled with force"
        extended = False

        def check() -> None:
            nonlocal extended
            if lease.only is not None and not extended:
                extended = True
                self._runtime.reactor.call_later(FORCE_OWNER_MS, check)
                return
            if lease.lease_id not in dispatcher.leases:
                self.forced.pop(lease.lease_id, None)
                return
            if task.task_id not in self.forced.get(lease.lease_id, ()):
                return
            if next(iter(lease.inflight), b"") == task.task_id:
                self._raylet.send(KillWorker(lease.worker_id, reason))
            self._runtime.reactor.call_later(FORCE_MS, check)

        self._runtime.reactor.call_later(FORCE_MS, check)

    def on_not_running(self, lease: Lease, task_id: bytes) -> None:
        """The worker is not running this cancelled task, so it need not die."""
        tasks = self.forced.get(lease.lease_id)
        if tasks is not None:
            tasks.discard(task_id)
            if not tasks:
                del self.forced[lease.lease_id]
                self._dispatcher.keep_worker(lease)
