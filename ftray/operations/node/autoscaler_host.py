"""Starts the autoscaler on a head while it leads a cluster that has one.

Role: shell, under the reactor's lock. Without a stored configuration it imports nothing of the autoscaler.

Rule: a head that was started with a configuration pauses the autoscaler until the GCS has that one. A head can lead
seconds before it has joined, and would launch machines with a former image meanwhile.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from ftray.base.wire.internal_errors import FailsAlone
from ftray.exceptions import FtrayError
from ftray.gcs.client import GcsClient
from ftray.gcs.leader import Leader
from ftray.gcs.server import GcsObserver, GcsServer
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import AUTOSCALER, AUTOSCALER_SPEC_KEY
from ftray.gcs.state.tables import Change, Result, kv_key
from ftray.raylet.base.history import HistoryWriter
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services

if TYPE_CHECKING:
    from ftray.autoscaler.provider_calls import CreateProvider
    from ftray.autoscaler.service import AutoscalerService
    from ftray.base.wire.node_queries import GetAutoscalerStatus

log = logging.getLogger("ftray.autoscaler")

SPEC = kv_key(AUTOSCALER, AUTOSCALER_SPEC_KEY)
"""The table key of the cluster's specification."""
RESTART_MS = 2_000.0
STORE_WAIT_MS = 10_000.0


class AutoscalerHost(FailsAlone, GcsObserver):
    def __init__(
        self, server: GcsServer, services: Services, info: NodeInfo, history: HistoryWriter, will_store: bool
    ) -> None:
        self._will_store = will_store
        self._services = services
        self._info = info
        self._history = history
        self.create_provider: CreateProvider | None = None
        """The simulator sets its own."""
        self._leader: Leader | None = None
        self._service: AutoscalerService | None = None
        self._failure = ""
        self.attach(server)

    def attach(self, server: GcsServer) -> None:
        """Follows this server. Any earlier one is closed."""
        self._server = server
        server.observe(self)
        server.replica.on_change(self._on_changes)

    async def store(self, gcs: GcsClient, plain: dict[str, Any]) -> None:
        """Stores the configuration that this head was started with. Raises FtrayError."""
        import msgspec

        from ftray.autoscaler import records
        from ftray.autoscaler.spec import ClusterSpec

        try:
            stored = records.StoredSpec(msgspec.convert(plain, ClusterSpec))
        except ValueError as error:
            raise FtrayError(f"invalid configuration of the autoscaler: {error}") from None
        if not self._info.address:
            raise FtrayError("a head with an autoscaler needs a port, at which its nodes join")
        results: list[Result] = []

        def on_result(result: Result) -> None:
            results.append(result)
            self._will_store = False
            if self._service is not None:
                self._service.resume()

        with self._services.locked():
            records.check_replacement(self._server.replica.state.store.kv.values(), stored.spec)
            gcs.command(KvPut(AUTOSCALER, records.SPEC_KEY, records.encode(stored)), on_result)
        if await self._services.wait_until(lambda: results, STORE_WAIT_MS) and not results[0].ok:
            raise FtrayError(f"the GCS refused the configuration of the autoscaler: {results[0].message}")

    def on_query(self, query: Query[GetAutoscalerStatus]) -> None:
        if self._service is not None:
            query.reply(self._service.status())
        else:
            query.fail("no head leads" if self._leader is None else self._failure or "the cluster has no autoscaler")

    def on_leading(self, leader: Leader | None) -> None:
        self._stop()
        self._leader = leader
        self._failure = ""
        self._start()

    def _on_changes(self, changes: Sequence[Change]) -> None:
        if self._service is not None:
            self._service.on_changes(changes)
        elif self._leader is not None and SPEC in self._server.replica.state.store.kv and not self._failure:
            self._server.reactor.call_later(0, self._start)

    def _start(self) -> None:
        if self._service is None and self._leader is not None and SPEC in self._server.replica.state.store.kv:
            from ftray.autoscaler.service import AutoscalerService

            self._service = AutoscalerService(
                self._server,
                self._leader,
                self._services,
                self._info,
                self._history,
                self.create_provider,
                self._on_failed,
                is_paused=self._will_store,
            )
            self._service.start()

    def _stop(self) -> None:
        service, self._service = self._service, None
        if service is not None:
            service.close()

    def _on_failed(self, reason: str) -> None:
        if (failure := f"the autoscaler has stopped, and will be restarted: {reason}") != self._failure:
            log.warning("%s", failure)
        self._failure = failure
        self._stop()
        self._server.reactor.call_later(RESTART_MS, self._start)
