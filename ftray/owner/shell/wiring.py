"""Builds the submission components, lowest first, and registers their message handlers.

Role: wiring. Calls back to a component that is built later go through the callbacks that are set here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ftray.base.wire import messages
from ftray.base.wire.fence_messages import LeaseFenced
from ftray.base.wire.node_messages import LeaseUnreachable, PeerStates
from ftray.base.wire.reactor import Link
from ftray.features.durable.caller.calls_to_parked import CallsToParked
from ftray.features.durable.caller.keeping import Keepers
from ftray.features.durable.caller.receipts import Receipts
from ftray.features.progress.service import ProgressKeeper, ProgressTurns
from ftray.features.succession.worker.escapes import Escapes
from ftray.features.succession.worker.roll_call import Callers, RollCallAnswers
from ftray.owner.lineage.reconstruction import Reconstruction
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import Borrowing
from ftray.owner.shell.objects.copies import ObjectCopies
from ftray.owner.shell.rpc.function_table import FunctionTable
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.attempt_cancellation import AttemptCanceller
from ftray.owner.shell.submission.cancellation import TaskCanceller
from ftray.owner.shell.submission.copied_results import CopiedResults
from ftray.owner.shell.submission.costs import OwnerCosts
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
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.shell.submission.timeouts import TaskTimeouts
from ftray.owner.shell.submission.trimming import ContainerTrimming
from ftray.owner.shell.submission.unfinished_tasks import UnfinishedTasks
from ftray.owner.shell.submission.wait_reasons import WaitReasons
from ftray.owner.shell.submission.worker_failures import WorkerFailures
from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.kept_results import KeptResults
from ftray.owner.tasks.policy import OwnerPolicy
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import Retries
from ftray.owner.tasks.table import TaskTable

if TYPE_CHECKING:
    from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer


class Submission:
    """The submission components of one driver or worker. Local mode and clients pass subclasses as `*_type`."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        gcs: GcsAccess,
        liveness: Liveness,
        peers: Peers,
        functions: FunctionTable,
        objects: ObjectAccess,
        borrowing: Borrowing,
        keepers: Keepers,
        callbacks: Callbacks,
        callers: Callable[[], Callers | None],
        checkpoint_of: Callable[[TaskRecord], tuple[str, bytes] | None],
        streams_type: type[StreamManager] = StreamManager,
        submitter_type: type[TaskSubmitter] = TaskSubmitter,
        actors_type: type[ActorSubmitter] = ActorSubmitter,
        canceller_type: type[TaskCanceller] = TaskCanceller,
        copies_type: type[ObjectCopies] = ObjectCopies,
    ) -> None:
        def dispatch() -> None:
            self.submitter.dispatch()

        def on_lease_lost(lease: Lease, reason: str) -> None:
            failures.on_lease_lost(lease, reason)

        def on_peer_states(message: PeerStates) -> None:
            history.on_incarnations(message.incarnations)
            recovery.on_outlook(message.lifetime_s, message.has_losses)
            failures.on_suspects(frozenset(message.suspects))

        def on_stuck(message: messages.CollectGarbage) -> None:
            self.garbage.on_request(message)
            if message.space:
                trimming.on_store_stuck()

        def on_moved(message: messages.ObjectsMoved) -> None:
            trimming.on_trimmed(message)
            copies.on_moved(message, recovery.on_objects_moved)

        def ownership_transfer() -> OwnershipTransfer:
            from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer  # few processes need it

            return OwnershipTransfer(
                runtime,
                raylet,
                gcs,
                liveness,
                peers,
                functions,
                dispatcher,
                logic,
                recovery,
                groups,
                actors,
                copies,
                escapes,
                keepers,
                objects.send_frees,
            )

        def channels_to(worker_id: bytes) -> list[Link]:
            links = [submitter.channels.get(worker_id), *replies.fences.channels_to(worker_id)]
            links += [calls.link for calls in actors.calls.values() if calls.worker_id == worker_id]
            return [link for link in links if link is not None]

        config = runtime.config
        dispatcher = TaskDispatcher(
            TaskTable(),
            config.lease_want_max,
            config.pipeline_depth_max,
            config.pipeline_work_ms * 1000.0,
            config.recall_after_ms * 1000.0,
            runtime.entries,
        )
        self.policy = policy = OwnerPolicy(dispatcher, runtime.entries)
        objects.on_result_stored = policy.on_stored
        objects.kept = KeptResults(runtime.entries, dispatcher.backpressure.stored.by_id)
        retries = Retries(dispatcher, lambda: runtime.config.node_avoid_ms > 0)
        resubmitter = Resubmitter()
        self.reconstruction = logic = Reconstruction(runtime.table, runtime.states, resubmitter, runtime.features)
        objects.copies = copies = copies_type(runtime, raylet, logic, objects.send_frees)
        costs = OwnerCosts(runtime, dispatcher)
        history = OwnerHistory(runtime, raylet, costs)
        unfinished = dispatcher.tasks.by_id.values()
        self.recovery = recovery = Recovery(runtime, raylet, objects, logic, resubmitter, history, unfinished)
        self.streams = streams = streams_type(runtime, objects, borrowing, peers, callbacks, logic, recovery)
        log = TaskLog(runtime, raylet, costs)
        self.task_manager = tasks = TaskManager(
            runtime, objects, borrowing, dispatcher, streams, logic, recovery, history, log, dispatch, policy
        )
        resolver = DependencyResolver(runtime, objects, tasks, logic, recovery, policy)
        self.groups = groups = GroupWatcher(
            runtime, gcs, dispatcher, tasks, lambda cls: self.leases.on_group_created(cls), dispatch
        )
        self.leases = leases = LeaseRequests(runtime, raylet, objects, dispatcher, tasks, logic, groups, dispatch)
        attempts = AttemptCanceller(runtime, raylet, peers, dispatcher)
        copied = CopiedResults(runtime, objects, dispatcher)
        timeouts = TaskTimeouts(runtime, raylet, dispatcher, retries, tasks, logic, copied)
        submitter = submitter_type(
            runtime,
            liveness,
            objects,
            peers,
            dispatcher,
            retries,
            streams,
            tasks,
            logic,
            resolver,
            leases,
            attempts,
            timeouts,
        )
        self.submitter: TaskSubmitter = submitter
        replies = TaskReplies(runtime, raylet, objects, retries, streams, tasks, copied, submitter, on_lease_lost)
        submitter.connect(replies, replies.fences)
        oom = OomRetries(runtime, raylet, tasks, retries, submitter)
        fatal = FatalTasks(runtime, gcs, dispatcher, retries, tasks, dispatch)
        self.failures = failures = WorkerFailures(
            runtime,
            raylet,
            peers,
            dispatcher,
            retries,
            tasks,
            logic,
            recovery,
            groups,
            attempts,
            submitter,
            copied,
            oom,
            fatal,
        )
        self.actors = actors = actors_type(runtime, gcs, liveness, objects, peers, streams, tasks, resolver, raylet)
        reasons = WaitReasons(runtime, submitter, actors, groups)
        self.unfinished_tasks = UnfinishedTasks(runtime, submitter, reasons, log)
        self.garbage = GarbageCollector(runtime, raylet, objects, dispatcher, actors, groups, streams)
        self.canceller = canceller_type(runtime, peers, tasks, attempts, submitter, actors, recovery, gcs)
        self.progress_keeper = ProgressKeeper(runtime, peers, objects, callbacks)
        self.progress_turns = ProgressTurns(runtime, peers, tasks, self.progress_keeper, checkpoint_of)
        self.receipts = receipts = Receipts(runtime, actors)
        self.escapes = escapes = Escapes(
            runtime, raylet, functions, objects, logic, resubmitter, actors, keepers, receipts, tasks.delivered_digests
        )
        for feature in (self.progress_keeper, self.progress_turns, receipts, CallsToParked(runtime, tasks), escapes):
            runtime.features.attach(feature)
        self.trimming = trimming = ContainerTrimming(runtime, raylet, copies, dispatcher.tasks, logic)
        tasks.on_container = trimming.containers.add
        RollCallAnswers(runtime, raylet, liveness, peers, channels_to, callers, escapes.received)
        self.ownership_transfer: Callable[[], OwnershipTransfer] = ownership_transfer

        peers.tasks = dispatcher.tasks.by_id
        peers.on_awaited = submitter.on_awaited
        resubmitter.connect(streams, tasks, submitter, failures, actors)
        objects.recovery = recovery
        objects.reconstruction = logic
        objects.uses = logic.uses
        borrowing.tasks_at = submitter.tasks_at
        costs.lacks_machines = lambda: bool(actors.unfitted or groups.unfitted) or leases.lacks_machines()
        objects.describe = reasons.of_object
        register = raylet.router.register
        register(messages.LeaseGranted, submitter.on_lease_granted)
        raylet.router.register_with_payload(LeaseFenced, replies.fences.on_raylet_message)
        register(messages.LeaseReclaim, oom.on_reclaim)
        register(messages.LeaseHeap, oom.on_measured)
        register(messages.LeaseInfeasible, leases.on_infeasible)
        register(messages.LeaseEnvironmentFailed, leases.on_environment_failed)
        register(messages.WorkerKillNotice, oom.on_kill_announced)
        register(messages.ObjectsMoved, on_moved)
        register(messages.CollectGarbage, on_stuck)
        register(LeaseUnreachable, lambda message: failures.revoke(message.lease_id, "its node can't be reached"))
        register(PeerStates, on_peer_states)
        peers.router.register(messages.CancelObject, lambda link, message: self.canceller.on_cancel_object(message))
