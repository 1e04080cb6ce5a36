"""The owner's one shell: it builds all components, passes events to them, and carries out the state's effects.

Role: wiring. The components are built lowest first, each from finished ones, and nothing is assigned to them
afterwards. An event that concerns several components reaches them here, in a fixed order. Features attach to
`runtime.features`.

Rule: the constructor builds nothing that belongs to one process. It reads no identity, clock or randomness, and creates
no descriptor, timer or thread. So a fork server can build one owner for all its workers, which would otherwise each
copy the pages of all that code. `begin` adds the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from functools import partial
from typing import Any

from msgspec import Struct

from ftray.base.config import Config
from ftray.base.serialization.codec import set_default_ref_loader
from ftray.base.wire import messages
from ftray.base.wire.fence_messages import LeaseFenced
from ftray.base.wire.messages import GcsEndpoints
from ftray.base.wire.node_messages import LeaseUnreachable, NodeRemoved, PeerStates
from ftray.base.wire.owner_messages import OwnersDecided
from ftray.base.wire.reactor import Link
from ftray.base.wire.store_messages import CopiesKept
from ftray.exceptions import LocalRayletDiedError
from ftray.owner.effects import Effect
from ftray.owner.lineage import effects as lineage
from ftray.owner.references import types as references
from ftray.owner.references.objects import IN_STORE, PENDING
from ftray.owner.references.types import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import Borrowing
from ftray.owner.shell.rpc.function_table import RELEASE_BYTES, FunctionTable
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.node_losses import log_summary
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import LogSink, RayletClient, TraceSink
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.metrics import Reporter
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.attempt_cancellation import AttemptCanceller
from ftray.owner.shell.submission.cancellation import TaskCanceller
from ftray.owner.shell.submission.copied_results import CopiedResults
from ftray.owner.shell.submission.dependencies import DependencyResolver
from ftray.owner.shell.submission.fatal_tasks import FatalTasks
from ftray.owner.shell.submission.garbage import GarbageCollector
from ftray.owner.shell.submission.history import OwnerHistory
from ftray.owner.shell.submission.lease_requests import LeaseRequests
from ftray.owner.shell.submission.oom_retries import OomRetries
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.shell.submission.recovery import Recovery
from ftray.owner.shell.submission.resubmission import Resubmitter
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.shell.submission.task_log import TaskLog
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.task_replies import TaskReplies
from ftray.owner.shell.submission.task_sender import TaskSender
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.shell.submission.timeouts import TaskTimeouts
from ftray.owner.shell.submission.trimming import ContainerTrimming
from ftray.owner.shell.submission.unfinished_tasks import UnfinishedTasks
from ftray.owner.shell.submission.wait_reasons import WaitReasons
from ftray.owner.shell.submission.worker_failures import WorkerFailures
from ftray.owner.tasks import effects as scheduling


class Parts(Struct, frozen=True):
    """The components that local mode and clients replace with subclasses."""

    functions: type[FunctionTable] = FunctionTable
    objects: type[ObjectAccess] = ObjectAccess
    streams: type[StreamManager] = StreamManager
    submitter: type[TaskSubmitter] = TaskSubmitter
    actors: type[ActorSubmitter] = ActorSubmitter
    canceller: type[TaskCanceller] = TaskCanceller


class Owner:
    """The owner in one driver or worker. It implements `Shell` for the `runtime` that it is given."""

    def __init__(
        self, runtime: Runtime, gcs: GcsAccess, parts: Parts, log_sink: LogSink = None, trace_sink: TraceSink = None
    ) -> None:
        self.runtime = runtime
        self.gcs = gcs
        self.reconstruction = runtime.state.reconstruction
        self.callbacks = Callbacks(runtime)
        self.raylet = raylet = RayletClient(runtime, self.fail_all, log_sink, trace_sink)
        self.liveness = liveness = Liveness(runtime, raylet, gcs, self._on_process_dead)
        self.peers = peers = Peers(runtime, liveness)
        self.functions = parts.functions(runtime, gcs, peers)
        self.objects = objects = parts.objects(runtime, raylet, gcs, peers, self.callbacks)
        self.borrowing = borrowing = Borrowing(runtime, peers, objects)

        log = TaskLog(runtime, raylet)
        history = OwnerHistory(runtime, raylet, log.costs)
        self.recovery = recovery = Recovery(runtime, raylet, objects, history)
        self.streams = streams = parts.streams(runtime, objects, borrowing, peers, recovery)
        self.task_manager = tasks = TaskManager(runtime, objects, borrowing, streams, recovery, history, log)
        self.trimming = ContainerTrimming(runtime, raylet, objects.copies, tasks.containers)

        resolver = DependencyResolver(runtime, objects, tasks, recovery)
        self.groups = groups = GroupWatcher(runtime, gcs, tasks)
        self.leases = leases = LeaseRequests(runtime, raylet, objects, tasks, groups)
        self.submitter = submitter = parts.submitter(runtime, objects, streams, tasks, resolver, leases)
        self.actors = actors = parts.actors(runtime, gcs, liveness, objects, peers, streams, tasks, resolver, raylet)
        self.attempts = attempts = AttemptCanceller(runtime, raylet, peers)
        self.canceller = parts.canceller(runtime, peers, tasks, attempts, actors, recovery, gcs)

        copied = CopiedResults(runtime, objects)
        timeouts = TaskTimeouts(runtime, raylet, tasks, copied)
        self._oom = oom = OomRetries(runtime, raylet, tasks)
        fatal = FatalTasks(runtime, gcs, tasks)
        self.failures = failures = WorkerFailures(
            runtime, raylet, peers, tasks, recovery, groups, attempts, submitter, copied, timeouts, oom, fatal
        )
        replies = TaskReplies(runtime, raylet, peers, objects, streams, tasks, copied, attempts, timeouts, failures)
        self._fences = replies.fences
        sender = TaskSender(runtime, liveness, peers, tasks, resolver, submitter, actors, timeouts, replies)
        self._resubmitter = Resubmitter(runtime, streams, tasks, submitter, failures, actors)

        self._reasons = WaitReasons(runtime, submitter, actors, groups)
        self.unfinished_tasks = UnfinishedTasks(runtime, submitter, self._reasons, log)
        self.garbage = GarbageCollector(runtime, raylet, objects, actors, groups)

        self.handlers = self._effect_handlers(sender)
        self._is_running_effects = False
        self._undecided: dict[bytes, set[bytes]] = {}
        """By dead node: its processes, which may yet get successors."""
        self._freed_callbacks: dict[bytes, list[Callable[[bytes], object]]] = {}
        self._watched_values = (
            self._freed_callbacks.keys(),
            self.reconstruction.moved,
            actors.handles,
            objects.cache.watched.keys(),
            objects.irreplaceable,
        )
        """The only small values for which `_on_freed` has anything to do, unless a feature watches them."""
        self._route_messages()
        self.adopt_config(runtime.config)

    def begin(self, worker_id: bytes, endpoint: str, gcs_client_id: bytes = b"") -> None:
        """Makes this the owner of the calling process. Raises OSError."""
        self.runtime.begin(worker_id, endpoint)
        self.gcs.client.rename(gcs_client_id or worker_id)
        Reporter(self.runtime, self.raylet.router, lambda: self.raylet.link)
        set_default_ref_loader(self.objects.ref_loader(None))

    def adopt_config(self, config: Config) -> None:
        """Applies the session's settings, which a driver receives when it registers."""
        self.runtime.config = self.runtime.reactor.config = config
        self.runtime.state.configure(config)
        if config.record_call_sites and self.objects.sites is None:
            self.objects.sites = {}

    # --- effects out --------------------------------------------------------------------------------------------------

    def _effect_handlers(self, sender: TaskSender) -> dict[type[Effect], Callable[[Any], object]]:
        runtime = self.runtime
        objects = self.objects
        borrowing = self.borrowing
        recovery = self.recovery
        resubmitter = self._resubmitter
        return {
            references.Freed: lambda effect: self._on_freed(effect.object_id, effect.entry),
            references.FreedValues: self._on_values_freed,
            references.Forgot: self._on_forgot,
            references.AddBorrower: borrowing.add_borrower,
            references.RemoveBorrower: borrowing.tell_owner,
            references.PinAtOwner: borrowing.tell_owner,
            references.BorrowLost: lambda effect: objects.borrow_lost(effect.object_id, effect.entry),
            references.AckReturns: lambda effect: borrowing.ack_returns(effect.token),
            references.AllRegistered: lambda effect: runtime.reactor.call_later(0, effect.then),
            references.TaskMayReply: lambda effect: runtime.features.on_reply_allowed(effect.token),
            references.ReviewLineage: self._review_lineage,
            scheduling.Push: sender.push,
            scheduling.LeaseChanges: self.leases.send,
            scheduling.Recall: lambda x: self.peers.recall(x.lease.worker_id, x.lease.endpoint, x.task_ids),
            scheduling.ReturnIdleSoon: self.leases.return_idle_soon,
            scheduling.Unstarted: sender.end_unstarted,
            scheduling.CancelAttempt: self.attempts.cancel_stale,
            scheduling.RetryLater: sender.retry_later,
            scheduling.BrokenNode: lambda effect: self.leases.avoid_node(effect.node_id, effect.reason),
            scheduling.PauseSource: sender.pause_source,
            scheduling.ReviewThrottled: sender.review_throttled_soon,
            scheduling.GroupCreated: lambda effect: self.leases.on_group_created(effect.cls),
            lineage.Wake: recovery.wake,
            lineage.ScheduleSearch: recovery.schedule_search,
            lineage.SearchLater: recovery.search_later,
            lineage.SearchCopies: recovery.search,
            lineage.CopyToOwner: lambda effect: recovery.copy_here(effect.object_ids),
            lineage.FreeValue: recovery.free_value,
            lineage.FreeEverywhere: lambda effect: objects.free_everywhere(effect.object_id),
            lineage.Differed: lambda effect: self.task_manager.history.on_differed(effect.task, effect.outcome),
            lineage.Resubmit: resubmitter.resubmit,
            lineage.RestartGenerator: resubmitter.restart_generator,
            lineage.Restart: resubmitter.restart,
            lineage.Resume: resubmitter.resume,
            lineage.Abandon: resubmitter.abandon,
        }

    def run_effects(self) -> None:
        runtime = self.runtime
        effects = runtime.effects
        handlers = self.handlers
        if self._is_running_effects:
            while effects and type(effects[0]) is lineage.Abandon:
                handlers[lineage.Abandon](effects.popleft())
            return
        self._is_running_effects = True
        try:
            while effects:
                effect = effects.popleft()
                handlers[type(effect)](effect)
        finally:
            self._is_running_effects = False
        if runtime.features.watches_all:
            runtime.features.on_effects_run()

    def _on_values_freed(self, effect: references.FreedValues) -> None:
        """Most small values concern no component, which is much cheaper to find out for many at once."""
        ids = effect.entries.keys()
        if self._is_any_watched(ids):
            for object_id, entry in effect.entries.items():
                self._on_freed(object_id, entry)
        elif self.objects.uses.tasks:
            self.objects.uses.on_freed(ids)

    def _is_any_watched(self, ids: Set[bytes]) -> bool:
        for watched in self._watched_values:
            if watched and not ids.isdisjoint(watched):
                return True
        features = self.runtime.features
        return bool(self.objects.sites) or (any(features.interests) and features.watch_any(ids))

    def _on_freed(self, object_id: bytes, entry: Entry) -> None:
        runtime = self.runtime
        if entry.waiters:
            self.borrowing.on_freed_while_awaited(object_id, entry)
        self.objects.freed(object_id, entry)
        runtime.state.policy.on_freed(object_id)
        if self.objects.uses.tasks:
            self.objects.uses.on_freed((object_id,))
        if any(runtime.features.interests):
            runtime.features.on_object_freed(object_id)
        if entry.state is IN_STORE:
            self.recovery.on_freed(object_id, entry.value)
        elif entry.task is not None:
            self.streams.on_freed(object_id, entry.task)
        elif object_id in self.reconstruction.moved:  # it was lost, and is not stored again
            self.recovery.on_freed(object_id, None)
        if self._freed_callbacks:
            for callback in self._freed_callbacks.pop(object_id, ()):
                self.callbacks.submit(partial(callback, object_id))
        if object_id in self.actors.handles:
            self.actors.on_handle_freed(object_id)

    def _on_forgot(self, effect: references.Forgot) -> None:
        object_id = effect.object_id
        self.objects.forgot(object_id, effect.entry)
        self.runtime.state.policy.on_freed(object_id)
        self.runtime.features.on_object_forgotten(object_id)
        if object_id in self.actors.handles:
            self.actors.on_handle_freed(object_id)

    def _review_lineage(self, effect: references.ReviewLineage) -> None:
        if to_copy := self.reconstruction.references.review(effect.object_id):
            self.objects.copies.add_second_copies(to_copy, lambda: None)

    # --- events in ----------------------------------------------------------------------------------------------------

    def _route_messages(self) -> None:
        register = self.raylet.router.register
        register(messages.LeaseGranted, self.submitter.on_lease_granted)
        register(messages.LeaseReclaim, self._oom.on_reclaim)
        register(messages.LeaseHeap, self._oom.on_measured)
        register(messages.LeaseInfeasible, self.leases.on_infeasible)
        register(messages.LeaseEnvironmentFailed, self.leases.on_environment_failed)
        register(LeaseUnreachable, lambda message: self.failures.revoke(message.lease_id, "its node can't be reached"))
        register(messages.WorkerKillNotice, self._oom.on_kill_announced)
        register(CopiesKept, lambda message: self.objects.copies.on_report(message, self.recovery.on_copy_safe))
        register(messages.ObjectsMoved, self._on_objects_moved)
        register(messages.CollectGarbage, self._on_collection_wanted)
        register(PeerStates, self._on_peer_states)
        register(NodeRemoved, self._on_node_dead)
        register(OwnersDecided, self._on_owners_decided)
        register(GcsEndpoints, lambda message: self.gcs.set_endpoints(message.endpoints))
        self.raylet.router.register_with_payload(LeaseFenced, self._fences.on_raylet_message)
        self.peers.router.register(messages.CancelObject, lambda link, each: self.canceller.on_cancel_object(each))

    def _on_objects_moved(self, message: messages.ObjectsMoved) -> None:
        self.trimming.on_trimmed(message)
        self.objects.copies.on_moved(message, self.recovery.on_objects_moved)

    def _on_collection_wanted(self, message: messages.CollectGarbage) -> None:
        self.garbage.on_request(message)
        if message.space:
            self.trimming.on_store_stuck()

    def _on_peer_states(self, message: PeerStates) -> None:
        self.task_manager.history.on_incarnations(message.incarnations)
        self.recovery.on_outlook(message.lifetime_s, message.has_losses)
        self.failures.on_suspects(frozenset(message.suspects))

    def _on_process_dead(self, worker_id: bytes, endpoint: str, why: str) -> None:
        dialled = self.peers.close_dead(worker_id, why)
        self.runtime.table.process_died(worker_id)
        self.runtime.features.on_process_dead(worker_id)
        self.objects.cache.on_process_dead(worker_id)
        self.objects.owner_died(worker_id, endpoint or dialled, why)

    def _on_node_dead(self, message: NodeRemoved) -> None:
        node_id = message.node_id
        why = message.why
        self.objects.copies.nodes = 0
        self.runtime.state.policy.on_node_dead(node_id)
        processes = self.peers.processes_on(node_id) | self.liveness.processes_on(node_id)
        objects = self.recovery.on_node_dead(node_id, why)
        self.failures.fatal.on_node_dead(message)
        self.failures.on_node_dead(node_id, why)
        actors = self.actors.on_node_dead(node_id, why)
        lost = self.task_manager.history.on_node_dead(node_id), objects, actors
        self.task_manager.costs.saw_loss |= any(lost) or not message.routine
        log_summary(node_id, why, *lost, warn=self.runtime.is_driver and (any(lost) or not message.routine))
        self.runtime.features.on_node_dead(node_id, why)
        self._undecided.setdefault(node_id, set()).update(processes)
        self.runtime.flush()

    def _on_owners_decided(self, message: OwnersDecided) -> None:
        processes = self._undecided.pop(message.node_id, set())
        self.liveness.on_node_dead(message.node_id, message.why, processes, message.successors)
        for worker_id in sorted(processes & message.successors.keys()):
            self.peers.drop_links(worker_id, message.node_id, message.why)
        self.runtime.flush()

    def tick(self) -> bool:
        runtime = self.runtime
        if self.functions.held.dropped:
            self.functions.release_unused()
        self.garbage.tick()
        self.trimming.tick()
        is_busy = runtime.state.tick(runtime.reactor.now_ms())
        self._fences.tick()
        self.run_effects()
        if self.leases.throttled_names or runtime.state.dispatcher.backpressure.held:
            self.leases.report_throttled()
        self.task_manager.log.tick()
        return is_busy or runtime.state.tasks.waiting > 0

    # --- the rest of `Shell` ------------------------------------------------------------------------------------------

    def defer(self, work: Callable[[], object]) -> None:
        self.callbacks.submit(work)

    def describe(self, object_id: bytes) -> str:
        return self._reasons.of_object(object_id)

    def lacks_machines(self) -> bool:
        return bool(self.actors.unfitted or self.groups.unfitted) or self.leases.lacks_machines()

    def drop_views(self) -> None:
        self.objects.drop_views()

    def awaits_finalisers(self) -> bool:
        return bool(self.objects.pins) or self.functions.held.size_bytes >= RELEASE_BYTES

    def send_demands(self) -> None:
        if self.submitter.dispatcher.lagging:
            self.submitter.dispatcher.report_lagging()
            self.run_effects()

    # --- for the layers above -----------------------------------------------------------------------------------------

    def channels_to(self, worker_id: bytes) -> list[Link]:
        """This process's task channels to a worker."""
        links = [self.peers.task_channels.get(worker_id), *self._fences.channels_to(worker_id)]
        links += [calls.link for calls in self.actors.calls.values() if calls.worker_id == worker_id]
        return [link for link in links if link is not None]

    def when_freed(self, object_id: bytes, callback: Callable[[bytes], object]) -> bool:
        """Calls `callback(object_id)` in a callback thread once nothing holds an object that this process owns. Returns
        False, and never calls, for any other object. Not under the lock."""
        self.callbacks.prepare()
        with self.runtime.lock:
            entry = self.runtime.entries.get(object_id)
            if entry is None or entry.owner is not None:
                return False
            self._freed_callbacks.setdefault(object_id, []).append(callback)
            return True

    def stop_loop(self) -> None:
        """Ends the service loop and the callback threads, and closes all links."""
        self.callbacks.close()
        self.runtime.stop_loop()
        self.objects.cache.values.clear()  # A leftover reference keeps this owner alive.

    def fail_all(self, error: Exception) -> None:
        """Fails every pending object with `error`, on node death or shutdown. Under the lock."""
        self.runtime.closed = True
        self.runtime.close_reason = str(error).removesuffix(f"\n{LocalRayletDiedError.says}")  # Each error adds it.
        self.raylet.fail_all(error)
        self.objects.copies.close()
        if self.objects.arena is not None:
            self.objects.arena.leave()
        # Newest first: else a failed argument would give another error to what depends on it, as to an actor's calls.
        for object_id, entry in reversed(list(self.runtime.entries.items())):
            if entry.state is PENDING:
                self.runtime.states.fail(object_id, entry, error)
        if self.runtime.is_driver:
            # Last, since its reads then find no record, which would fail objects as if an actor or group had ended.
            self.gcs.close()
