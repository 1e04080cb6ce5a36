"""Builds a worker with its features, and runs it.

Role: wiring. The fork server calls `prepare` once, and `worker_main` in each child.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from ftray.base import system
from ftray.base.wire.messages import ActorCreation, BecomeSuccessor, ExitWorker
from ftray.features.cluster_core import ClusterCore
from ftray.features.core import Core
from ftray.features.current_core import set_core
from ftray.features.durable.caller.keeping import KeptReferences
from ftray.features.succession.worker.crashed_callers import CrashedCallers
from ftray.gcs.state.namespaces import CHECKPOINT_JOBS
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.runtime import log_delivery
from ftray.owner.shell.runtime.start import WorkerStart
from ftray.store.private_maps import libc
from ftray.worker import main
from ftray.worker.actor_host.startup import LoadArguments
from ftray.worker.execution.state import ActorMode
from ftray.worker.main import prepare_libraries as prepare_libraries
from ftray.worker.wiring import Execution

log = logging.getLogger("ftray.worker")

_prepared: dict[tuple[object, ...], Core] = {}


def _arguments(start: WorkerStart) -> tuple[object, ...]:
    return start.config, start.token, start.cluster_id, start.tls_dir, start.session_dir


def _build(start: WorkerStart) -> Core:
    return ClusterCore(start.config, start.token, start.cluster_id, False, start.session_dir, start.tls_dir)


def prepare(start: WorkerStart) -> None:
    """Builds the core in the fork server, for all workers that get the same arguments as this one."""
    _prepared[_arguments(start)] = _build(start)
    libc()  # for the scoreboard


def worker_main(start: WorkerStart) -> None:
    """Runs a worker; never returns."""
    output = main.set_up_process(start)
    if system.owns_interpreter:
        log_delivery.install()
    core = _prepared.get(_arguments(start)) or _build(start)
    scoreboard = main.begin(core, start)
    core.execution = execution = Execution(
        core,
        output,
        scoreboard,
        partial(_start_tracing, core),
        partial(_start_durable, core),
        partial(_hand_over, core),
        partial(_watch_setup_hook, core),
    )
    core.callers = CrashedCallers(core.runtime, execution.state, execution.receiver, core.objects)
    core.raylet.router.register_with_payload(BecomeSuccessor, partial(_become_successor, core, execution))
    set_core(core)
    main.run(core, execution, start)


def _start_tracing(core: Core, execution: Execution) -> None:
    from ftray.features.tracing import trace_worker

    trace_worker(core.runtime, core.raylet, execution.functions.task_name)


@contextmanager
def _watch_setup_hook(core: Core) -> Iterator[None]:
    """In a job with checkpoints, the hook's files count for all calls of this worker."""
    what = "reading the job's checkpoint directory"
    if ask_gcs(core, what, core.gcs.read_kv, CHECKPOINT_JOBS, core.runtime.job_id) is None:
        yield
        return
    from ftray.features.checkpoints.session import checkpoints_of

    tracer = checkpoints_of(core).tracer
    tracer.prepare(watches=True)
    yield
    tracer.keep_files()


def _start_durable(core: Core, execution: Execution, spec: ActorCreation, load: LoadArguments) -> ActorMode:
    from ftray.features.durable.actor.startup import start_durable

    kept = KeptReferences(core.runtime, core.peers, core.durable_borrowers, execution.state.actor_id)
    return start_durable(core, execution, core.receipts, core.repetitions, kept, spec, load)


def _hand_over(core: Core, execution: Execution) -> None:
    core.ownership_transfer().hand_over(execution.receiver.callers, execution.owned.leaves_pins())


def _become_successor(core: Core, execution: Execution, message: BecomeSuccessor, payload: bytes) -> None:
    try:
        core.ownership_transfer().restore(message, payload)
    except (pickle.UnpicklingError, EOFError, ValueError) as error:  # No raylet has looked inside the payload.
        log.error("a successor cannot read the state of its predecessor: %r", error)
        system.exit_now(1)
    execution.state.lingers = True
    execution.receiver.post(ExitWorker("no process holds its predecessor's objects any more"))
