"""Builds the components that run tasks and host an actor, lowest first, and registers their message handlers.

Role: wiring, in workers. No component refers to `Execution`.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn

from ftray.base import system
from ftray.base.serialization.package_versions import module_name_of
from ftray.base.wire import messages
from ftray.base.wire.durable_calls import split_key
from ftray.base.wire.fence_messages import LeaseSettled, SettleLease
from ftray.base.wire.task_messages import PauseOutput
from ftray.features.durable.caller.keeping import Keepers, KeptReferences
from ftray.features.durable.caller.receipts import Receipts
from ftray.features.succession.worker.crashed_callers import CrashedCallers
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.waste_hints import LIBRARIES
from ftray.owner.shell.rpc.function_table import FunctionTable
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.cancellation import TaskCanceller
from ftray.owner.shell.submission.costs import OwnerCosts
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.store.scoreboard import Scoreboard
from ftray.worker.actor_host.host import ActorHost
from ftray.worker.actor_host.idleness import Idleness
from ftray.worker.actor_host.startup import ActorStartup, LoadArguments
from ftray.worker.actor_host.turns import TurnKeeper
from ftray.worker.execution.arguments import ArgumentLoader
from ftray.worker.execution.attempt_clock import AttemptClock
from ftray.worker.execution.attempt_reports import AttemptReports
from ftray.worker.execution.cancellation import CancelHandler
from ftray.worker.execution.cpu_release import CpuRelease
from ftray.worker.execution.deferred_calls import DeferredCalls
from ftray.worker.execution.directory import WorkerDirectory
from ftray.worker.execution.environment import JobSetup
from ftray.worker.execution.executor import Executor
from ftray.worker.execution.functions import FunctionCache
from ftray.worker.execution.generators import GeneratorRunner
from ftray.worker.execution.libraries import LibraryWatch
from ftray.worker.execution.migration import Migration
from ftray.worker.execution.output_pauses import OutputPauses
from ftray.worker.execution.owned_state import OwnedState
from ftray.worker.execution.printing import OutputCapture
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.results import ResultWriter
from ftray.worker.execution.shutdown import Shutdown
from ftray.worker.execution.state import ActorMode, WorkerState
from ftray.worker.execution.task_events import TaskEvents
from ftray.worker.execution.task_interrupts import TaskInterrupts
from ftray.worker.execution.task_runner import TaskRunner
from ftray.worker.execution.usage_meter import UsageMeter

if TYPE_CHECKING:
    from ftray.base.wire import query_answers
    from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer

log = logging.getLogger("ftray.worker")


class Execution:
    """The executing components of one worker. Built in its main thread."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        gcs: GcsAccess,
        liveness: Liveness,
        peers: Peers,
        function_table: FunctionTable,
        objects: ObjectAccess,
        callbacks: Callbacks,
        submitter: TaskSubmitter,
        actors: ActorSubmitter,
        canceller: TaskCanceller,
        ownership_transfer: Callable[[], OwnershipTransfer],
        output: OutputCapture,
        report_tasks: Callable[[], None],
        keepers: Keepers,
        receipts: Receipts,
        groups: GroupWatcher,
        costs: OwnerCosts,
        scoreboard: Scoreboard | None,
    ) -> None:
        def start_tracing() -> None:
            from ftray.features.tracing import trace_worker  # few jobs are traced

            trace_worker(runtime, raylet, functions.task_name)

        def start_durable(spec: messages.ActorCreation, load: LoadArguments) -> ActorMode:
            from ftray.features.durable.actor.startup import Submitters, start_durable  # few actors are durable

            kept = KeptReferences(runtime, peers, keepers, state.actor_id)
            submitters = Submitters(function_table, submitter, actors, canceller, groups, receipts)
            return start_durable(
                runtime, host, receiver, replies, objects, raylet, gcs, liveness, peers, kept, submitters, spec, load
            )

        def return_task(reason: str) -> NoReturn:
            replies.send_leaving(runner.current()[0])
            state.retire(reason)
            shutdown.exit()

        def user_function(call: messages.PushTask | messages.PushActorTask) -> str:
            code = functions.loaded.get(call.function_id) if isinstance(call, messages.PushTask) else state.actor_class
            return "" if module_name_of(code).startswith(LIBRARIES) else split_key(functions.task_name(call))[0]

        def report() -> None:
            report_tasks()
            libraries.report()

        def on_prepare_exit(message: messages.PrepareExit) -> None:
            shutdown.graceful = True

        def on_settle(message: SettleLease) -> None:
            replies.when_settled(lambda: raylet.send(LeaseSettled(message.lease_id)))

        def on_inherit(message: messages.BecomeSuccessor, payload: bytes) -> None:
            try:
                ownership_transfer().restore(message, payload)
            except (pickle.UnpicklingError, EOFError, ValueError) as error:  # No raylet has looked inside the payload.
                log.error("a successor cannot read the state of its predecessor: %r", error)
                system.exit_now(1)
            state.lingers = True
            receiver.post(messages.ExitWorker("no process holds its predecessor's objects any more"))

        self.receiver = receiver = TaskReceiver(runtime, liveness, output, scoreboard)
        self.state = state = WorkerState(receiver.wake)
        libraries = LibraryWatch(runtime, state, raylet, return_task)
        self.functions = functions = FunctionCache(runtime, function_table, callbacks)
        self.events = events = TaskEvents(runtime.config.task_events_max, functions.task_name)
        self.cpu = cpu = CpuRelease(
            runtime, state, receiver, events, raylet, peers, AttemptReports(runtime, state, costs)
        )
        self.owned = owned = OwnedState(runtime, state, receiver, raylet, gcs, objects, submitter, actors)
        self.replies = replies = ReplySender(runtime, state, receiver, owned, events)
        clock = AttemptClock()
        pauses = OutputPauses(runtime, state, receiver)
        peers.router.register(PauseOutput, lambda link, message: pauses.on_request(message))
        generators = GeneratorRunner(runtime, state, receiver, replies, cpu, objects, liveness, clock, pauses)
        results = ResultWriter(runtime, state, replies, generators, objects, liveness)
        arguments = ArgumentLoader(runtime, objects, receiver.pending, events)
        objects.waste.user_function = user_function
        deferred = DeferredCalls(runtime, state, receiver, objects)
        self.callers = CrashedCallers(runtime, state, receiver, objects)
        migration = Migration(runtime, state, receiver)
        self.shutdown = shutdown = Shutdown(
            runtime,
            state,
            receiver,
            replies,
            owned,
            migration,
            functions,
            events,
            output,
            raylet,
            submitter.leave,
            lambda: ownership_transfer().hand_over(receiver.callers, owned.leaves_pins()),
            report,
        )
        directory = WorkerDirectory(runtime)
        self.runner = runner = TaskRunner(
            runtime,
            state,
            functions,
            arguments,
            results,
            replies,
            output,
            shutdown.install,
            clock,
            libraries,
            directory,
        )
        interrupts = TaskInterrupts(runtime, state, (TaskRunner.run.__code__, GeneratorRunner.run.__code__))
        cancels = CancelHandler(
            runtime,
            state,
            receiver,
            replies,
            generators,
            owned,
            interrupts,
            functions,
            raylet,
            peers,
            canceller,
            deferred,
        )
        setup = JobSetup(runtime, raylet, functions, output, libraries, directory, receiver.post, start_tracing)
        host = ActorHost(
            runtime,
            state,
            receiver,
            arguments,
            results,
            replies,
            generators,
            deferred,
            callbacks,
            shutdown.force_exit,
            output,
        )
        startup = ActorStartup(
            runtime,
            host,
            functions,
            arguments,
            replies,
            output,
            objects,
            raylet,
            libraries,
            directory,
            start_durable,
            peers,
            scoreboard,
        )
        TurnKeeper(runtime, state, receiver, replies, peers)
        self._idleness = Idleness(state, events, submitter.table.by_id, runtime.reactor)
        self._meter = UsageMeter(runtime, state, functions, raylet, events)
        self.executor = Executor(
            runtime,
            state,
            receiver,
            runner,
            results,
            replies,
            owned,
            setup,
            migration,
            shutdown,
            deferred,
            startup.create_actor,
            self._idleness.may_move,
            self._meter,
            pauses,
        )

        interrupts.install()
        runtime.add_lock(receiver.reactor.lock)
        router = raylet.router
        router.register(messages.WorkerAssigned, setup.on_assigned)
        router.register(messages.ExitWorker, self.executor.on_exit_request)
        router.register(messages.LeaseOwnerDied, lambda message: cancels.on_owner_dead(message.owner))
        router.register(SettleLease, on_settle)
        router.register(messages.PrepareExit, on_prepare_exit)
        router.register_with_payload(messages.BecomeSuccessor, on_inherit)
        router.register_with_payload(messages.CreateActor, receiver.on_create_actor)
        from_peers = peers.router
        from_peers.register(messages.PeerPong, lambda link, message: cpu.on_pong(message))
        from_peers.register(messages.RecallTasks, lambda link, message: cpu.on_recall(message))
        from_peers.register(messages.StreamRead, lambda link, message: generators.on_stream_read(message))
        from_peers.register(messages.CancelTask, lambda link, message: cancels.on_cancel(message, link.peer.worker_id))

    def usage(self) -> query_answers.LoneTask:
        return self._meter.answer()

    def running_name(self) -> str | None:
        running = self.state.running
        return None if running is None else self.functions.task_name(running)

    def started_ms(self) -> dict[str, int]:
        origin_s = system.wall_time() - system.perf_counter()
        return {task_id.hex(): int((origin_s + at) * 1e3) for task_id, at in self.state.started.copy().items()}

    def recent_events(self, limit: int) -> list[dict[str, Any]]:
        return self.events.rows(limit)

    def spans(self, since_s: float) -> list[tuple[str, float, float, str, str]]:
        """The spans for the task stream: the waits and fetches after a Unix time, and the unfinished runs."""
        found = self.events.pauses(since_s)
        running = self.state.running
        now_s = system.wall_time()
        for task_id, start_ms in self.started_ms().items():
            push = running if running is not None and running.task_id.hex() == task_id else None
            kind = "repeated" if push and push.attempt else "running"
            name = push and self.functions.task_name(push)
            found.append((kind, start_ms / 1e3, now_s, name or "", task_id))
        return found

    def idleness(self) -> query_answers.Idleness:
        return {"since_s": self._idleness.since_s(), "lossless": self._idleness.is_lossless()}
