"""Wires up the components of a core, for drivers and workers alike.

Rule: `assemble` builds nothing that belongs to one process. Its constructors read no identity, clock or randomness, and
create no descriptor, timer or thread. So a fork server can build one core for all its workers, which would otherwise
each copy the pages of all that code. `begin` adds the rest.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.base.serialization.codec import set_default_ref_loader
from ftray.base.wire.messages import ClientQuery, ClientReply, ReportAtExit
from ftray.base.wire.queries import Handlers
from ftray.base.wire.wait_queries import Notice, ProcessFacts, ProcessFactsWanted, Spilled
from ftray.gcs.client import GcsClient
from ftray.owner.shell.core import Core
from ftray.owner.shell.rpc import import_paths
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.raylet_client import LogSink, TraceSink
from ftray.owner.shell.runtime.metrics import Reporter
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.wiring import Submission
from ftray.worker.diagnostics import hints
from ftray.worker.diagnostics.wait_facts import FactReporter

if TYPE_CHECKING:
    from ftray.worker.diagnostics.introspection import Introspector

log = logging.getLogger("ftray.worker")


def assemble(runtime: Runtime, session_dir: str, log_sink: LogSink = None, trace_sink: TraceSink = None) -> Core:
    """Creates the components of a driver or worker, without connecting."""
    runtime.reactor.session_dir = runtime.reactor.keyring.session_dir = session_dir
    client = GcsClient(runtime.reactor, [f"unix:{session_dir}/sockets/gcs.sock"], b"")
    core = Core(runtime, GcsAccess(runtime.reactor, client), log_sink=log_sink, trace_sink=trace_sink)
    add_submission(core)
    core.raylet.router.register(ClientQuery, partial(_on_query, core))
    core.raylet.router.register(ReportAtExit, partial(_on_driver_exit, core))
    core.peers.serve(import_paths.GetImportPaths, import_paths.on_query)
    return core


def begin(core: Core, worker_id: bytes, endpoint: str, gcs_client_id: bytes = b"") -> None:
    """Makes an assembled core that of the calling process. Raises OSError."""
    core.runtime.begin(worker_id, endpoint)
    core.gcs.client.rename(gcs_client_id or worker_id)
    Reporter(core.runtime, core.raylet.router, lambda: core.raylet.link)
    set_default_ref_loader(core.objects.ref_loader(None))


def _on_driver_exit(core: Core, message: ReportAtExit) -> None:
    core.objects.error_reports.on_driver_exit()
    core.raylet.send(ClientReply(message.request), msgspec.msgpack.encode(core.tasks_left()))


def _on_query(core: Core, message: ClientQuery) -> None:
    try:
        payload = msgspec.json.encode(_answer(core, message.what, message.arguments))
    except Exception as error:
        log.warning("cannot answer the query %r", message.what, exc_info=True)
        core.raylet.send(ClientReply(message.request, str(error) or type(error).__name__))
    else:
        core.raylet.send(ClientReply(message.request), payload)


def _answer(core: Core, what: str, arguments: dict[str, Any]) -> object:
    handlers = Handlers()
    handlers.register(Notice, lambda query: hints.on_notice(core.objects, query))
    handlers.register(Spilled, lambda query: hints.on_spilled(core.objects, query))
    handlers.register(ProcessFactsWanted, lambda query: _report_facts(core, query))
    return (handlers if what in handlers else introspector(core)).answer(what, arguments)


def _report_facts(core: Core, query: ProcessFactsWanted) -> ProcessFacts:
    reporter = FactReporter(core.runtime, core.objects.watch, core.submitter, core.actors, core.groups)
    if (execution := core.execution) is not None:
        reporter.add_execution(execution.state, execution.events, execution.running_name())
    return reporter.report(query)


def introspector(core: Core) -> Introspector:
    from ftray.worker.diagnostics.introspection import Introspector  # few processes are queried

    return Introspector(
        core.runtime,
        core.objects,
        core.submitter,
        core.actors,
        core.unfinished_tasks,
        core.canceller,
        core.execution,
        core.raylet,
    )


def add_submission(core: Core, **types: Any) -> None:
    """Builds the submission layer of `core`. `types` are the `_type` arguments of `Submission`."""
    built = Submission(
        core.runtime,
        core.raylet,
        core.gcs,
        core.liveness,
        core.peers,
        core.functions,
        core.objects,
        core.borrowing,
        core.keepers,
        core.callbacks,
        core.callers,
        lambda task: core.checkpoints.key_of(task) if core.checkpoints else None,
        **types,
    )
    core.task_manager = built.task_manager
    core.submitter = built.submitter
    core.actors = built.actors
    core.streams = built.streams
    core.groups = built.groups
    core.canceller = built.canceller
    core.leases = built.leases
    core.failures = built.failures
    core.ownership_transfer = built.ownership_transfer
    core.reconstruction = built.reconstruction
    core.recovery = built.recovery
    core.receipts = built.receipts
    core.escapes = built.escapes
    core.policy = built.policy
    core.garbage = built.garbage
    core.trimming = built.trimming
    core.unfinished_tasks = built.unfinished_tasks
    core.progress_keeper = built.progress_keeper
    core.progress_turns = built.progress_turns
