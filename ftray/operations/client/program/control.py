"""A client's access to the GCS, through its proxy's.

Role: shell, under the runtime's lock. Requests keep their order with the client's other messages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from ftray.gcs.state.commands import AnyCommand
from ftray.gcs.state.tables import Code, Result, Table
from ftray.operations.client.program import operations
from ftray.operations.client.program.runtime import ClientRuntime
from ftray.owner.shell.rpc.gcs_access import GcsAccess

OnReply = Callable[[Any], None]


class _ForwardedClient:
    """Stands in for a `GcsClient`. After the session's end it answers as a closed one does."""

    endpoints: Sequence[str] = ()

    def __init__(self, runtime: ClientRuntime) -> None:
        self._runtime = runtime

    def _ask(self, method: str, callback: OnReply, **arguments: object) -> None:
        self._runtime.proxy.request(callback, operations.ask_gcs, self._runtime.shell, method, arguments)

    def waits(self) -> bool:
        """The proxy may have commands of its own pending."""
        return True

    def command(self, command: AnyCommand, callback: OnReply) -> None:
        def on_reply(result: Result | None) -> None:
            callback(Result(Code.SESSION_EXPIRED, self._runtime.close_reason, 0) if result is None else result)

        self._ask("command", on_reply, command=command)

    def read(self, table: Table, key: bytes, callback: OnReply, wait: bool = False, immutable: bool = False) -> None:
        self._ask("read", callback, table=table, key=key, wait=wait, immutable=immutable)

    def read_all(self, table: Table, callback: OnReply, prefix: bytes = b"") -> None:
        self._ask("read_all", lambda rows: callback(rows or {}), table=table, prefix=prefix)

    def read_named(self, namespace: str, name: str, callback: OnReply, table: Table = Table.ACTORS) -> None:
        self._ask("read_named", callback, namespace=namespace, name=name, table=table)


class ClientControl(GcsAccess):
    def __init__(self, runtime: ClientRuntime) -> None:
        self._forwarded = _ForwardedClient(runtime)
        super().__init__(runtime.reactor, cast(Any, self._forwarded))
        self._proxy = runtime.proxy

    def set_endpoints(self, endpoints: Sequence[str]) -> None:
        self._forwarded.endpoints = tuple(endpoints)

    def trouble(self) -> str:
        return self._proxy.trouble()

    def watch_group(self, group_id: bytes, changed: Any) -> None:
        """Does nothing, because the proxy follows the groups that tasks use."""

    def watch_actor(self, actor_id: bytes, changed: Any) -> None:
        """Does nothing, because the proxy follows the actors that are called."""

    def close(self) -> None:
        self._proxy.fail_all()
