"""Wires up the components of a core, for drivers and workers alike."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.gcs.client import GcsClient
from ftray.serialization.codec import set_default_ref_loader
from ftray.wire.messages import (
    AskClient,
    CancelTask,
    ClientAnswer,
    CreateActor,
    EndInOrder,
    ExitWorker,
    Inherit,
    OwnerGone,
    PeerPong,
    RecallTasks,
    StreamRead,
    WorkerAssigned,
)
from ftray.wire.reactor import Link
from ftray.worker.core import Core
from ftray.worker.execution.cpu_release import Lending
from ftray.worker.rpc import recent_exports
from ftray.worker.rpc.gcs_access import GcsAccess
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.assembly import Submission

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

log = logging.getLogger("ftray.worker")


def assemble(runtime: Runtime, session_dir: str) -> Core:
    """Creates the components of a driver or worker, without connecting."""
    client = GcsClient(runtime.reactor, [f"unix:{session_dir}/sockets/gcs.sock"], runtime.worker_id)
    core = Core(runtime, GcsAccess(runtime.reactor, client))
    add_submission(core)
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


def attach_executor(core: Core, executor: Executor) -> None:
    """Connects a worker's executor to the lower layers."""
    core.executor = executor
    lending = Lending(core)
    core.objects.block_in_task = partial(lending.block, executor)

    def on_end_in_order(message: EndInOrder) -> None:
        executor.ending.hands_over = True

    def on_inherit(link: Link, message: Inherit, payload: bytes | bytearray) -> None:
        core.ownership_transfer().take_up(bytes(payload))
        executor.replies.stays = True
        executor.pending.append((None, ExitWorker("no process holds its predecessor's objects any more"), b""))
        executor.wake()

    raylet, peers = core.raylet.router, core.peers.router
    raylet.register_raw(Inherit, on_inherit)
    raylet.register(OwnerGone, lambda message: executor.cancels.abandon(message.owner))
    raylet.register(EndInOrder, on_end_in_order)
    for kind in (WorkerAssigned, CreateActor, ExitWorker):
        raylet.register_raw(kind, lambda link, message, payload: executor.from_raylet(message, bytes(payload)))
    peers.register(PeerPong, lending.answered)
    peers.register(StreamRead, executor.replies.generators.told)
    peers.register_raw(RecallTasks, lambda link, message, _: executor.recall(link.peer.worker_id, message.task_ids))
    peers.register_raw(CancelTask, lambda link, message, _: executor.cancels.take(message, link.peer.worker_id))


def add_submission(core: Core, **types: Any) -> None:
    """Builds the submission layer of `core`. `types` are the `_type` arguments of `Submission`."""
    built = Submission(
        core.runtime, core.raylet, core.gcs, core.liveness, core.peers, core.functions, core.objects, core.borrowing,
        core.callbacks, **types,
    )  # fmt: skip
    core.outcomes, core.submitter, core.actors = built.outcomes, built.submitter, built.actors
    core.streams, core.groups, core.canceller = built.streams, built.groups, built.canceller
    core.leases, core.failures, core.ownership_transfer = built.leases, built.failures, built.ownership_transfer
    core.reconstruction, core.recovery = built.reconstruction, built.recovery
