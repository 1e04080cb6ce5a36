"""A blocking connection to a cluster, for processes that are not its drivers or workers.

Role: shell. It has a reactor of its own and no thread: a caller drives the reactor while it waits. Any number of
threads may share one connection. GCS requests follow the leader, and a command takes effect once.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any

import msgspec

from ftray import system
from ftray.config import CLUSTER_NAMESPACE, Config, config_from, settings_of_cluster
from ftray.exceptions import (
    AuthenticationError,
    ClusterNotFoundError,
    FtrayError,
    GcsUnavailableError,
    ProtocolVersionError,
)
from ftray.gcs.client import GcsClient, leaderless_note
from ftray.gcs.state.commands import AnyCommand, KvDelete, KvPut
from ftray.gcs.state.tables import Code, Result, Table, kv_key
from ftray.session.addresses import AUTO, sessions_at
from ftray.session.folders import default_root, find_sessions
from ftray.session.spec import endpoints_of
from ftray.wire.handshake import ANY_CLUSTER, ROLE_TOOL
from ftray.wire.messages import Message, ToolQuery, ToolReply
from ftray.wire.reactor import Link, Reactor

TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 2.0
RELAY_AFTER_S = 0.25
LEADER_WAIT_S = 1.0
POLL_MAX_S = 0.05
READER_WAIT_S = 0.002
"""How often a thread checks for its reply while another thread drives the reactor."""

Tables = dict[Table, dict[bytes, Any]]


@dataclass(frozen=True, slots=True)
class ClusterAddress:
    """How to reach a cluster. `session` describes a node of it on this machine, if there is one."""

    heads: tuple[str, ...]
    token: bytes
    session: Mapping[str, Any] | None = None


def locate(address: str | None = None, session_root: str | None = None) -> ClusterAddress:
    """Resolves an address, by default `FTRAY_ADDRESS` or else the newest session on this machine.

    A local node of the cluster supplies the token. Without one, `FTRAY_TOKEN` does. Raises ValueError for a malformed
    address or token, and ClusterNotFoundError.
    """
    address = (address or os.environ.get("FTRAY_ADDRESS", "")).strip().removeprefix("ftray://")
    root = session_root or os.environ.get("FTRAY_SESSION_ROOT") or default_root()
    newest = address in ("", "local")  # In FTRAY_ADDRESS, "local" means a new node for each program.
    if sessions := find_sessions(root) if newest else sessions_at(address, root):
        return ClusterAddress(tuple(sessions[0]["gcs_endpoints"]), bytes.fromhex(sessions[0]["token"]), sessions[0])
    if newest or address == AUTO or os.sep in address:
        raise ClusterNotFoundError(
            f"no ftray session runs on this machine (looked in {root}): start one, or give a head's HOST:PORT"
        )
    token = os.environ.get("FTRAY_TOKEN", "").strip()
    if not token:
        raise ClusterNotFoundError(
            f"no node of the cluster at {address} runs on this machine, and FTRAY_TOKEN is not set: set it to the "
            "content of the file `token` in a head's session folder"
        )
    try:
        secret = bytes.fromhex(token)
    except ValueError:
        raise ValueError("FTRAY_TOKEN must be the hexadecimal text of the cluster's token file") from None
    return ClusterAddress(tuple(endpoints_of(address)), secret)


class NodeReply:
    """The reply to one query of a raylet: `error`, or else the JSON in `payload`."""

    def __init__(self) -> None:
        self.done = False
        self.error = ""
        self.payload = b""

    def json(self) -> Any:
        """The decoded reply. Raises FtrayError if there is none."""
        if self.error:
            raise FtrayError(self.error)
        return msgspec.json.decode(self.payload) if self.payload else None

    def fail(self, error: str) -> None:
        if not self.done:
            self.error, self.done = error, True


class _Route:
    """One way to a raylet, direct or through a head. It handles its link."""

    def __init__(self, reactor: Reactor, endpoint: str, query: ToolQuery) -> None:
        self.reply = NodeReply()
        self.answered = self.opened = False
        self.link: Link | None = None
        try:
            self.link = reactor.connect(endpoint, ROLE_TOOL, self, self._on_open)
        except (OSError, ValueError) as error:
            self.reply.fail(f"cannot connect: {error}")
        else:
            self.link.send(query)

    def _on_open(self, link: Link) -> None:
        self.opened = True

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, ToolReply) and not self.reply.done:
            self.reply.payload, self.answered = bytes(payload), True
            self.reply.fail(message.error)

    def on_closed(self, link: Link, reason: str) -> None:
        self.reply.fail(reason)


def _outcome(routes: Sequence[_Route]) -> NodeReply | None:
    """The reply of the direct route, which is the first, or of the relay. None while one may still succeed."""
    direct, last = routes[0], routes[-1]
    if direct.answered or (direct.opened and direct.reply.done):
        return direct.reply
    if last.answered and not last.reply.error:
        return last.reply
    if not all(route.reply.done for route in routes):
        return None
    return last.reply if last.answered and "unknown query 'relay'" not in last.reply.error else direct.reply


class ClusterConnection:
    """GCS requests raise GcsUnavailableError after `timeout_s`, AuthenticationError or ProtocolVersionError if every
    head refuses this client, and FtrayError if the GCS refuses a read."""

    def __init__(self, address: ClusterAddress, timeout_s: float = TIMEOUT_S) -> None:
        self.address = address
        self.timeout_s = timeout_s
        self._reactor = Reactor(Config(), address.token, ANY_CLUSTER, name="admin")
        self._gcs = GcsClient(self._reactor, address.heads, system.urandom(16))

    # --- the GCS ------------------------------------------------------------------------------------------------------

    def command(self, command: AnyCommand) -> Result:
        """After a timeout the command may still take effect."""
        results: list[Result] = []
        with self._reactor.lock:
            self._gcs.command(command, results.append)
        self._wait_for_gcs(results)
        return results[0]

    def read(self, table: Table, key: bytes, cached: bool = False) -> Any:
        """One record, or None. With `cached`, any head that has the record may reply."""
        return self._read(lambda done, failed: self._gcs.read(table, key, done, on_error=failed, cached=cached))

    def read_all(self, table: Table, cached: bool = False, prefix: bytes = b"") -> dict[bytes, Any]:
        """The records whose keys start with `prefix`. With `cached`, any head may reply, also without a leader."""
        rows: dict[bytes, Any] = self._read(
            lambda done, failed: self._gcs.read_all(table, done, failed, cached, prefix)
        )
        return rows

    def read_tables(self, tables: Sequence[Table], timeout_s: float | None = None) -> tuple[Tables, str]:
        """Whole tables from the leader, or from any head if no leader answers soon. The text then warns of that."""
        found: dict[bool, Tables] = {False: {}, True: {}}
        outcomes: list[bool | FtrayError] = []
        handles: list[int] = []

        def on_rows(cached: bool, table: Table, rows: dict[bytes, Any]) -> None:
            found[cached][table] = rows
            if len(found[cached]) == len(tables):
                outcomes.append(cached)

        def on_error(code: Code, text: str) -> None:
            outcomes.append(FtrayError(f"cannot read the GCS: {text}"))

        def start(cached: bool) -> None:
            with self._reactor.lock:
                for table in tables:
                    handles.append(self._gcs.read_all(table, partial(on_rows, cached, table), on_error, cached))

        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        try:
            start(cached=False)
            self._wait(lambda: bool(outcomes) or self._refusal() is not None, min(LEADER_WAIT_S, timeout_s / 2))
            if not outcomes:
                start(cached=True)
                self._wait_for_gcs(outcomes, max(timeout_s - LEADER_WAIT_S, timeout_s / 2))
        finally:
            with self._reactor.lock:
                for handle in handles:
                    self._gcs.cancel_read(handle)
                note = "" if self._gcs.connected else leaderless_note(self._gcs)
        if isinstance(outcomes[0], FtrayError):
            raise outcomes[0]
        return found[outcomes[0]], note if outcomes[0] else ""

    def heads(self) -> tuple[str, tuple[str, ...]]:
        """After a request: the head that serves this connection, and all heads if there are several."""
        with self._reactor.lock:
            return self._gcs.served_by, self._gcs.heads

    def kv_get(self, namespace: str, key: bytes) -> bytes | None:
        record = self.read(Table.KV, kv_key(namespace, key))
        return None if record is None else record.value

    def kv_scan(self, namespace: str, prefix: bytes = b"", cached: bool = False) -> dict[bytes, bytes]:
        """The values of a namespace whose keys start with `prefix`, by key."""
        return {each.key: each.value for each in self.read_all(Table.KV, cached, kv_key(namespace, prefix)).values()}

    def kv_put(self, namespace: str, key: bytes, value: bytes, overwrite: bool = True) -> bool:
        """False if the key exists and `overwrite` is false. Raises FtrayError if the GCS refuses the value."""
        result = self.command(KvPut(namespace, key, value, overwrite))
        if not result.ok and result.code is not Code.EXISTS:
            raise FtrayError(f"the GCS refused to store a value: {result.message}")
        return result.ok

    def kv_delete(self, namespace: str, key: bytes, prefix: bool = False) -> None:
        result = self.command(KvDelete(namespace, key, prefix))
        if not result.ok:
            raise FtrayError(f"the GCS refused to delete a value: {result.message}")

    def config(self) -> Config:
        """The cluster's settings."""
        record = self.read(Table.KV, kv_key(CLUSTER_NAMESPACE, b"id"), cached=True)
        stored = msgspec.msgpack.decode(record.value)[1] if record is not None else {}
        return config_from({}, settings_of_cluster(stored))

    def suggest_heads(self, endpoints: Sequence[str]) -> None:
        """For a connection that was idle while the heads were replaced. Ignored while it has a leader."""
        with self._reactor.lock:
            self._gcs.set_relayed_heads(endpoints)

    @property
    def head_endpoints(self) -> tuple[str, ...]:
        """The heads' endpoints, with their aliases."""
        with self._reactor.lock:
            return (*self._gcs.endpoints, *self._gcs.heads)

    def _read(self, start: Callable[[Callable[[Any], None], Callable[[Code, str], None]], int]) -> Any:
        outcomes: list[Any] = []
        with self._reactor.lock:
            handle = start(outcomes.append, lambda _, text: outcomes.append(FtrayError(f"cannot read the GCS: {text}")))
        try:
            self._wait_for_gcs(outcomes)
        finally:
            with self._reactor.lock:
                self._gcs.cancel_read(handle)
        if isinstance(outcomes[0], FtrayError):
            raise outcomes[0]
        return outcomes[0]

    def _wait_for_gcs(self, outcomes: list[Any], timeout_s: float | None = None) -> None:
        self._wait(lambda: bool(outcomes) or self._refusal() is not None, timeout_s or self.timeout_s)
        with self._reactor.lock:
            if not outcomes:
                raise self._refusal() or GcsUnavailableError(str(self._gcs.unavailable()))

    def _refusal(self) -> Exception | None:
        errors = [self._gcs.errors.get(endpoint) for endpoint in self._gcs.endpoints]
        final = all(isinstance(each, AuthenticationError | ProtocolVersionError) for each in errors)
        return errors[0] if errors and final else None

    # --- raylets ------------------------------------------------------------------------------------------------------

    def query(
        self, queries: Sequence[tuple[str, str, dict[str, Any]]], timeout_s: float,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
    ) -> list[NodeReply]:  # fmt: skip
        """Sends each `(endpoint, query, arguments)` to its raylet, all at once, and returns the replies in order.

        A raylet that is not reached at once is also asked through a head, so it may get a query twice. One that is
        frozen or cut off costs only `connect_timeout_s`.
        """
        reactor, began = self._reactor, system.monotonic()
        connect_timeout_s = min(connect_timeout_s, timeout_s)
        with reactor.lock:
            routes = [[_Route(reactor, endpoint, ToolQuery(1, *query))] for endpoint, *query in queries]  # type: ignore[arg-type]

        def wait(done: Callable[[list[_Route]], object], until_s: float) -> None:
            self._wait(lambda: all(map(done, routes)), began + until_s - system.monotonic())

        def ended(each: list[_Route]) -> bool:
            return _outcome(each) is not None

        try:
            wait(lambda each: each[0].opened or each[0].reply.done, min(RELAY_AFTER_S, timeout_s))
            with reactor.lock:
                head = self._gcs.served_by
                for (endpoint, what, arguments), each in zip(queries, routes):
                    if not each[0].opened and head and endpoint != head and endpoint.startswith("tcp:"):
                        relayed = {"endpoint": endpoint, "what": what, "arguments": arguments, "timeout_s": timeout_s}
                        relayed["connect_timeout_s"] = connect_timeout_s
                        each.append(_Route(reactor, head, ToolQuery(1, "relay", relayed)))
            wait(ended, connect_timeout_s)
            self._fail([route for each in routes for route in each if not route.opened], connect_timeout_s)
            wait(ended, timeout_s)
        finally:
            self._fail([route for each in routes for route in each], timeout_s)
        return [_outcome(each) or each[0].reply for each in routes]

    def _fail(self, routes: list[_Route], timeout_s: float) -> None:
        with self._reactor.lock:
            for route in routes:
                route.reply.fail(f"no reply within {timeout_s:g} s")
                if route.link is not None:
                    route.link.close("the query has ended")

    # --- waiting ------------------------------------------------------------------------------------------------------

    def _wait(self, done: Callable[[], bool], timeout_s: float) -> None:
        """Returns when `done()`, which runs under the lock, or after the timeout."""
        reactor, deadline = self._reactor, system.monotonic() + timeout_s
        while True:
            with reactor.lock:
                if reactor.closed:
                    raise FtrayError("the connection to the cluster was closed")
                reactor.flush_dirty()
                left_s = deadline - system.monotonic()
                if done() or left_s <= 0:
                    return
            if reactor.reader.acquire(blocking=False):
                try:
                    with reactor.lock:  # The previous reader may have received the reply meanwhile.
                        finished = reactor.closed or done()
                    if not finished:
                        reactor.poll(min(left_s, reactor.next_timer_s(), POLL_MAX_S))
                finally:
                    reactor.reader.release()
            else:
                system.sleep(READER_WAIT_S)

    def close(self) -> None:
        """Idempotent."""
        with self._reactor.reader, self._reactor.lock:
            if not self._reactor.closed:
                self._gcs.close()
                self._reactor.close()

    def __enter__(self) -> ClusterConnection:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
