"""Connects a command to any member of a cluster, on a machine that may reach only one head.

Role: shell. A member that does not accept a connection at once is also tried through the *entries*, which are the
addresses that the user has given, and the first connection wins. `client/node/forwarding.py` is the entry's side. The
result is an ordinary socket, so no command needs to know which way it has taken.

Rejected: relaying each kind of request (every new kind would first be forgotten); always using the entry (a command
that stops or removes that head would cut its own way).
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from ftray.base import system
from ftray.base.wire.connector import Connector, connect_blocking, wait_for_connection
from ftray.base.wire.endpoints import tcp_endpoint
from ftray.base.wire.forward_requests import Forward
from ftray.base.wire.handshake import ANY_CLUSTER, ROLE_FORWARD, ROLE_TOOL
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.tool_client import ToolClient, ToolError
from ftray.exceptions import AuthenticationError, FtrayError, ProtocolVersionError
from ftray.operations.admin import ssh_tunnel
from ftray.operations.admin.racing import abandon, first_of, in_thread

DIRECT_HEAD_START_S = 0.25
ENTRY_HEAD_START_S = 1.0
POLL_S = 0.005


class UnreachableError(ConnectionError):
    """An entry has answered, and cannot reach the target."""


class Tunnel:
    """Any thread may use it. The constructor raises ClusterNotFoundError if it needs `ssh`, and that fails."""

    def __init__(self, entries: Sequence[str], keyring: Keyring, tls_dir: str) -> None:
        self._keyring = keyring
        self._tls_dir = tls_dir
        self._ssh = ssh_tunnel.needed_for(entries, keyring.read().in_use, tls_dir)
        self.entries = self._ssh.heads if self._ssh else [each for each in entries if each.startswith("tcp:")]
        self._last_entry = ""
        self.delay_s = 0.0
        """How long the last forwarded connection has taken to open. It is 0 until one has."""

    @property
    def uses_ssh(self) -> bool:
        return self._ssh is not None

    def connector(self, host: str, port: int, timeout_s: float, persistent: bool = False) -> Connector:
        """Takes the place of `Connector` in a reactor."""
        if not self.uses_ssh and set(self.entries) <= {tcp_endpoint(host, port)}:
            return Connector(host, port, timeout_s, persistent)
        return _TwoWays(self, host, port, timeout_s)

    def client(self, endpoint: str, timeout_s: float, cluster_id: bytes = ANY_CLUSTER) -> ToolClient:
        """Raises the errors of `ToolClient`."""

        def connect(host: str, port: int, timeout_s: float) -> system.Socket:
            return wait_for_connection(self.connector(host, port, timeout_s))

        return ToolClient(
            endpoint, self._keyring.read, cluster_id, ROLE_TOOL, timeout_s + self.delay_s, self._tls_dir, connect
        )

    def forward(self, request: Forward, timeout_s: float) -> system.Socket:
        """A blocking connection through an entry. Raises OSError."""
        entries = sorted(self.entries, key=lambda each: (each != request.endpoint, each != self._last_entry))
        if not (self._ssh or request.to_dashboard):
            entries = [each for each in entries if each != request.endpoint]
        began_s = system.monotonic()
        try:
            sock = first_of([partial(self._through, each, request, timeout_s) for each in entries], ENTRY_HEAD_START_S)
        except ExceptionGroup as group:
            if verdict := next((each for each in group.exceptions if isinstance(each, ToolError)), None):
                raise UnreachableError(str(verdict)) from None
            is_refused = group.subgroup((AuthenticationError, ProtocolVersionError)) is not None
            if self._ssh and is_refused and request.endpoint in entries and not request.to_dashboard:
                # The head admits a viewer itself, and tells any other caller what is wrong.
                return self._ssh.connect(request.endpoint, timeout_s)
            of_ssh = self._ssh.last_error() if self._ssh and not is_refused else ""
            raise ConnectionError(of_ssh or str(group.exceptions[0])) from None
        self.delay_s = system.monotonic() - began_s
        return sock

    def _through(self, entry: str, request: Forward, timeout_s: float) -> system.Socket:
        ssh = self._ssh
        connect: Any = (lambda *_: ssh.connect(entry, timeout_s)) if ssh else connect_blocking
        sock, has_arrived = self._ask(entry, request, timeout_s, connect)
        self._last_entry = entry
        if not has_arrived:
            return self._ask(request.endpoint, request, timeout_s, lambda *_: sock)[0]
        return sock

    def _ask(self, node: str, request: Forward, timeout_s: float, connect: Any) -> tuple[system.Socket, bool]:
        client = ToolClient(node, self._keyring.read, ANY_CLUSTER, ROLE_FORWARD, timeout_s, self._tls_dir, connect)
        try:
            has_arrived = client.ask(request)
        except OSError, FtrayError:
            client.close()
            raise
        return client.plain_socket(), has_arrived


class _TwoWays(Connector):
    """A direct connection, and a forwarded one beside it."""

    def __init__(self, tunnel: Tunnel, host: str, port: int, timeout_s: float) -> None:
        super().__init__(host, port, timeout_s)
        self._tunnel = tunnel
        self._request = Forward(tcp_endpoint(host, port))
        self._forward_from_s = system.monotonic() + (0.0 if tunnel.delay_s else DIRECT_HEAD_START_S)
        self._forwarded: Future[system.Socket] | None = None

    def advance(self) -> system.Socket | None:
        direct_error = None
        if not self._tunnel.uses_ssh:
            try:
                if (sock := super().advance()) is not None:
                    return sock
            except OSError as error:
                direct_error = error
        is_alone = self._tunnel.uses_ssh or direct_error is not None
        left_s = self._forward_from_s - system.monotonic()
        if self._forwarded is None and left_s > 0 and not is_alone:
            self.wait_s = min(self.wait_s, left_s)
            return None
        if self._forwarded is None:
            self._forwarded = in_thread(partial(self._tunnel.forward, self._request, self._timeout_s))
        if not self._forwarded.done():
            self.wait_s = POLL_S
            return None
        if (failure := self._forwarded.exception()) is None:
            sock, self._forwarded = self._forwarded.result(), None
            sock.setblocking(False)
            return sock
        if is_alone:
            # An entry's reason is the better one, unless the user has given this very address.
            has_verdict = isinstance(failure, UnreachableError) and self._request.endpoint not in self._tunnel.entries
            raise failure if direct_error is None or has_verdict else direct_error
        return None

    def close(self) -> None:
        super().close()
        if self._forwarded is not None:
            abandon(self._forwarded)
