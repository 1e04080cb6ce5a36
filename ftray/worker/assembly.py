"""Wires up the components of a core, for drivers and workers alike."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from ftray.gcs.client import GcsClient
from ftray.ownership.reconstruction import Reconstruction
from ftray.serialization.codec import set_default_ref_loader
from ftray.wire.messages import (
    AskClient,
    CancelObject,
    CancelTask,
    ClientAnswer,
    CreateActor,
    EndInOrder,
    ExitWorker,
    Inherit,
    LeaseEnvironmentFailed,
    LeaseGranted,
    LeaseInfeasible,
    LeaseReclaim,
    ObjectsMoved,
    OwnerGone,
    PeerPong,
    RecallTasks,
    StreamRead,
    WorkerAssigned,
    WorkerDoomed,
)
from ftray.wire.node_messages import LeaseCutOff, PeerStates
from ftray.wire.reactor import Link
from ftray.worker.core import Core
from ftray.worker.execution.cpu_release import Lending
from ftray.worker.rpc import recent_exports
from ftray.worker.rpc.gcs_access import GcsAccess
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.actor_submitter import ActorClient
from ftray.worker.submission.cancellation import Canceller
from ftray.worker.submission.placement_groups import Groups
from ftray.worker.submission.recovery import Recovery
from ftray.worker.submission.resubmission import Resubmitter
from ftray.worker.submission.runtime_envs import environment_failed
from ftray.worker.submission.streams import Streams
from ftray.worker.submission.task_manager import Outcomes
from ftray.worker.submission.task_submitter import Submitter
from ftray.worker.submission.wait_reasons import describe

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

log = logging.getLogger("ftray.worker")


def assemble(runtime: Runtime, session_dir: str) -> Core:
    """Creates the components of a driver or worker, without connecting."""
    client = GcsClient(runtime.reactor, [f"unix:{session_dir}/sockets/gcs.sock"], runtime.worker_id)
    core = Core(runtime, GcsAccess(runtime.reactor, client))
    core.outcomes = Outcomes(core)
    core.submitter = Submitter(core)
    core.streams = Streams(core)
    core.actors = ActorClient(core)
    core.canceller = Canceller(core)
    assemble_recovery(core)
    core.groups = Groups(core)
    route_to_submission(core)
    for router in (core.raylet.router, core.peers.router):
        router.register_raw(AskClient, partial(_on_query, core))
    set_default_ref_loader(core.objects.ref_loader(None))
    return core


def _on_query(core: Core, link: Link, message: AskClient, payload: bytes | bytearray) -> None:
    if message.what == recent_exports.QUESTION:
        core.functions.on_query(link, message)
        return
    from ftray.worker.diagnostics.introspection import answer

    try:
        payload = msgspec.json.encode(answer(core, message.what, message.arguments))
    except Exception as error:
        log.warning("cannot answer the query %r", message.what, exc_info=True)
        link.send(ClientAnswer(message.request, str(error) or type(error).__name__))
        return
    link.send(ClientAnswer(message.request), payload)


def route_to_submission(core: Core) -> None:
    """Registers the submission layer's message handlers."""
    submitter, router = core.submitter, core.raylet.router

    def on_inherit(link: Link, message: Inherit, payload: bytes | bytearray) -> None:
        from ftray.worker.submission.ownership_transfer import take_up  # hardly any worker needs it

        take_up(core, bytes(payload))

    router.register(LeaseGranted, lambda message: submitter.granted(message))
    router.register(LeaseReclaim, lambda message: submitter.reclaim(message.lease_id))
    router.register(LeaseInfeasible, submitter.infeasible)
    router.register(LeaseEnvironmentFailed, partial(environment_failed, core))
    router.register(LeaseCutOff, lambda message: submitter.cut_off(message.lease_id, "its node can't be reached"))
    router.register(WorkerDoomed, submitter.oom.doomed)
    router.register(PeerStates, lambda message: submitter.on_suspects(frozenset(message.suspects)))
    router.register(ObjectsMoved, core.recovery.on_objects_moved)
    router.register_raw(Inherit, on_inherit)
    core.peers.router.register(CancelObject, core.canceller.asked)


def attach_executor(core: Core, executor: Executor) -> None:
    """Connects a worker's executor to the lower layers."""
    core.executor = executor
    lending = Lending(core)
    core.objects.block_in_task = partial(lending.block, executor)

    def on_end_in_order(message: EndInOrder) -> None:
        executor.ending.hands_over = True

    raylet, peers = core.raylet.router, core.peers.router
    raylet.register(OwnerGone, lambda message: executor.cancels.abandon(message.owner))
    raylet.register(EndInOrder, on_end_in_order)
    for kind in (WorkerAssigned, CreateActor, ExitWorker):
        raylet.register_raw(kind, lambda link, message, payload: executor.from_raylet(message, bytes(payload)))
    peers.register(PeerPong, lending.answered)
    peers.register(StreamRead, executor.replies.generators.told)
    peers.register_raw(RecallTasks, lambda link, message, _: executor.recall(link.peer.worker_id, message.task_ids))
    peers.register_raw(CancelTask, lambda link, message, _: executor.cancels.take(message, link.peer.worker_id))


def assemble_recovery(core: Core) -> None:
    """Adds recovery to a core that has its object and task components."""
    tasks = Resubmitter(core.submitter, core.actors, core.canceller, core.outcomes, core.streams)
    core.reconstruction = Reconstruction(core.runtime.table, core.runtime.states, tasks)
    core.recovery = Recovery(
        core.reconstruction, core.runtime.states, tasks, core.objects, core.raylet, core.runtime.reactor,
        lambda: core.runtime.config.lineage_bytes_max, core.runtime.flush,
    )  # fmt: skip
    core.objects.recovery, core.objects.reconstruction = core.recovery, core.reconstruction
    core.objects.describe = partial(describe, core)
