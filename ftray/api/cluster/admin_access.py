"""Connects admin clients to the cluster of this process's session.

Role: shell. In local mode, a stand-in reads the GCS tables of this process. In a client, one asks the proxy.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from ftray.base.wire.node_calls import NodeReply
from ftray.base.wire.queries import NodeQuery
from ftray.driver.local.core import LocalCore
from ftray.features.core import Core
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import TIMEOUT_S, ClusterAddress, ClusterConnection, Tables


def session_connection(core: Core, timeout_s: float = TIMEOUT_S) -> ClusterConnection:
    """A new connection, which the caller closes."""
    if isinstance(core, LocalCore):
        return _LocalConnection(core)
    if core.is_client:
        return _ProxiedConnection(core, timeout_s)
    runtime = core.runtime
    session_dir = runtime.raylet_endpoint.removeprefix("unix:").rpartition("/sockets/")[0]
    node = {"node_id": runtime.node_id.hex(), "raylet_endpoint": runtime.raylet_endpoint, "session_dir": session_dir}
    with runtime.lock:
        heads = tuple(core.gcs.client.endpoints)
    return ClusterConnection(ClusterAddress(heads, runtime.token, node, runtime.reactor.tls_dir), timeout_s)


def _ask_connection(core: Core, timeout_s: float, method: str, arguments: Any, options: Any) -> Any:
    """Runs in a client's proxy. The answer comes with the heads, which a connection knows only after a request."""
    with session_connection(core, timeout_s) as connection:
        return getattr(connection, method)(*arguments, **options), connection.heads()


def _proxied(method: str) -> Any:
    def ask(connection: _ProxiedConnection, *arguments: Any, **options: Any) -> Any:
        return connection.forward(method, arguments, options)

    return ask


class _ProxiedConnection(ClusterConnection):
    command = _proxied("command")
    read = _proxied("read")
    read_all = _proxied("read_all")
    read_tables = _proxied("read_tables")
    ask = _proxied("ask")
    why_no_leader = _proxied("why_no_leader")

    def __init__(self, core: Core, timeout_s: float) -> None:
        self.address = ClusterAddress(tuple(core.gcs.client.endpoints), b"")
        self.timeout_s = timeout_s
        self._core = core
        self._heads: tuple[str, tuple[str, ...]] = "", ()

    def forward(self, *request: Any) -> Any:
        answer, heads = self._core.on_cluster(_ask_connection, self._core, self.timeout_s, *request)
        if heads[0]:
            self._heads = heads
        return answer

    def heads(self) -> tuple[str, tuple[str, ...]]:
        return self._heads

    def close(self) -> None:
        """Does nothing: the proxy has closed its links."""


class _LocalConnection(ClusterConnection):
    """Read-only."""

    def __init__(self, core: LocalCore) -> None:
        self.address = ClusterAddress((), b"")
        self.timeout_s = TIMEOUT_S
        self._core = core

    def read_all(self, table: Table, cached: bool = False, prefix: bytes = b"") -> dict[bytes, Any]:
        with self._core.runtime.lock:
            records = getattr(self._core.gcs.state.store, table.value)
            return {key: record for key, record in records.items() if key.startswith(prefix)}

    def read(self, table: Table, key: bytes, cached: bool = False) -> Any:
        return self.read_all(table, prefix=key).get(key)

    def read_tables(self, tables: Sequence[Table], timeout_s: float | None = None) -> tuple[Tables, str]:
        return {table: self.read_all(table) for table in tables}, ""

    def heads(self) -> tuple[str, tuple[str, ...]]:
        return "", ()

    def ask(self, queries: Sequence[tuple[str, NodeQuery[Any]]], *timeouts: Any, **more: Any) -> list[NodeReply[Any]]:
        """Raises FtrayError for a query that needs a real node."""
        ask_node = self._core.ask_node
        return [NodeReply(x, "", msgspec.json.encode(ask_node(x.what, x.wire_arguments()))) for _, x in queries]

    def close(self) -> None:
        """Does nothing: there is no link."""
