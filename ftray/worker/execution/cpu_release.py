"""Releases a blocked worker's CPU to other tasks while the objects it waits for are still being computed.

Role: shell, in workers. A short wait releases nothing. After `block_notice_ms` the worker notifies its raylet, which
runs another task, and returns the tasks queued behind the blocked one. So pipelining never queues a task behind
one that waits for it.

Only the owner knows whether a borrowed object is ready. While its answers are in transit, the task waits only for
messages and copies, and needs its CPU. So the worker pings the owner first. The owner answers in order, so an object
that has not arrived before the pong is not ready.

The raylet also learns what kind of wait it is, which decides how soon its limit on blocked workers gives way
when memory is short (`scheduling/admission.py`).

Rejected: releasing on any long wait (a task that reads a thousand objects would let another start, and each would get
half a CPU); a reply from the owner for each pending object (nearly all are ready moments later).
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from ftray.base import system
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.messages import PeerPing, PeerPong, RecallTasks, TasksReturned, WorkerBlocked, WorkerUnblocked
from ftray.base.wire.placement import AWAITS_ANYTHING, AWAITS_CALL, AWAITS_RUNNING, Awaited
from ftray.base.wire.reactor import Link, wake
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter, block, time_left
from ftray.worker.execution.attempt_reports import AttemptReports
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.state import WorkerState
from ftray.worker.execution.task_events import TaskEvents


class _Probe(msgspec.Struct, eq=False):
    """A waiter used while owners are pinged: done when its own waiter is, or an object proves unfinished."""

    waiter: Waiter
    pings: dict[int, list[bytes]] = {}
    """Ping number -> the objects requested from that owner."""
    unfinished: bool = False
    awaited: Awaited = AWAITS_ANYTHING

    @property
    def lock(self) -> system.Lock:
        return self.waiter.lock

    @property
    def remaining(self) -> int:
        return 0 if self.unfinished else self.waiter.remaining


class CpuRelease:
    """Blocks a worker's thread, and decides when to release its CPU."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        receiver: TaskReceiver,
        events: TaskEvents,
        raylet: RayletClient,
        peers: Peers,
        reports: AttemptReports,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._events = events
        self._raylet = raylet
        self._peers = peers
        self._reports = reports
        self._blocked_task = b""
        self.blocked_threads = 0
        self._probes: dict[int, _Probe] = {}
        """By the number of an unanswered ping."""
        self._pings = 0

    def block(self, waiter: Waiter, timeout_s: float | None, object_ids: Iterable[bytes] | None) -> bool:
        """`waiting.block` in a worker. `object_ids`: the awaited objects, or None if known to be unfinished."""
        runtime = self._runtime
        notice_s = runtime.config.block_notice_ms / 1000.0
        if timeout_s is not None and timeout_s <= notice_s:
            return block(runtime.reactor, waiter, timeout_s)
        deadline = None if timeout_s is None else system.monotonic() + timeout_s
        if block(runtime.reactor, waiter, notice_s):
            return True
        awaited = AWAITS_ANYTHING if object_ids is None else self._unfinished(waiter, object_ids, deadline)
        if awaited is None:
            return waiter.remaining <= 0
        self.release(awaited)
        started_s = system.perf_counter()
        try:
            return block(runtime.reactor, waiter, time_left(deadline))
        finally:
            self.reacquire(runtime.context().task_id, started_s)

    def release(self, awaited: Awaited = AWAITS_ANYTHING) -> None:
        """A thread blocks: releases the CPU and returns the queued tasks."""
        with self._runtime.lock:
            self.on_blocked(self._runtime.context(), awaited)
        self._receiver.flush_channels()

    def reacquire(self, task_id: bytes, started_s: float) -> None:
        """Undoes `release`, and records the task's wait."""
        self._events.record_wait(task_id, started_s)
        with self._runtime.lock:
            self.on_unblocked(self._runtime.context().task_id)

    def on_blocked(self, context: TaskContext, awaited: Awaited = AWAITS_ANYTHING) -> None:
        """Under the runtime's lock, like `on_unblocked`."""
        runtime = self._runtime
        self._reports.on_blocked(context)
        self.blocked_threads += 1
        if self.blocked_threads == 1:
            self._events.waiting_since_s = system.perf_counter()
            former, self._blocked_task = self._blocked_task, context.task_id
            self._raylet.send(WorkerBlocked(awaited, former not in (b"", self._blocked_task)))
            if self._state.actor is None:
                self._return_tasks()
                runtime.reactor.watch(self._receiver.reactor.events_fileno(), self._return_tasks)
            runtime.flush()

    def on_unblocked(self, task_id: bytes) -> None:
        runtime = self._runtime
        self._reports.on_unblocked(task_id)
        self.blocked_threads -= 1
        if self.blocked_threads == 0:
            self._events.waiting_since_s = 0.0
            self._raylet.send(WorkerUnblocked())
            if self._state.actor is None:
                runtime.reactor.unwatch(self._receiver.reactor.events_fileno())
                self._receiver.wake()
            runtime.flush()

    def on_recall(self, message: RecallTasks) -> None:
        """Returns these tasks to their owner if they have not started, under the runtime's lock."""
        if self._state.actor is None:
            self._return_tasks(frozenset(message.task_ids))

    def _return_tasks(self, recalled: frozenset[bytes] | None = None) -> None:
        """Returns the recalled tasks, or all queued ones because the worker is blocked. Under the runtime's lock."""
        receiver = self._receiver
        blocked = recalled is None
        with receiver.reactor.lock:
            returned: dict[Link, list[bytes]] = {}
            for link, push in receiver.remove(lambda _, push: recalled is None or push.task_id in recalled):
                returned.setdefault(link, []).append(push.task_id)
            if blocked and not returned:  # stop the running task's owner from pushing more behind it
                returned = {link: [] for link in receiver.reactor.links.values()}
            if receiver.pending and not blocked:
                receiver.wake()
            for link, task_ids in returned.items():
                link.send(TasksReturned(tuple(task_ids), blocked))
            receiver.reactor.flush_dirty()

    def _unfinished(self, waiter: Waiter, object_ids: Iterable[bytes], deadline: float | None) -> Awaited | None:
        """The kind of an awaited object that is still being computed. None: the wait has finished or timed out."""
        runtime = self._runtime
        probe = _Probe(waiter)
        borrowed: dict[bytes, tuple[str, list[bytes]]] = {}
        with runtime.lock:
            for object_id in object_ids:
                entry = runtime.entries.get(object_id)
                if entry is None or entry.state is not PENDING:
                    continue
                if entry.owner is None:  # a task submitted here produces it
                    task = self._runtime.state.tasks.by_id.get(object_id[:TASK_ID_BYTES])
                    return AWAITS_CALL if task is not None and task.actor is not None else AWAITS_ANYTHING
                borrowed.setdefault(entry.owner, (entry.owner_endpoint, []))[1].append(object_id)
            for owner, (endpoint, requested) in borrowed.items():
                link = self._peers.link_to(owner, endpoint)
                if link is not None:  # otherwise they have just failed
                    self._pings += 1
                    self._probes[self._pings] = probe
                    probe.pings[self._pings] = requested
                    link.send(PeerPing(self._pings, requested[0]))
            if not probe.pings:
                return AWAITS_ANYTHING if waiter.remaining > 0 else None
            runtime.flush()
        try:
            block(runtime.reactor, probe, time_left(deadline))
        finally:
            with runtime.lock:
                for number in probe.pings:
                    self._probes.pop(number, None)
        return probe.awaited if probe.unfinished and waiter.remaining > 0 else None

    def on_pong(self, message: PeerPong) -> None:
        """Handles a pong: the owner has sent all that was ready. Under the runtime's lock."""
        probe = self._probes.pop(message.number, None)
        if probe is not None:
            entries = self._runtime.entries
            requested = probe.pings.pop(message.number)
            pending = any((entry := entries.get(x)) is not None and entry.state is PENDING for x in requested)
            probe.unfinished = pending or not probe.pings
            if message.running:
                probe.awaited = AWAITS_RUNNING
            if probe.unfinished:
                wake(probe.lock)
