"""Task submission: from a call to its place in a queue or on a lease. `task_sender.py` sends queued tasks.

Role: shell around `tasks/dispatch.py`. A task without dependencies is encoded at submission. Any other is encoded
once its dependencies are ready, with small values inline.

Output is batched, never delayed: the first task on an idle channel is sent at once, later ones at 8 KB, and the rest
with the first reply, the next blocking call or the next tick, whichever comes first.

Rejected: a flush per task (a 5 us system call each); waking the loop to flush (it would compete for the GIL with the
submitting thread).
"""

from __future__ import annotations

from ftray.base.ids import INDEX0, return_ids
from ftray.base.wire.frames import PREFIX
from ftray.base.wire.messages import (
    LeaseGranted,
    encode,
)
from ftray.base.wire.task_messages import PushTask, UntimedPush
from ftray.owner.references.objects import location_of
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.call_sites import note_site
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.dependencies import DependencyResolver
from ftray.owner.shell.submission.lease_requests import NEAR_BYTES, LeaseRequests
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.order import make_urgent
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import DEFERRED, TAKEN, WAITING

FLUSH_BYTES = 8192


class TaskSubmitter:
    """Queues tasks, and takes leases. Methods run under the runtime's lock unless noted."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        streams: StreamManager,
        tasks: TaskManager,
        resolver: DependencyResolver,
        leases: LeaseRequests,
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._streams = streams
        self._tasks = tasks
        self._resolver = resolver
        self.leases = leases
        self.dispatcher = runtime.state.dispatcher
        self.table = runtime.state.tasks
        self._reconstruction = runtime.state.reconstruction
        self._infeasible_classes = leases.infeasible_classes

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
            fields = task.options.push_fields
            push: UntimedPush
            if task.ancestry:
                push = PushTask(task_id, function_id, task.num_returns, 0, len(payload), (), *fields)
                push.ancestry = task.ancestry
            elif fields:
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
            dispatcher.enqueue(task)
            if runtime.effects:
                self._send_queued(task)

    def _send_queued(self, task: TaskRecord) -> None:
        """Carries out what the queueing of a new task has caused."""
        if task.cls.class_id in self._infeasible_classes and (self.dispatcher.changes.demands or not task.cls.want):
            self.leases.fail_if_still_infeasible(task.cls, self._runtime.config.infeasible_timeout_ms)
        self._runtime.run_effects()

    def defer(self, task: TaskRecord, payload: bytes, reason: str) -> None:
        """Submits a task with a fixed number of returns, which then waits for `start`. `reason` says why."""
        runtime = self._runtime
        if runtime.released:
            runtime.process_releases()
        if runtime.closed:
            runtime.check_open()
        task.args = payload
        if task.num_returns == 1:
            runtime.entries[task.task_id + INDEX0] = Entry(None, "", 1)
        else:
            runtime.table.add_returns(return_ids(task.task_id, task.num_returns))
        if task.pinned_ids:
            runtime.table.add_submitted(task.pinned_ids)
        runtime.features.on_task_added(task, payload)
        if not runtime.ticking:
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
        self._send_queued(task)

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
        self.dispatcher.enqueue(task)
        self._runtime.tick_soon()
        self.dispatcher.report_lagging()
        self._runtime.run_effects()

    def wait_for_lost_arguments(self) -> None:
        """Makes tasks wait for arguments lost with a node. Otherwise each would discover the loss in a worker that
        reconstruction could use."""
        backups = [race.queued for race in self._runtime.state.backups.races.values() if race.queued is not None]
        for task in [task for task in (*self.table.by_id.values(), *backups) if task.state is WAITING]:
            self._resolver.recover_arguments(task)
        tasks = self.dispatcher.take_out(lambda task: bool(task.deps) and self._resolver.has_lost_argument(task))
        for task in tasks:
            make_urgent(task)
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

    # --- leases ------------------------------------------------------------------------------------------------------

    def on_lease_granted(self, message: LeaseGranted) -> None:
        self._runtime.features.on_lease_granted(message)
        dispatcher = self.dispatcher
        cls = dispatcher.by_id.get(message.class_id)
        if cls is None or (message.backfill_ms and not self._resolver.policy.may_backfill(cls, message.backfill_ms)):
            dispatcher.return_lease(message.lease_id)
            self._runtime.run_effects()
            return
        self._infeasible_classes.pop(message.class_id, None)
        lease = Lease(message.lease_id, cls, message.worker_id, message.endpoint, message.node_id, message.pid)
        lease.is_fenceable = message.fenceable
        lease.is_awaited = message.awaited
        if cls.siblings is not None and cls.siblings.shares_leases:
            lease.amounts = cls.resources
        if message.left_ms is not None:
            lease.ends_ms = self._runtime.reactor.now_ms() + message.left_ms
            lease.is_last_resort = message.left_ms < cls.run_ms
        dispatcher.grant(lease, message.once)
        self._runtime.dispatch()
        self._runtime.tick_soon()

    def leave(self) -> None:
        """Returns idle leases before this process exits, so that their workers are not killed with it."""
        for lease in list(self.dispatcher.leases.values()):
            if not lease.inflight:
                self.dispatcher.give_back(lease)
        self._runtime.shell.send_demands()
        self._runtime.run_effects()
        self._tasks.history.close()
        self._objects.error_reports.close(job_ends=False)

    def release_idle_leases(self) -> None:
        """Returns idle leases, and lowers the demand to what the tasks need: both look like resources in use."""
        dispatcher = self.dispatcher
        dispatcher.return_idle()
        for cls in dispatcher.by_id.values():
            dispatcher.lower_demand(cls)
        self._runtime.dispatch()

    def prepare_environment(self, environment: str) -> None:
        """Asks the node to prefetch a runtime environment before a task needs it. Not under the lock."""
        with self._runtime.lock:
            cls = self.dispatcher.class_for(("prepare", environment), {"CPU": 1.0}, "the job")
            cls.environment = environment
            self.dispatcher.report_demand(cls)
            self._runtime.flush()
