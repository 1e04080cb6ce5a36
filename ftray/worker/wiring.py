"""Builds the components that run tasks and host an actor, lowest first, and registers their message handlers.

Role: wiring, in workers. No component refers to `Execution`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from ftray.base import system
from ftray.base.serialization.package_versions import module_name_of
from ftray.base.wire import messages
from ftray.base.wire.durable_calls import split_key
from ftray.base.wire.fence_messages import LeaseSettled, SettleLease
from ftray.base.wire.task_messages import PauseOutput
from ftray.owner.features import Feature
from ftray.owner.shell.objects.waste_hints import LIBRARIES
from ftray.owner.shell.owner import Owner
from ftray.store.scoreboard import Scoreboard
from ftray.worker.actor_host.host import ActorHost
from ftray.worker.actor_host.idleness import Idleness
from ftray.worker.actor_host.permits import PermitService
from ftray.worker.actor_host.startup import ActorStartup, LoadArguments
from ftray.worker.execution.arguments import ArgumentLoader
from ftray.worker.execution.attempt_clock import AttemptClock
from ftray.worker.execution.attempt_reports import AttemptReports
from ftray.worker.execution.awaits import Awaits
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


class Execution(Feature):
    """The executing components of one worker. Built in its main thread, and attached to its owner.

    The features above supply `start_tracing`, `start_durable`, `hand_over`, which leaves this worker's objects to a
    successor, and `around_hook`, which encloses the user's setup hook."""

    def __init__(
        self,
        owner: Owner,
        output: OutputCapture,
        scoreboard: Scoreboard | None,
        start_tracing: Callable[[Execution], None],
        start_durable: Callable[[Execution, messages.ActorCreation, LoadArguments], ActorMode],
        hand_over: Callable[[Execution], None],
        around_hook: Callable[[], AbstractContextManager[None]],
    ) -> None:
        runtime = owner.runtime
        raylet = owner.raylet
        gcs = owner.gcs
        liveness = owner.liveness
        peers = owner.peers
        objects = owner.objects
        callbacks = owner.callbacks
        submitter = owner.submitter
        actors = owner.actors

        def return_task(reason: str) -> NoReturn:
            replies.send_leaving(runner.current()[0])
            state.retire(reason)
            shutdown.exit()

        def report() -> None:
            owner.unfinished_tasks.report_exit()
            libraries.report()

        def on_prepare_exit(message: messages.PrepareExit) -> None:
            shutdown.graceful = True

        def on_settle(message: SettleLease) -> None:
            replies.when_settled(lambda: raylet.send(LeaseSettled(message.lease_id)))

        self.receiver = receiver = TaskReceiver(runtime, liveness, output, scoreboard)
        self.state = state = WorkerState(receiver.wake)
        libraries = LibraryWatch(runtime, state, raylet, return_task)
        self.functions = functions = FunctionCache(runtime, owner.functions, callbacks)
        self.events = events = TaskEvents(runtime.config.task_events_max, functions.task_name)
        self._reports = AttemptReports(runtime, state, owner.task_manager.costs)
        self.cpu = cpu = CpuRelease(runtime, state, receiver, events, raylet, peers, self._reports)
        self.owned = owned = OwnedState(runtime, state, receiver, raylet, gcs, objects, submitter, actors)
        self.replies = replies = ReplySender(runtime, state, receiver, owned, events)
        clock = AttemptClock()
        pauses = OutputPauses(runtime, state, receiver)
        peers.router.register(PauseOutput, lambda link, message: pauses.on_request(message))
        generators = GeneratorRunner(runtime, state, receiver, replies, cpu, objects, liveness, clock, pauses)
        results = ResultWriter(runtime, state, replies, generators, objects, liveness)
        self._arguments = arguments = ArgumentLoader(runtime, objects, receiver.pending, events)
        deferred = DeferredCalls(runtime, state, receiver, objects)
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
            partial(hand_over, self),
            report,
        )
        directory = WorkerDirectory(runtime)
        self._awaits = Awaits(runtime, state, objects, cpu)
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
            self._awaits,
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
            owner.canceller,
            deferred,
        )
        setup = JobSetup(
            runtime,
            raylet,
            functions,
            output,
            libraries,
            directory,
            receiver.post,
            partial(start_tracing, self),
            around_hook,
        )
        self.host = host = ActorHost(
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
            partial(start_durable, self),
            peers,
            scoreboard,
        )
        PermitService(runtime, state, receiver, replies, peers)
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
        router.register_with_payload(messages.CreateActor, receiver.on_create_actor)
        from_peers = peers.router
        from_peers.register(messages.PeerPong, lambda link, message: cpu.on_pong(message))
        from_peers.register(messages.RecallTasks, lambda link, message: cpu.on_recall(message))
        from_peers.register(messages.StreamRead, lambda link, message: generators.on_stream_read(message))
        from_peers.register(messages.CancelTask, lambda link, message: cancels.on_cancel(message, link.peer.worker_id))
        runtime.features.attach(self)

    def block_task(self, waiter: Any, timeout_s: float | None, object_ids: Iterable[bytes] | None) -> bool:
        return self.cpu.block(waiter, timeout_s, object_ids)

    def on_awaited(self, object_id: bytes) -> None:
        self._awaits.add(object_id)

    def upcoming_arguments(self) -> Iterable[bytes]:
        return self._arguments.upcoming()

    def user_function(self, call: messages.PushTask | messages.PushActorTask) -> str:
        loaded = self.functions.loaded
        code = loaded.get(call.function_id) if isinstance(call, messages.PushTask) else self.state.actor_class
        return "" if module_name_of(code).startswith(LIBRARIES) else split_key(self.functions.task_name(call))[0]

    def on_reply_allowed(self, token: Any) -> None:
        self.replies.on_registered(token)

    def before_cost_report(self) -> None:
        self._reports.hand_over()

    def on_node_dead(self, node_id: bytes, why: str) -> None:
        self.receiver.on_node_dead(node_id, why)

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
