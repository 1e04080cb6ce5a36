"""A small blocking client for the CLI: connects, authenticates and sends queries.

Role: shell, on one blocking socket. Uses the standard handshake, frames and messages, without a reactor or threads.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire import tcp
from ftray.base.wire.channels import advance, is_encrypted, local_ports, with_tls
from ftray.base.wire.connector import connect_blocking
from ftray.base.wire.endpoints import AF_UNIX, parse_endpoint
from ftray.base.wire.frames import FrameDecoder, encode_frame
from ftray.base.wire.handshake import ANY_CLUSTER, NONCE_BYTES, ROLE_TOOL, ClientHandshake, TokenSource
from ftray.base.wire.messages import Message, ToolReply, decode, encode
from ftray.base.wire.queries import NamedQuery, NodeQuery, tool_query
from ftray.base.wire.tls_setting import tls_dir_of
from ftray.exceptions import FtrayError, ProtocolError, TlsError


class ToolError(FtrayError):
    """The node answered a query with an error."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class ToolClient:
    """An authenticated connection to a node.

    The constructor raises OSError if the node is unreachable, AuthenticationError for the wrong token or cluster,
    ProtocolVersionError, ProtocolError if the peer is not ftray, TimeoutError, or ValueError for a bad endpoint.
    `tls_dir` is by default FTRAY_TLS_DIR; TlsError is an AuthenticationError. `connect` opens a TCP connection.
    """

    def __init__(
        self,
        endpoint: str,
        token: TokenSource,
        cluster: bytes = ANY_CLUSTER,
        role: int = ROLE_TOOL,
        timeout_s: float = 10.0,
        tls_dir: str | None = None,
        connect: Callable[[str, int, float], system.Socket] = connect_blocking,
    ) -> None:
        self.endpoint = endpoint
        self._timeout_s = timeout_s
        self._deadline = system.monotonic() + timeout_s
        self._decoder = FrameDecoder(Config().frame_bytes_max)
        self._request = 0
        family, address = parse_endpoint(endpoint)
        local = family == AF_UNIX
        tls_dir = "" if local else tls_dir_of() if tls_dir is None else tls_dir
        if tls_dir:
            from ftray.base.wire.tls_folder import tls_folder

            tls_folder(tls_dir).contexts()
        self._socket: Any = system.Socket(family) if local else connect(address[0], address[1], timeout_s)
        try:
            self._socket.settimeout(timeout_s)
            if local:
                self._socket.connect(address)
            else:
                tcp.configure(self._socket, ROLE_TOOL)
            if tls_dir:
                self._socket = with_tls(self._socket, tls_dir)
            handshake = ClientHandshake(token, role, cluster, system.urandom(NONCE_BYTES))
            self._socket.sendall(handshake.greet(local_ports(self._socket, server_side=False)))
            while not handshake.done:
                self._socket = advance(handshake, self._socket, self._receive(), tls_dir)
        except TlsError as error:
            self._socket.close()
            raise TlsError(f"no secure connection to {endpoint.removeprefix('tcp:')}: {error}") from None
        except BaseException:
            self._socket.close()
            raise
        self._frames: Iterator[tuple[bytes, bytes | bytearray]] = self._decoder.feed(handshake.rest)

    def ask[A](self, query: NodeQuery[A]) -> A:
        """Sends a query and returns its answer. Raises ToolError, or the constructor's errors."""
        self._request += 1
        self._deadline = system.monotonic() + self._timeout_s
        self._socket.settimeout(self._timeout_s)
        self._socket.sendall(encode_frame(encode(tool_query(self._request, query)), 0))
        while True:
            message, payload = self._next()
            if isinstance(message, ToolReply) and message.request == self._request:
                if message.error:
                    raise ToolError(message.error, message.code)
                return query.decode_answer(bytes(payload))

    def query(self, what: str, **arguments: Any) -> Any:
        """Like `ask`, for a query that is given by its name on the wire, and whose answer is JSON."""
        return self.ask(NamedQuery(what, arguments))

    def _next(self) -> tuple[Message, bytes | bytearray]:
        while True:
            for header, payload in self._frames:
                try:
                    return decode(header), payload
                except Exception as error:
                    raise ProtocolError(f"{self.endpoint} sent an undecodable message: {error}") from None
            self._frames = self._decoder.feed(self._receive())

    def _receive(self) -> bytes:
        while (left_s := self._deadline - system.monotonic()) > 0:
            self._socket.settimeout(left_s)
            try:
                data: bytes = self._socket.recv(65536)
            except BlockingIOError:  # A part of a TLS record.
                continue
            except TimeoutError:
                break
            if not data:
                raise ProtocolError(f"{self.endpoint} closed the connection: it is not an ftray node, or is stopping")
            return data
        raise TimeoutError(f"no answer from {self.endpoint} within {self._timeout_s:g} s")

    def until_closed(self) -> None:
        """Waits until the node has closed the connection, as it does when it ends. Raises TimeoutError."""
        self._deadline = system.monotonic() + self._timeout_s
        with contextlib.suppress(ProtocolError, ConnectionError):
            while True:
                self._receive()

    def plain_socket(self) -> system.Socket:
        """The connection without its TLS session, for a caller that begins anew on it."""
        sock: system.Socket = self._socket.plain if is_encrypted(self._socket) else self._socket
        return sock

    def close(self) -> None:
        self._socket.close()

    def __enter__(self) -> ToolClient:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()
