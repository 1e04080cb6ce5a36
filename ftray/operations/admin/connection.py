"""A blocking connection to a cluster, for processes that are not its drivers or workers.

Role: shell. It has a reactor of its own and no thread: a caller drives the reactor while it waits. Any number of
threads may share one connection. GCS requests follow the leader, and a command takes effect once.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.base import system
from ftray.base.config import Config, config_from, settings_of_cluster
from ftray.base.token_variables import given_token
from ftray.base.wire.handshake import ANY_CLUSTER
from ftray.base.wire.node_calls import NodeReply, Timeouts
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import CANNOT_CONNECT, Reactor
from ftray.base.wire.tls_setting import tls_dir_of
from ftray.base.wire.tokens import VIEWER_REFUSAL, is_viewer_text
from ftray.exceptions import (
    AuthenticationError,
    ClusterNotFoundError,
    FtrayError,
    GcsUnavailableError,
    ProtocolVersionError,
)
from ftray.gcs.client import GcsClient, leaderless_note
from ftray.gcs.state.commands import AnyCommand, KvDelete, KvPut
from ftray.gcs.state.namespaces import CLUSTER, Namespace
from ftray.gcs.state.tables import Code, Result, Table, kv_key
from ftray.operations.admin.node_queries import KeptLinks, query_nodes
from ftray.raylet.session.addresses import AUTO, describe_local_clusters, sessions_at
from ftray.raylet.session.folders import find_sessions
from ftray.raylet.session.spec import endpoints_of

if TYPE_CHECKING:
    from ftray.operations.admin.tunnel import Tunnel

TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 2.0
LEADER_WAIT_S = 1.0
POLL_MAX_S = 0.05
NO_LEADER_NOTICE_S = 2.0
MAJORITY_REMEDY = "A majority of the heads must run: `ftray heads list` shows those to start again"
READER_WAIT_S = 0.002
"""How often a thread checks for its reply while another thread drives the reactor."""


Tables = dict[Table, dict[bytes, Any]]


@dataclass(frozen=True, slots=True)
class ClusterAddress:
    """How to reach a cluster. `session` describes a node of it on this machine, if there is one."""

    heads: tuple[str, ...]
    token: bytes
    session: Mapping[str, Any] | None = None
    tls_dir: str | None = None
    """The folder of certificates, or '' for none. None: FTRAY_TLS_DIR, or else that of `session`."""
    is_outside: bool = False
    """The user has given `heads` on a machine without a node, so they may be all that it reaches."""

    @property
    def is_viewer(self) -> bool:
        return is_viewer_text(self.token.hex())

    @property
    def followed_dir(self) -> str:
        """The session folder from which a client takes rotated tokens, or ''."""
        return "" if self.session is None or self.is_viewer else self.session.get("session_dir", "")


def locate_heads(address: str, root: str) -> ClusterAddress:
    """Resolves the address of heads or of a session, like `locating.locate`. `root` has this machine's sessions."""
    newest = address in ("", "local")  # In FTRAY_ADDRESS, "local" means a new node for each program.
    if sessions := find_sessions(root) if newest else sessions_at(address, root):
        return address_of_session(sessions[0])
    if newest or address == AUTO or os.sep in address:
        raise ClusterNotFoundError(
            f"no ftray session runs on this machine (looked in {root}): start one, or give a head's HOST:PORT"
        )
    token = given_token(os.environ)
    if not token:
        raise ClusterNotFoundError(
            f"no node of the cluster at {address} runs on this machine, and FTRAY_TOKEN is not set: set it to the "
            f"content of the file `token` in a head's session folder{describe_local_clusters(root)}"
        )
    return ClusterAddress(tuple(endpoints_of(address)), _parse_token(token), is_outside=True)


def address_of_session(session: Mapping[str, Any]) -> ClusterAddress:
    """A local node's cluster, with that node's token unless FTRAY_TOKEN is a viewer token. Raises ValueError."""
    given = os.environ.get("FTRAY_TOKEN", "")
    token = _parse_token(given) if is_viewer_text(given) else bytes.fromhex(session["token"])
    return ClusterAddress(tuple(session["gcs_endpoints"]), token, session)


