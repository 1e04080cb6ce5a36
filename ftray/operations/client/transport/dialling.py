"""Connects a client to its proxy: for the first time, and again after each break.

Role: shell, on blocking sockets. `admission.py` describes the exchange.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.token_variables import given_token
from ftray.base.wire.channels import advance, binding_of, local_ports, with_tls
from ftray.base.wire.frames import FrameDecoder, encode_frame
from ftray.base.wire.handshake import ANY_CLUSTER, NONCE_BYTES, ROLE_GATEWAY, ClientHandshake, python_mismatch
from ftray.base.wire.messages import ToolQuery, ToolReply, decode, encode
from ftray.base.wire.tls_setting import tls_dir_of
from ftray.base.wire.tokens import Tokens
from ftray.exceptions import (
    AuthenticationError,
    ClientDisconnectedError,
    ClusterNotFoundError,
    ConnectionRefused,
    FtrayError,
    ProtocolError,
    ProtocolVersionError,
    TlsError,
)
from ftray.operations.client.transport import admission
from ftray.operations.client.transport.admission import Admission, Program
from ftray.operations.client.transport.routes import Route, connect, parse_routes

STEP_TIMEOUT_S = 10.0
START_TIMEOUT_S = 60.0
"""How long a new proxy may take to greet its client."""


class Dialler:
    """Makes the connections of one session. The constructor raises ValueError for a malformed address."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.node_id = b""
        """The node of the session's proxy, once it has one."""
        self.round_trip_s = 0.0
        """How long the node has taken to answer the last request."""
        self._routes = parse_routes(address)
        self._secret = system.urandom(admission.SECRET_BYTES)
        self._token = b""
        self._tls_dir = ""
        self._tokens: list[bytes] = []
        """The session's first token, and those that have replaced it."""

    def open(self, program: Program, meanwhile: Callable[[], object]) -> Any:
        """Has the first head that answers start a proxy, and returns the socket. `meanwhile` runs during that start.

        Raises ClusterNotFoundError, AuthenticationError, ProtocolVersionError, and ValueError for a bad variable.
        """
        self._read_credentials()
        self._tokens = [self._token]
        payload = msgspec.msgpack.encode(program)
        if len(payload) > admission.REQUEST_BYTES_MAX:
            raise ValueError(f"sys.path and the namespace together exceed {admission.REQUEST_BYTES_MAX:,} bytes")
        failures = []
        for route in self._routes:
            try:
                return self._dial(route, payload, meanwhile)
            except ConnectionRefused as error:
                raise type(error)(f"cannot connect to {route}: {error}") from None
            except OSError as error:
                failures.append(f"{route}: {error.strerror or error}")
                self._secret = system.urandom(admission.SECRET_BYTES)  # That node may have started a proxy.
        raise ClusterNotFoundError(
            f"cannot connect to {'; '.join(failures)}. The address must lead to the port of a running head, which is "
            "6380 by default"
        )

    def resume(self) -> Any:
        """Tries each route once. Raises ClientDisconnectedError if the session is over, and else ConnectionError."""
        with contextlib.suppress(FtrayError, ValueError):  # Otherwise the earlier ones still serve.
            self._read_credentials()
        if self._token in self._tokens:
            self._token = self._tokens[-1]
        failures = []
        refusals = 0
        for route in list(self._routes):
            try:
                return self._dial(route, b"", lambda: None)
            except ClientDisconnectedError:
                raise
            except (OSError, ValueError) as error:
                # A foreign certificate may be that of a hotel's login page.
                refusals += isinstance(error, ConnectionRefused) and not isinstance(error, TlsError)
                failures.append(f"{route}: {getattr(error, 'strerror', None) or error}")
                self._routes.append(self._routes.pop(0))
        if refusals == len(failures):
            raise ClientDisconnectedError(f"the cluster or its token has been replaced ({'; '.join(failures)})")
        raise ConnectionError("; ".join(failures))

    def on_rotated(self, record: bytes) -> None:
        from ftray.gcs.token_steps import follow  # Few sessions see a rotation.

        self._tokens.append(follow(Tokens(self._tokens[-1]), record, ANY_CLUSTER).new)

    def _read_credentials(self) -> None:
        """Takes them from the environment, or else from a node of that cluster on this machine."""
        text = given_token(os.environ)
        session = None if os.environ.get("FTRAY_TOKEN", "").strip() else self._local_session()
        remedy = "set it to the content of the file `token` in a head's session folder"
        if not text and session is None:
            raise AuthenticationError(f"a client of {self.address} needs FTRAY_TOKEN: {remedy}")
        try:
            self._token = bytes.fromhex(session["token"] if session else text)
        except ValueError:
            raise ValueError(f"FTRAY_TOKEN is not hexadecimal text: {remedy}") from None
        self._tls_dir = tls_dir_of(session) or self._tls_dir

    def _local_session(self) -> dict[str, Any] | None:
        from ftray.raylet.session.addresses import sessions_at
        from ftray.raylet.session.folders import default_root

        root = os.environ.get("FTRAY_SESSION_ROOT") or default_root()
        return next(iter(sessions_at(",".join(route.authority for route in self._routes), root)), None)

    def _dial(self, route: Route, program: bytes, meanwhile: Callable[[], object]) -> Any:
        plain = connect(route, self._token, self._tls_dir, STEP_TIMEOUT_S)
        try:
            reply, binding = self._ask(plain, program)
            if reply.code == admission.RELAYED:
                reply, binding = self._ask(plain, program)
            if reply.code == admission.ENDED:
                raise ClientDisconnectedError(reply.error)
            if reply.code != admission.PASSED_ON:
                raise ConnectionError(reply.error or "another node has the address of this session's node")
            sock = with_tls(plain, self._tls_dir, pinned=binding) if binding else plain
            sock.sendall(self._secret)
            meanwhile()
            plain.settimeout(START_TIMEOUT_S if program else STEP_TIMEOUT_S)
            if receive(sock, len(admission.GREETING)) != admission.GREETING:
                raise ConnectionError("this client's proxy has not answered; see clients.log among the head's logs")
        except BaseException:
            plain.close()
            raise
        return sock

    def _ask(self, plain: Any, program: bytes) -> tuple[ToolReply, bytes]:
        """Authenticates, and asks for admission. The request travels with the proof, which saves a round trip.

        Returns the reply, and the binding of the node's certificate.
        """
        request = msgspec.structs.asdict(Admission(self._secret, self.node_id))
        frame = encode_frame(encode(ToolQuery(1, admission.QUERY, request)), len(program)) + program
        handshake = ClientHandshake(self._token, ROLE_GATEWAY, ANY_CLUSTER, system.urandom(NONCE_BYTES))
        sock = with_tls(plain, self._tls_dir) if self._tls_dir else plain
        sock.sendall(handshake.greet(local_ports(plain, server_side=False)))
        while not handshake.done:
            if not (data := receive(sock)):
                raise ConnectionError("the connection was closed before a head had answered")
            sock = advance(handshake, sock, data, self._tls_dir)
            if handshake.has_proved and frame:
                if mismatch := python_mismatch("this program", "the cluster", handshake.python_minor):
                    raise ProtocolVersionError(mismatch)
                sock.sendall(frame)
                frame = b""
                asked_s = system.monotonic()
        self.round_trip_s = system.monotonic() - asked_s
        decoder = FrameDecoder(admission.REQUEST_BYTES_MAX)
        frames = list(decoder.feed(handshake.rest))
        while not frames:
            if not (data := receive(sock)):
                raise ConnectionError("the node takes no clients, because it is stopping")
            frames = list(decoder.feed(data))
        with contextlib.suppress(ValueError, msgspec.DecodeError):
            if isinstance(reply := decode(frames[0][0]), ToolReply):
                return reply, binding_of(sock)
        raise ProtocolError("the node's answer cannot be read")


def receive(sock: Any, size_bytes: int = 4096) -> bytes:
    """Reads no more than this, even from a `TlsSocket`. Returns nothing at the end of the connection."""
    view = memoryview(bytearray(size_bytes))
    while True:
        try:
            return bytes(view[: sock.recv_into(view)])
        except BlockingIOError:  # It was a part of the TLS handshake.
            continue
        except ConnectionResetError:
            return b""
