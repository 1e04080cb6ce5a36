"""Task submission: from a call to a frame on a worker's channel, and from the reply to a value.

Role: shell around `tasks/dispatch.py`. A task without dependencies is encoded at submission. Any other is encoded
once its dependencies are ready, with small values inline.

Output is batched, never delayed: the first task on an idle channel is sent at once, later ones at 8 KB, and the rest
with the first reply, the next blocking call or the next tick, whichever comes first.

Rejected: a flush per task (a 5 us system call each); waking the loop to flush (it would compete for the GIL with the
submitting thread).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from ftray.ids import RETURN_INDEX, return_ids, short
from ftray.lineage.reconstruction import Reconstruction
from ftray.ownership.objects import IN_STORE, location_of
from ftray.ownership.references import Entry
from ftray.tasks.dispatch import ClassQueue, Lease, TaskDispatcher
from ftray.tasks.order import make_senior
from ftray.tasks.records import TaskRecord
from ftray.tasks.retries import Retries, is_retriable
from ftray.tasks.states import DEFERRED, TAKEN, WAITING
from ftray.waits.wording import amounts
from ftray.wire.fence_messages import LeaseBegins, LeaseFenced
from ftray.wire.frames import PREFIX
from ftray.wire.handshake import ROLE_TASK
from ftray.wire.messages import (
    LeaseGranted,
    LeaseReclaim,
    Message,
    TaskDone,
    TaskFailed,
    TaskReturns,
    TasksReturned,
    TaskYield,
    decode,
    encode,
)
from ftray.wire.node_messages import AvoidNode
from ftray.wire.reactor import Link
from ftray.wire.store_messages import TasksThrottled
from ftray.wire.task_messages import AttemptReport, PauseOutput, TaskClock
from ftray.worker.objects.access import ObjectAccess
from ftray.worker.objects.call_sites import note_site
from ftray.worker.rpc.liveness import Liveness
from ftray.worker.rpc.peers import Peers
from ftray.worker.rpc.raylet_client import RayletClient
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.attempt_cancellation import AttemptCanceller
from ftray.worker.submission.copied_results import CopiedResults
from ftray.worker.submission.dependencies import DependencyResolver
from ftray.worker.submission.fences import Fences
from ftray.worker.submission.lease_requests import NEAR_BYTES, LeaseRequests
from ftray.worker.submission.recovery import Recovery
from ftray.worker.submission.streams import StreamManager
from ftray.worker.submission.task_log import lease_site
from ftray.worker.submission.task_manager import TaskManager
from ftray.worker.submission.timeouts import TaskTimeouts

log = logging.getLogger("ftray.worker")

INDEX0 = RETURN_INDEX[0]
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


ENTRYPOINT_OPTIONS = {"CPU": "entrypoint_num_cpus", "GPU": "entrypoint_num_gpus", "memory": "entrypoint_memory"}


class TaskSubmitter:
    """Manages leases, pushes tasks and handles their replies. Methods run under the runtime's lock unless noted."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        liveness: Liveness,
        objects: ObjectAccess,
        peers: Peers,
        dispatcher: TaskDispatcher,
        retries: Retries,
        streams: StreamManager,
        tasks: TaskManager,
        reconstruction: Reconstruction,
        recovery: Recovery,
        resolver: DependencyResolver,
        leases: LeaseRequests,
        attempts: AttemptCanceller,
        copied: CopiedResults,
        timeouts: TaskTimeouts,
        on_lease_lost: Callable[[Lease, str], None],
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._liveness = liveness
        self._objects = objects
        self._peers = peers
        self.dispatcher = dispatcher
        self._retries = retries
        self._streams = streams
        self._tasks = tasks
        self._on_finished = tasks.log.on_finished
        self._reconstruction = reconstruction
        self._recovery = recovery
        self._resolver = resolver
        self._policy = resolver.policy
        self._order = resolver.policy.order
        self._backpressure = dispatcher.backpressure
        self._backpressure.on_due = self._dispatch_soon
        self._is_dispatch_due = False
        self._throttled_names: tuple[str, ...] = ()
        """As last reported to the raylet."""
        self._leases = leases
        self.attempts = attempts
        self.copied = copied
        self.timeouts = timeouts
        self._held = copied.leases
        self._on_lease_lost = on_lease_lost
        self.channels: dict[bytes, Link] = {}
        """Worker -> open task channel, reused across leases."""
        self.fences = Fences(runtime, raylet, self)
        self.table = tasks.table
        self.backups = tasks.backups
        self.infeasible_classes = leases.infeasible_classes
        self.entrypoint_resources: dict[str, float] = {}
        """In the driver of a submitted job: what its entrypoint holds."""
        self._linger_ticks = 1
        self.adopt_config()
        self._watched = retries.nodes.watched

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
        self._order.enabled = bool(config.reorder_tasks)

    # --- submission --------------------------------------------------------------------------------------------------

    def submit(self, task: TaskRecord, payload: bytes) -> None:
        """Adds the returns (one local reference each) and sends or queues the task. Not under the lock."""
        runtime = self._runtime
        if runtime.observer is not None:
            runtime.observer.on_task_submitted(task)
        if runtime.inside():
            runtime.check_entry()
        entries = runtime.entries
        task_id = task.task_id
        if not (task.deps or task.slices):
            options = task.options
            header = encode(
                options.push_type(
                    task_id, task.function.function_id, task.num_returns, 0, len(payload), (), *options.push_fields
                )
            )
            task.frame = PREFIX.pack(len(header), len(payload)) + header + payload
        else:
            task.args = payload
        with runtime.lock:
            if runtime.closed:
                runtime.check_open()
            if task.num_returns == 1:
                entries[task_id + INDEX0] = Entry(None, "", 1)
            elif task.num_returns < 0:
                self._streams.open(task)
            else:
                runtime.table.add_returns(return_ids(task_id, task.num_returns))
            if task.pinned_ids:
                runtime.table.add_submitted(task.pinned_ids)
            if runtime.outbox is not None:
                runtime.outbox.on_submitted(task, payload)
            if not runtime.ticking:
                runtime.tick_soon()
            if self._objects.sites is not None:
                note_site(self._objects.sites, task_id + INDEX0)
            dispatcher = self.dispatcher
            if task.frame and runtime.observer is None and (lease := dispatcher.try_push(task)) is not None:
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
                if task.cls.class_id in self.infeasible_classes:
                    self._leases.fail_if_still_infeasible(task.cls, runtime.config.infeasible_timeout_ms)
                self._leases.send()

    def defer(self, task: TaskRecord, payload: bytes, reason: str) -> None:
        """Like `submit` for a task with a fixed number of returns, but it waits for `start`. `reason` says why."""
        runtime = self._runtime
        if runtime.released:
            runtime.process_releases()
        if runtime.closed:
            runtime.check_open()
        task.args = payload
        runtime.table.add_returns(return_ids(task.task_id, task.num_returns))
        runtime.table.add_submitted(task.pinned_ids)
        if runtime.outbox is not None:
            runtime.outbox.on_submitted(task, payload)
        runtime.tick_soon()
        if self._objects.sites is not None:
            note_site(self._objects.sites, task.task_id + INDEX0)
        self.table.park(task, DEFERRED, reason)

    def start(self, task: TaskRecord, payload: bytes) -> None:
        """Sends or queues a DEFERRED task."""
        self.table.move(task, TAKEN)
        if self._runtime.observer is not None:
            self._runtime.observer.on_task_submitted(task)
        task.args = payload
        if task.deps and self.waits(task):
            self._runtime.flush()
            return
        if task.deps and self._reconstruction.enabled:
            self._prefer_argument_node(task)
        self.dispatcher.enqueue(task)
        self.push()
        if self.dispatcher.demands:
            if task.cls.class_id in self.infeasible_classes:
                self._leases.fail_if_still_infeasible(task.cls, self._runtime.config.infeasible_timeout_ms)
            self._leases.send()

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
        self._leases.send()

    def wait_for_lost_arguments(self) -> None:
        """Makes tasks wait for arguments lost with a node. Otherwise each would discover the loss in a worker that
        reconstruction could use."""
        backups = [race.queued for race in self.backups.races.values() if race.queued is not None]
        for task in [task for task in (*self.table.by_id.values(), *backups) if task.state is WAITING]:
            self._recovery.on_arguments_needed(task)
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
        observer = self._runtime.observer
        pushes = self.dispatcher.pushes
        may_lose_objects = self._reconstruction.enabled
        while pushes:
            batch = pushes[:]
            pushes.clear()
            for lease, task in batch:
                if may_lose_objects and task.deps and not task.cancelled and self._resolver.has_lost_argument(task):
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
                if observer is not None:
                    observer.on_task_pushed(task, lease)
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
        """Takes a task back until its arguments are reconstructed."""
        dispatcher = self.dispatcher
        make_senior(task)
        if dispatcher.take_back(lease, task) and not self.waits(task):
            dispatcher.enqueue(task)

    def _open_channel(self, lease: Lease) -> Link:
        link = self.channels.get(lease.worker_id)
        if link is None or link.closed:
            link = self._liveness.dial(lease.worker_id, lease.endpoint, ROLE_TASK, self)
            link.send(self._peers.hello())
            self.channels[lease.worker_id] = link
        if lease.is_fenceable:
            link.send(LeaseBegins(lease.lease_id))
        lease.link = link
        link.tag = lease
        return link

    # --- leases ------------------------------------------------------------------------------------------------------

    def on_lease_granted(self, message: LeaseGranted) -> None:
        if self._runtime.observer is not None:
            self._runtime.observer.on_lease_granted(message)
        dispatcher = self.dispatcher
        cls = dispatcher.by_id.get(message.class_id)
        if cls is None or (message.backfill_ms and not self._policy.may_backfill(cls, message.backfill_ms)):
            dispatcher.returns.append(message.lease_id)
            self._leases.send()
            return
        self.infeasible_classes.pop(message.class_id, None)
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

    def on_reclaim(self, message: LeaseReclaim) -> None:
        self.dispatcher.reclaim(message.lease_id)
        self.dispatch()

    def on_awaited(self, task: TaskRecord) -> None:
        """Another process's worker blocks until this task has ended."""
        self._order.on_awaited(task)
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
        pauses, self._backpressure.pauses = self._backpressure.pauses, []
        for source, duration_ms in pauses:
            if (link := self._peers.link_to(source.worker_id, source.endpoint)) is not None:
                task_id = source.task.task_id if source.is_generator else b""
                link.send(PauseOutput(self._runtime.worker_id, task_id, duration_ms))

    def dispatch(self) -> None:
        """Carries out everything that the dispatcher has decided."""
        dispatcher = self.dispatcher
        if self._order.lacking:
            self._order.pursue()
        if self._backpressure.held:
            dispatcher.release_throttled()
        if self._backpressure.pauses:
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
            self._tasks.discard(stale.lease, stale.attempt)  # Readers may reach its node before its reply arrives.
        if dispatcher.recalls:
            for lease, task_ids in dispatcher.recalls:
                self._peers.recall(lease.worker_id, lease.endpoint, task_ids)
            dispatcher.recalls.clear()
        if dispatcher.demands or dispatcher.returns or dispatcher.shrunk:
            self._leases.send()

    def tick(self) -> bool:
        """Housekeeping; True while there is more to do."""
        busy = self.dispatcher.tick(self._linger_ticks)
        self.fences.tick()
        while self.dispatcher.stragglers:
            self.backups.on_straggler(*self.dispatcher.stragglers.pop())
        if self._watched:
            busy |= self._tick_node_failures()
        self._policy.tick()
        self.dispatch()
        if self._throttled_names or self._backpressure.held:
            self._report_throttled()
        if self.dispatcher.lagging:
            self._leases.send()
        return busy or self.table.waiting > 0

    def _report_throttled(self) -> None:
        names = self._backpressure.throttled_names()
        link = self._raylet.link
        if names != self._throttled_names and link is not None:
            link.send(TasksThrottled(names))
        self._throttled_names = names

    def _tick_node_failures(self) -> bool:
        nodes = self._retries.nodes
        nodes.tick(self._runtime.reactor.now_ms())
        while nodes.reports:
            node_id, reason = nodes.reports.pop()
            log.warning(
                "node %s is avoided for %g s: %s", short(node_id), self._runtime.config.node_avoid_ms / 1000, reason
            )
            self._raylet.send(AvoidNode(node_id, reason))
        return nodes.paused

    def describe_worker(self, lease: Lease) -> str:
        suspect = lease.node_id in self._reconstruction.suspects
        return f"worker pid {lease.pid}" + (f" of node {short(lease.node_id)}, which is unreachable" if suspect else "")

    def describe_queue(self, cls: ClassQueue) -> str:
        why = self.infeasible_classes.get(cls.class_id)
        needs = amounts(cls.resources.items())
        if cls.heap_bytes:
            needs += f" with {cls.heap_bytes >> 20:,} MiB of free memory, as measured"
        if not why and (held := [name for name in cls.resources if self.entrypoint_resources.get(name)]):
            option = ENTRYPOINT_OPTIONS.get(held[0], "entrypoint_resources")
            why = (
                f"this job's entrypoint keeps the {self.entrypoint_resources[held[0]]:g} {held[0]} of its {option} "
                "while it waits; if entrypoints hold all, stop a job and submit it with less"
            )
        return f"queued for a lease of {needs}" + (f" ({why})" if why else "")

    def leave(self) -> None:
        """Returns idle leases before this process exits, so that their workers are not killed with it."""
        for lease in list(self.dispatcher.leases.values()):
            if not lease.inflight:
                self.dispatcher.give_back(lease)
        self._leases.send()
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
            self._leases.send()
            self._runtime.flush()

    # --- replies -----------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray, was_held: bool = False) -> None:
        if self._runtime.close_reason:  # The session's end has failed all results.
            return
        lease: Lease = link.tag
        if type(message) is not TaskDone or self._held:
            if not was_held and self._must_wait(lease, message):
                self.copied.hold(lease, message, partial(self.on_message, link, message, payload, True))
                return
            if type(message) is not TaskDone:
                self._on_other(link, lease, message, payload)
                return
        dispatcher = self.dispatcher
        task = dispatcher.done(lease, message.task_id, message.work_us)
        if task is not None and (task.original is not None or self._watched):
            task = self._on_returned(lease, task, message)
        if task is not None:
            if task.cancelled:
                self._tasks.discard_cancelled(task)
                self.dispatch()
                return
            self._on_finished(task, lease if task.cls is lease.cls else lease_site(lease, task), message.work_us)
            self._tasks.done(task, payload)
        if dispatcher.pushes or dispatcher.returns or self.backups.cancels:
            self.dispatch()

    def _must_wait(self, lease: Lease, message: Message) -> bool:
        return type(message) is not TaskClock if lease in self._held else self.copied.needs_copies(lease, message)

    def _on_other(self, link: Link, lease: Lease, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, TaskYield):
            self._on_item(lease, lease.inflight.get(message.task_id), message, payload)
        elif isinstance(message, TaskReturns):
            self._on_returns(lease, message, payload)
        elif isinstance(message, TaskFailed):
            self._on_failed(lease, message, payload)
        elif isinstance(message, TasksReturned):
            self._on_unstarted(lease, message)
        elif isinstance(message, LeaseFenced):
            self.fences.on_report(message, b"")
        elif isinstance(message, TaskClock):
            self.timeouts.on_clock(lease, message)
        elif isinstance(message, AttemptReport):
            self._tasks.costs.on_report(lease, message)
        else:
            self._runtime.reactor.drop(link, f"a worker answered with an unexpected {type(message).__name__}")

    def _on_item(self, lease: Lease, task: TaskRecord | None, message: TaskYield, payload: bytes | bytearray) -> None:
        if task is not None and task.original is not None:
            replay = task.rerun and task.num_returns < 0  # wins with its first item, since none counts yet
            if task.cancelled or (not replay and message.index < self._streams.kept(task)):
                self._tasks.replayed(lease, task, message, payload)
                return
            task = self.backups.win(task)  # the next tick cancels the others
        self._tasks.yielded(task, message, payload, lease.worker_id, lease.endpoint)

    def _on_returns(self, lease: Lease, message: TaskReturns, payload: bytes | bytearray) -> None:
        if message.exits:
            task = self._on_exiting(lease, message.task_id, message.work_us)
        else:
            task = self.dispatcher.done(lease, message.task_id, message.work_us, refills=False)
            self.dispatcher.prefer(lease)
        if task is not None and (task.original is not None or self._watched):
            task = self._on_returned(lease, task, message)
        if task is not None:
            if not task.cancelled:
                self._on_finished(task, lease if task.cls is lease.cls else lease_site(lease, task), message.work_us)
            self._tasks.finish(task, message, payload, lease.worker_id, lease.endpoint)
        if self._order.lacking:
            self._order.pursue()
        self.dispatcher.refill(lease)  # only now, since its results decide which task is next
        self.dispatch()

    def _on_failed(self, lease: Lease, message: TaskFailed, payload: bytes | bytearray) -> None:
        if message.exits:
            task = self._on_exiting(lease, message.task_id)
        elif message.absent:
            task = None
        else:
            # Quick failures on a broken node must not make the function look short, or it would get whole batches.
            task = self.dispatcher.done(lease, message.task_id, -1 if self._retries.has_peers else message.work_us)
        if message.cancelled:
            self.attempts.on_not_running(lease, message.task_id)
        if task is not None:
            self._on_raised(lease, task, message, payload)
        self.dispatch()

    def _on_exiting(self, lease: Lease, task_id: bytes, work_us: int = -1) -> TaskRecord | None:
        """The worker exits after its reply to this task."""
        self.channels.pop(lease.worker_id, None)
        return self.dispatcher.leaving(lease, task_id, work_us)

    def _on_unstarted(self, lease: Lease, message: TasksReturned) -> None:
        if message.owns:
            self.dispatcher.owns(lease)
        for object_id in message.lost:  # a borrower does not know yet
            entry = self._runtime.entries.get(object_id)
            if entry is not None and entry.owner is not None and entry.state is IN_STORE:
                self._objects.report_unreadable(object_id, entry, "a worker could not read it")
        self.dispatcher.on_tasks_returned(lease, message.task_ids, message.blocked)
        self.dispatch()

    def _on_returned(self, lease: Lease, attempt: TaskRecord, message: TaskDone | TaskReturns) -> TaskRecord | None:
        """Returns the task if this attempt's result counts."""
        task = attempt if attempt.original is None else self.backups.win(attempt)
        if task is None:
            self._tasks.costs.on_unused(lease, attempt, message.work_us)
            self._tasks.discard(lease, attempt, message if isinstance(message, TaskReturns) else None)
        else:
            self._retries.nodes.on_success(task, lease.node_id)
        return task

    def _on_raised(self, lease: Lease, attempt: TaskRecord, message: TaskFailed, payload: bytes | bytearray) -> None:
        work = self._tasks.costs.ended(attempt, message.work_us)
        final = False
        number = attempt.attempt
        task = self._tasks.on_attempt_ended(lease, attempt, not is_retriable(attempt, message), message.work_us)
        if task is not None:
            task.cancelled = task.cancelled or message.cancelled
            if final := not self._retries.on_exception(lease, task, message, self._runtime.reactor.now_ms()):
                self._tasks.fail(task, bytes(payload))
        if not (final or message.cancelled):
            self._tasks.costs.on_retried(lease, attempt, number, bytes(payload), message.work_us)
        self._tasks.costs.add(work, useful=final and not attempt.rerun)

    def on_closed(self, link: Link, reason: str) -> None:
        lease = link.tag
        if isinstance(lease, Lease):
            if link.handshake is not None:
                lease.ending = True  # it died before receiving anything: no task is blamed or spends a retry
            settle = partial(self.fences.on_channel_closed, lease, partial(self._on_lease_lost, lease, reason))
            if lease in self._held:
                self.copied.on_closed(lease, settle)
            else:
                settle()
        if link.error is not None:
            log.error("a worker refused the task channel: %s", link.error)