def _parse_token(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise ValueError("FTRAY_TOKEN must be the hexadecimal text of the cluster's token file") from None


class ClusterConnection:
    """GCS requests raise GcsUnavailableError after `timeout_s`, AuthenticationError or ProtocolVersionError if every
    head refuses this client, and FtrayError if the GCS refuses a read."""

    tunnel: Tunnel | None = None
    on_no_leader: Callable[[str], None] | None = None
    """Called once, with the cause and remedy, when a request has waited a while for a leader."""

    def __init__(self, address: ClusterAddress, timeout_s: float = TIMEOUT_S) -> None:
        self.address = address
        self.timeout_s = timeout_s
        self.tls_dir = tls_dir_of(address.session) if address.tls_dir is None else address.tls_dir
        self._reactor = Reactor(Config(), address.token, ANY_CLUSTER, name="admin", tls_dir=self.tls_dir, opened=False)
        self.keyring = self._reactor.keyring
        self.keyring.session_dir = address.followed_dir
        if address.is_outside:
            from ftray.operations.admin.tunnel import Tunnel

            self.tunnel = Tunnel(address.heads, self.keyring, self.tls_dir)
            self._reactor.connector = self.tunnel.connector
        self._reactor.open()
        self._gcs = GcsClient(self._reactor, address.heads, system.urandom(16))
        self.kept_links: KeptLinks | None = None
        """Set by a client that queries all nodes again and again."""

    def for_viewers(self) -> ClusterConnection:
        """A new connection with only the viewer token. It follows the same node's rotations."""
        address = replace(self.address, token=self.keyring.read().of_viewers().in_use)
        connection = ClusterConnection(address, self.timeout_s)
        connection.keyring.session_dir = self.keyring.session_dir
        return connection

    def refuse_viewer(self) -> None:
        """Raises AuthenticationError for a viewer token. The nodes would refuse it too, with less to say."""
        if self.address.is_viewer:
            raise AuthenticationError(f"{VIEWER_REFUSAL} in FTRAY_TOKEN")

    # --- the GCS ------------------------------------------------------------------------------------------------------

    def command(self, command: AnyCommand) -> Result:
        """After a timeout the command may still take effect."""
        self.refuse_viewer()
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
            self.wait(lambda: bool(outcomes) or self._refusal() is not None, min(LEADER_WAIT_S, timeout_s / 2))
            self._wait_for_named_leader(outcomes, timeout_s / 2)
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

    def kv_get(self, namespace: Namespace, key: bytes) -> bytes | None:
        record = self.read(Table.KV, kv_key(namespace, key))
        return None if record is None else record.value

    def kv_scan(self, namespace: Namespace, prefix: bytes = b"", cached: bool = False) -> dict[bytes, bytes]:
        """The values of a namespace whose keys start with `prefix`, by key."""
        return {each.key: each.value for each in self.read_all(Table.KV, cached, kv_key(namespace, prefix)).values()}

    def kv_put(self, namespace: Namespace, key: bytes, value: bytes, overwrite: bool = True) -> bool:
        """False if the key exists and `overwrite` is false. Raises FtrayError if the GCS refuses the value."""
        result = self.command(KvPut(namespace, key, value, overwrite))
        if not result.ok and result.code is not Code.EXISTS:
            raise FtrayError(f"the GCS refused to store a value: {result.message}")
        return result.ok

    def kv_delete(self, namespace: Namespace, key: bytes, prefix: bool = False) -> None:
        result = self.command(KvDelete(namespace, key, prefix))
        if not result.ok:
            raise FtrayError(f"the GCS refused to delete a value: {result.message}")

    def config(self) -> Config:
        """The cluster's settings."""
        record = self.read(Table.KV, kv_key(CLUSTER, b"id"), cached=True)
        stored = msgspec.msgpack.decode(record.value)[1] if record is not None else {}
        return config_from({}, settings_of_cluster(stored))

    def cluster_id(self) -> bytes:
        """Raises FtrayError while no head has been ready."""
        record = self.read(Table.KV, kv_key(CLUSTER, b"id"))
        if record is None:
            raise FtrayError("the cluster is still starting: try again")
        return bytes(msgspec.msgpack.decode(record.value)[0])

    def why_unreachable(self, wait_s: float) -> str:
        """Why no connection to any head could be made in this time; empty if one was, or may still be."""
        outcomes: list[Any] = []
        with self._reactor.lock:
            handle = self._gcs.read(Table.KV, kv_key(CLUSTER, b"id"), outcomes.append, cached=True)
        self.wait(lambda: bool(outcomes or self._gcs.served_by) or self._refusal() is not None, wait_s)
        with self._reactor.lock:
            self._gcs.cancel_read(handle)
            failures = {each: self._gcs.failures.get(each, "") for each in self._gcs.endpoints}
            if outcomes or self._gcs.served_by or not all(x.startswith(CANNOT_CONNECT) for x in failures.values()):
                return ""
        return "; ".join(f"{endpoint.removeprefix('tcp:')}: {why}" for endpoint, why in failures.items())

    def is_silent(self) -> bool:
        """Whether no head has answered or refused this client so far."""
        with self._reactor.lock:
            return not self._gcs.served_by and self._refusal() is None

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
        def done() -> bool:
            return bool(outcomes) or self._refusal() is not None

        left_s = timeout_s or self.timeout_s
        if self.on_no_leader is not None and left_s > NO_LEADER_NOTICE_S:
            self.wait(done, NO_LEADER_NOTICE_S)
            left_s -= NO_LEADER_NOTICE_S
            left_s -= self._wait_for_named_leader(outcomes, left_s // 2)
            if not outcomes and (why := self.why_no_leader()):
                notify, self.on_no_leader = self.on_no_leader, None
                notify(f"waiting up to {left_s:g} s more for a leader: {why}")
        self.wait(done, left_s)
        if not outcomes:
            why = self.why_no_leader()
            with self._reactor.lock:
                raise self._refusal() or GcsUnavailableError(why or str(self._gcs.unavailable()))

    def _wait_for_named_leader(self, outcomes: list[Any], timeout_s: float) -> float:
        """Gives a forwarded connection time, while a follower says that there is a leader. Returns the whole seconds
        that this has taken."""
        began_s = system.monotonic()
        if self.tunnel is not None and not self.address.is_viewer:
            self.wait(lambda: bool(outcomes) or not self._gcs.knows_of_leader, timeout_s)
        return (system.monotonic() - began_s) // 1

    def why_no_leader(self, wait_s: float = 0.0) -> str:
        """The cause and remedy if a head answers, but none that leads; else empty. A connection that was idle needs
        `wait_s` to find a new leader."""
        if wait_s:
            self.wait(lambda: self._gcs.connected or not self._gcs.served_by, wait_s)
        with self._reactor.lock:
            if self._gcs.connected or not self._gcs.served_by:
                return ""
            return f"{self._gcs.unavailable()}. {MAJORITY_REMEDY}"

    def _refusal(self) -> Exception | None:
        errors = [self._gcs.errors.get(endpoint) for endpoint in self._gcs.endpoints]
        final = all(isinstance(each, AuthenticationError | ProtocolVersionError) for each in errors)
        return errors[0] if errors and final else None

    # --- raylets ------------------------------------------------------------------------------------------------------

    def ask[A](
        self,
        queries: Sequence[tuple[str, NodeQuery[A]]],
        timeout_s: float,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        is_abandoned: Callable[[], bool] | None = None,
    ) -> list[NodeReply[A]]:
        """Sends each `(endpoint, query)` to its raylet, and returns the replies in order.

        Up to `QUERIES_AT_ONCE` run at a time, each with its own timeouts. A raylet that is not reached at once is also
        asked through a head, so it may get a query twice. One that is frozen or cut off costs only `connect_timeout_s`.
        Once `is_abandoned()`, the nodes stop and this raises FtrayError.
        """
        delay_s = 2 * self.tunnel.delay_s if self.tunnel is not None else 0.0
        timeouts = Timeouts(timeout_s + delay_s, min(connect_timeout_s, timeout_s) + delay_s)
        return query_nodes(self._gcs, self.wait, queries, timeouts, self.kept_links, is_abandoned)

    @contextmanager
    def locked(self) -> Iterator[GcsClient]:
        """For asynchronous clients that use this connection's GCS client and its reactor. `wait` drives them."""
        with self._reactor.lock:
            yield self._gcs

    # --- waiting ------------------------------------------------------------------------------------------------------

    def wait(self, done: Callable[[], bool], timeout_s: float) -> None:
        """Returns when `done()`, which runs under the lock, or after the timeout."""
        reactor = self._reactor
        deadline = system.monotonic() + timeout_s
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

    def __exit__(self, *exception: object) -> None:
        self.close()
