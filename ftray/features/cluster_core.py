"""The core of a driver or worker on a cluster, and its answers to the queries of its node.

Role: wiring. Like `Owner`, it is built before it belongs to a process.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.base.config import Config
from ftray.base.wire.messages import ClientQuery, ClientReply, ReportAtExit
from ftray.base.wire.queries import Handlers
from ftray.base.wire.wait_queries import Notice, ProcessFacts, ProcessFactsWanted, Spilled
from ftray.features.core import Core
from ftray.gcs.client import GcsClient
from ftray.owner.shell.owner import Parts
from ftray.owner.shell.rpc import import_paths
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.raylet_client import LogSink, TraceSink
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.diagnostics import hints
from ftray.worker.diagnostics.wait_facts import FactReporter

if TYPE_CHECKING:
    from ftray.worker.diagnostics.introspection import Introspector

log = logging.getLogger("ftray.worker")


class ClusterCore(Core):
    def __init__(
        self,
        config: Config,
        token: bytes,
        cluster_id: bytes,
        is_driver: bool,
        session_dir: str,
        tls_dir: str = "",
        log_sink: LogSink = None,
        trace_sink: TraceSink = None,
    ) -> None:
        runtime = Runtime(self, config, token, cluster_id, is_driver, tls_dir)
        runtime.reactor.session_dir = runtime.reactor.keyring.session_dir = session_dir
        client = GcsClient(runtime.reactor, [f"unix:{session_dir}/sockets/gcs.sock"], b"")
        super().__init__(runtime, GcsAccess(runtime.reactor, client), Parts(), log_sink, trace_sink)
        self.raylet.router.register(ClientQuery, partial(_on_query, self))
        self.raylet.router.register(ReportAtExit, partial(_on_driver_exit, self))
        self.peers.serve(import_paths.GetImportPaths, import_paths.on_query)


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
