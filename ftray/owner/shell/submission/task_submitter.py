"""Task submission: from a call to a frame on the channel to a leased worker. `task_replies.py` handles the replies.

Role: shell around `tasks/dispatch.py`. A task without dependencies is encoded at submission. Any other is encoded
once its dependencies are ready, with small values inline.

Output is batched, never delayed: the first task on an idle channel is sent at once, later ones at 8 KB, and the rest
with the first reply, the next blocking call or the next tick, whichever comes first.

Rejected: a flush per task (a 5 us system call each); waking the loop to flush (it would compete for the GIL with the
submitting thread).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ftray.base.ids import INDEX0, return_ids
from ftray.base.wire.fence_messages import LeaseBegins
from ftray.base.wire.frames import PREFIX
from ftray.base.wire.handshake import ROLE_TASK
from ftray.base.wire.messages import (
    LeaseGranted,
    LeaseReclaim,
    decode,
    encode,
)
from ftray.base.wire.reactor import Handler, Link
from ftray.base.wire.task_messages import PauseOutput, UntimedPush
from ftray.owner.lineage.reconstruction import Reconstruction
from ftray.owner.references.objects import location_of
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.call_sites import note_site
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.attempt_cancellation import AttemptCanceller
from ftray.owner.shell.submission.dependencies import DependencyResolver
from ftray.owner.shell.submission.fences import Fences
from ftray.owner.shell.submission.lease_requests import NEAR_BYTES, LeaseRequests
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.timeouts import TaskTimeouts
from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.order import make_senior
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import Retries
from ftray.owner.tasks.states import DEFERRED, TAKEN, WAITING

FLUSH_BYTES = 8192


def _with_resources(frame: bytes, task: TaskRecord, lease: Lease) -> bytes:
    """The push of a task whose lease has another class. It tells the task its own amounts."""
    if task.cls.resources == lease.cls.resources:
        return frame
    header_bytes, payload_bytes = PREFIX.unpack_from(frame)
    end = PREFIX.size + header_bytes
    push: Any = decode(frame[PREFIX.size : end])
    push.resources = task.cls.resources
    header = encode(push)
    return PREFIX.pack(len(header), payload_bytes) + header + frame[end:]


class TaskSubmitter:
    """Manages leases and pushes tasks. Methods run under the runtime's lock unless noted."""

    def __init__(
        self,
        runtime: Runtime,
        liveness: Liveness,
        objects: ObjectAccess,
        peers: Peers,
        dispatcher: TaskDispatcher,
        retries: Retries,
        streams: StreamManager,
        tasks: TaskManager,
        reconstruction: Reconstruction,
        resolver: DependencyResolver,
        leases: LeaseRequests,
        attempts: AttemptCanceller,
        timeouts: TaskTimeouts,
    ) -> None:
        self._runtime = runtime
        self._liveness = liveness
        self._objects = objects
        self._peers = peers
        self.dispatcher = dispatcher
        self._retries = retries
        retries.retry_later = self.retry_later
        self._streams = streams
        self._tasks = tasks
        self._reconstruction = reconstruction
        self._resolver = resolver
        self._policy = resolver.policy
        self.order = resolver.policy.order
        self._backpressure = dispatcher.backpressure
        self._backpressure.on_due = self._dispatch_soon
        self._is_dispatch_due = False
        self.leases = leases
        self.attempts = attempts
        self.timeouts = timeouts
        self.channels: dict[bytes, Link] = {}
        """The open task channel to each worker, which is reused across leases."""
        self.table = tasks.table
        self.backups = tasks.backups
        self._infeasible_classes = leases.infeasible_classes
        self._linger_ticks = 1
        self.adopt_config()

    def connect(self, replies: Handler, fences: Fences) -> None:
        """Completes the construction with the components that need this one. `replies` handles the task channels."""
        self._replies = replies
        self._fences = fences

    def adopt_config(self) -> None:
        """Applies the runtime's settings. A driver gets the session's when it registers, before its first task."""
        config = self._runtime.config
        dispatcher = self.dispatcher
        self._linger_ticks = max(1, config.lease_linger_ms // config.recall_after_ms)
        dispatcher.want_max = config.lease_want_max
        dispatcher.depth_max = config.pipeline_depth_max
        dispatcher.pipeline_work_us = config.pipeline_work_ms * 1000.0
        dispatcher.tick_us = config.recall_after_ms * 1000.0
        self._policy.throttles = bool(config.throttle_producers)
        self._backpressure.stall_after_ms = config.stall_after_ms
        self._backpressure.spill_threshold_percent = config.spill_threshold_percent
        self.order.enabled = bool(config.reorder_tasks)

    # --- submission --------------------------------------------------------------------------------------------------

    def submit(self, task: TaskRecord, payload: bytes, first_id: bytes = b"") -> None:
        """Adds the returns (one local reference each) and sends or queues the task. Not under the lock.

        `first_id` is the caller's copy of the first return's id, if it has one. Sharing it saves 64 bytes per task.
        """
        runtime = self._runtime
        features = runtime.features
        if features.watches_all:
            features.on_task_submitted(task)
        if runtime.inside():
            runtime.check_entry()
        entries = runtime.entries
        task_id = task.task_id
        if not (task.deps or task.slices):
            function_id = task.function.function_id
            if fields := task.options.push_fields:
                push = task.options.push_type(task_id, function_id, task.num_returns, 0, len(payload), (), *fields)
            else:  # A call without unpacking takes 0.2 us less.
                push = UntimedPush(task_id, function_id, task.num_returns, 0, len(payload))
            header = encode(push)
            task.frame = PREFIX.pack(len(header), len(payload)) + header + payload
        else:
            task.args = payload
        with runtime.lock:
            if runtime.closed:
                runtime.check_open()
            if task.num_returns == 1:
                entries[first_id or task_id + INDEX0] = Entry(None, "", 1)
            elif task.num_returns < 0:
                self._streams.open(task)
            else:
                runtime.table.add_returns(return_ids(task_id, task.num_returns))
            if task.pinned_ids:
                runtime.table.add_submitted(task.pinned_ids)
            if features.watches_all:
                features.on_task_added(task, payload)
            if not runtime.ticking:
                runtime.tick_soon()
            if self._objects.sites is not None:
                note_site(self._objects.sites, task_id + INDEX0)
            dispatcher = self.dispatcher
            if task.frame and (lease := dispatcher.try_push(task)) is not None:
                if features.watches_all:
                    features.on_task_pushed(task, lease)
                link = lease.link
                link.out += task.frame
                task.push_number = lease.push_count = lease.push_count + 1
                if len(lease.inflight) == 1 or len(link.out) > FLUSH_BYTES:
                    link.flush()
                elif not link.dirty:
                    link.dirty = True
                    runtime.reactor.dirty.append(link)
                if runtime.released:  # last, while the worker is already busy
                    runtime.process_releases()
                return
            if runtime.released:
                runtime.process_releases()
            if task.deps:
                if self.waits(task):
                    runtime.flush()
                    return
                if self._reconstruction.enabled:
                    self._prefer_argument_node(task)
            if task.cls.want:
                dispatcher.enqueue(task)
            else:
                dispatcher.enqueue_new(task)
            if dispatcher.pushes:
                self.push()
            if dispatcher.demands:
                if task.cls.class_id in self._infeasible_classes:
                    self.leases.fail_if_still_infeasible(task.cls, runtime.config.infeasible_timeout_ms)
                self.leases.send()

    def defer(self, task: TaskRecord, payload: bytes, reason: str) -> None:
        """Submits a task with a fixed number of returns, which then waits for `start`. `reason` says why."""
        runtime = self._runtime
        if runtime.released:
            runtime.process_releases()
        if runtime.closed:
            runtime.check_open()
        task.args = payload
        runtime.table.add_returns(return_ids(task.task_id, task.num_returns))
        runtime.table.add_submitted(task.pinned_ids)
        runtime.features.on_task_added(task, payload)
        runtime.tick_soon()
        if self._objects.sites is not None:
            note_site(self._objects.sites, task.task_id + INDEX0)
        self.table.park(task, DEFERRED, reason)

    def start(self, task: TaskRecord, payload: bytes) -> None:
        """Sends or queues a DEFERRED task."""
        self.table.move(task, TAKEN)
        self._runtime.features.on_task_submitted(task)
        task.args = payload
        if task.deps and self.waits(task):
            self._runtime.flush()
            return
        if task.deps and self._reconstruction.enabled:
            self._prefer_argument_node(task)
        self.dispatcher.enqueue(task)
        self.push()
        if self.dispatcher.demands:
            if task.cls.class_id in self._infeasible_classes:
                self.leases.fail_if_still_infeasible(task.cls, self._runtime.config.infeasible_timeout_ms)
            self.leases.send()

    def waits(self, task: TaskRecord) -> bool:
        """Makes a task wait for its pending dependencies. True if there are any, or one has failed."""
        return not self._resolver.wait(task, self._on_resolved) or task.deps_left > 0

    def _on_resolved(self, task: TaskRecord, failed: Entry | None) -> None:
        self.table.move(task, TAKEN)
        if task.cancelled:  # a backup that was withdrawn as it began to wait
            return
        if failed is not None:
            self._tasks.fail_for_argument(task, failed)
            return
        if self._reconstruction.enabled:
            if self._resolver.has_lost_argument(task) and self.waits(task):
                return
            self._prefer_argument_node(task)
        self.dispatcher.enqueue_new(task)
        self._runtime.tick_soon()
        self.push()
        self.leases.send()

    def retry_later(self, lease: Lease, task: TaskRecord, pause_ms: float, reason: str) -> None:
        """Queues a task that has failed on this lease after a pause, in which it needs no lease."""
        self.dispatcher.lower_demand(lease.cls, self.dispatcher.demands)  # The node would replace a lost lease.
        self._tasks.pause_for(task, pause_ms, reason, self._requeue)

    def _requeue(self, task: TaskRecord) -> None:
        self.dispatcher.requeue([task])
        self.dispatch()
        self._runtime.tick_soon()

    def wait_for_lost_arguments(self) -> None:
        """Makes tasks wait for arguments lost with a node. Otherwise each would discover the loss in a worker that
        reconstruction could use."""
        backups = [race.queued for race in self.backups.races.values() if race.queued is not None]
        for task in [task for task in (*self.table.by_id.values(), *backups) if task.state is WAITING]:
            self._resolver.recover_arguments(task)
        tasks = self.dispatcher.take_out(lambda task: bool(task.deps) and self._resolver.has_lost_argument(task))
        for task in tasks:
            make_senior(task)
            if not task.cancelled and not self.waits(task):
                self.dispatcher.enqueue(task)

    def _prefer_argument_node(self, task: TaskRecord) -> None:
        """Prefers the node that holds most of a task's large arguments, by size."""
        at: dict[bytes, int] = {}
        for position, object_id in task.deps:
            if (location := location_of(self._runtime.entries[object_id])) is not None:
                size = position[2] if isinstance(position, tuple) else location.size
                at[location.node_id] = at.get(location.node_id, 0) + size
        if at:
            node_id = max(at, key=at.__getitem__)
            if node_id != self._runtime.node_id and at[node_id] >= NEAR_BYTES:
                task.cls = self.dispatcher.near(task.cls, node_id)

    def push(self) -> None:
        """Sends what the dispatcher decided."""
        dirty = self._runtime.reactor.dirty
        features = self._runtime.features
        pushes = self.dispatcher.pushes
        may_lose_objects = self._reconstruction.enabled
        while pushes:
            batch = pushes[:]
            pushes.clear()
            for lease, task in batch:
                if may_lose_objects and task.deps and not task.cancelled and self._resolver.must_wait(task):
                    self._take_back(lease, task)
                    continue
                if lease.ends_ms is not None and self._moves_if_late(lease, task):
                    continue
                if task.original is not None and not self._starts_backup(lease, task):
                    self.dispatcher.take_back(lease, task)
                    continue
                task.push_number = lease.push_count = lease.push_count + 1
                link = lease.link
                if link is None:
                    link = self._open_channel(lease)
                elif link.closed:
                    continue
                if features.watches_all:
                    features.on_task_pushed(task, lease)
                out = link.out
                frame = task.frame if task.attempt == 0 and task.frame else self._resolver.frame(task)
                out += frame if task.cls is lease.cls else _with_resources(frame, task, lease)
                if len(lease.inflight) == 1 or len(out) > FLUSH_BYTES:
                    if task.solo and task.options.timeout_s:
                        self.timeouts.on_pushed(lease, task)
                    link.flush()
                elif not link.dirty:
                    link.dirty = True
                    dirty.append(link)

    def _moves_if_late(self, lease: Lease, task: TaskRecord) -> bool:
        if is_moved := self.dispatcher.move_if_late(lease, task, self._runtime.reactor.now_ms()):
            self._runtime.tick_soon()
        return is_moved

    def _starts_backup(self, lease: Lease, backup: TaskRecord) -> bool:
        if lease.inflight.get(backup.task_id) is not backup or not self.backups.on_push(lease, backup):
            return False
        history = self._tasks.history
        for other in self.backups.races[backup.task_id].running:
            if other.node_id in self._reconstruction.suspects:
                history.on_interrupted([backup], history.fault_of(other.node_id), other.node_id)
        return True

    def _take_back(self, lease: Lease, task: TaskRecord) -> None:
        """Takes a task back until its arguments can be used."""
        dispatcher = self.dispatcher
        make_senior(task)
        if dispatcher.take_back(lease, task) and not self.waits(task):
            dispatcher.enqueue(task)

    def _open_channel(self, lease: Lease) -> Link:
        link = self.channels.get(lease.worker_id)
        if link is None or link.closed:
            link = self._liveness.dial(lease.worker_id, lease.endpoint, ROLE_TASK, self._replies)
            link.send(self._peers.hello())
            self.channels[lease.worker_id] = link
        if lease.is_fenceable:
            link.send(LeaseBegins(lease.lease_id))
        lease.link = link
        link.tag = lease
        return link

    # --- leases ------------------------------------------------------------------------------------------------------

    def on_lease_granted(self, message: LeaseGranted) -> None:
        self._runtime.features.on_lease_granted(message)
        dispatcher = self.dispatcher
        cls = dispatcher.by_id.get(message.class_id)
        if cls is None or (message.backfill_ms and not self._policy.may_backfill(cls, message.backfill_ms)):
            dispatcher.returns.append(message.lease_id)
            self.leases.send()
            return
        self._infeasible_classes.pop(message.class_id, None)
        lease = Lease(message.lease_id, cls, message.worker_id, message.endpoint, message.node_id, message.pid)
        lease.is_fenceable = message.fenceable
        if cls.siblings is not None:
            lease.amounts = cls.resources
        if message.left_ms is not None:
            lease.ends_ms = self._runtime.reactor.now_ms() + message.left_ms
            lease.is_last_resort = message.left_ms < cls.run_ms
        dispatcher.grant(lease, message.once)
        self.dispatch()
        self._runtime.tick_soon()

    def tasks_at(self, worker_id: bytes) -> Iterable[TaskRecord]:
        """The attempts that are in flight to a worker."""
        link = self.channels.get(worker_id)
        return link.tag.inflight.values() if link is not None and isinstance(link.tag, Lease) else ()

    def on_reclaim(self, message: LeaseReclaim) -> None:
        self.dispatcher.reclaim(message.lease_id)
        self.dispatch()

    def on_awaited(self, task: TaskRecord) -> None:
        """Another process's worker blocks until this task has ended."""
        self.order.on_awaited(task)
        self.dispatch()

    def _dispatch_soon(self) -> None:
        if not self._is_dispatch_due:
            self._is_dispatch_due = True
            self._runtime.reactor.call_later(0, self._on_dispatch_due)

    def _on_dispatch_due(self) -> None:
        self._is_dispatch_due = False
        if not self._runtime.closed:
            self.dispatch()

    def _send_pauses(self) -> None:
        sources = self._backpressure.sources
        pauses, sources.requests = sources.requests, []
        for source, duration_ms in pauses:
            if (link := self._peers.link_to(source.worker_id, source.endpoint)) is not None:
                task_id = source.task.task_id if source.is_generator else b""
                link.send(PauseOutput(self._runtime.worker_id, task_id, duration_ms))

    def dispatch(self) -> None:
        """Carries out everything that the dispatcher has decided."""
        dispatcher = self.dispatcher
        if self.order.lacking:
            self.order.pursue()
        if self._backpressure.held:
            dispatcher.release_throttled()
        if self._backpressure.sources.requests:
            self._send_pauses()
        if dispatcher.ended:
            ended, dispatcher.ended = dispatcher.ended, []
            for task in ended:
                if task.original is None:
                    self._tasks.fail(task, None)
                elif (original := self.backups.lose(task)) is not None:
                    self._retries.requeue_unstarted([original])
        self.push()
        while self.backups.cancels:
            stale = self.backups.cancels.pop()
            self.attempts.cancel(*stale, stale=True)
        if dispatcher.recalls:
            for lease, task_ids in dispatcher.recalls:
                self._peers.recall(lease.worker_id, lease.endpoint, task_ids)
            dispatcher.recalls.clear()
        if dispatcher.demands or dispatcher.returns or dispatcher.shrunk:
            self.leases.send()

    def tick(self) -> bool:
        """Housekeeping; True while there is more to do."""
        busy = self.dispatcher.tick(self._linger_ticks)
        self._fences.tick()
        while self.dispatcher.stragglers:
            self.backups.on_straggler(*self.dispatcher.stragglers.pop())
        nodes = self._retries.nodes
        if nodes.watched:
            nodes.tick(self._runtime.reactor.now_ms())
            while nodes.reports:
                self.leases.avoid_node(*nodes.reports.pop())
            busy |= nodes.paused
        self._policy.tick()
        self.dispatch()
        if self.leases.throttled_names or self._backpressure.held:
            self.leases.report_throttled()
        if self.dispatcher.lagging:
            self.leases.send()
        return busy or self.table.waiting > 0

    def leave(self) -> None:
        """Returns idle leases before this process exits, so that their workers are not killed with it."""
        for lease in list(self.dispatcher.leases.values()):
            if not lease.inflight:
                self.dispatcher.give_back(lease)
        self.leases.send()
        self._tasks.history.close()
        self._objects.error_reports.close(job_ends=False)

    def release_idle_leases(self) -> None:
        """Returns idle leases, and lowers the demand to what the tasks need: both look like resources in use."""
        dispatcher = self.dispatcher
        dispatcher.reclaim(0)
        for cls in dispatcher.by_id.values():
            dispatcher.lower_demand(cls, dispatcher.demands)
        self.dispatch()

    def prepare_environment(self, environment: str) -> None:
        """Asks the node to prefetch a runtime environment before a task needs it. Not under the lock."""
        with self._runtime.lock:
            cls = self.dispatcher.class_for(("prepare", environment), {"CPU": 1.0}, "the job")
            cls.environment = environment
            self.dispatcher.demands[cls.class_id] = cls
            self.leases.send()
            self._runtime.flush()
