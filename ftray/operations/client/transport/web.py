"""Carries a connection through HTTP: a forward proxy's CONNECT, HTTPS, and a websocket.

Role: shell. The wrappers behave like `TlsSocket`: a call that cannot proceed raises BlockingIOError, and bytes that
`send` has not counted must be offered again.
"""

from __future__ import annotations

import base64
import os
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

import wsproto
from wsproto import events
from wsproto.utilities import ProtocolError as WebSocketError

from ftray.base.wire.tls_setting import CA_FILE
from ftray.exceptions import AuthenticationError, TlsError
from ftray.operations.client.transport.admission import WEBSOCKET_PATH, tunnel_key
from ftray.operations.client.transport.stream import Buffer

RESPONSE_BYTES_MAX = 32 << 10
MESSAGE_BYTES = 64 << 10


class WebProxy(NamedTuple):
    host: str
    port: int
    uses_tls: bool
    credentials: str


def parse_proxy(text: str) -> WebProxy:
    """Raises ValueError, without showing the text, which may have a password."""
    try:
        url = urlsplit(text if "://" in text else f"http://{text}")
        default_port = {"http": 80, "https": 443}[url.scheme]
        credentials = f"{unquote(url.username)}:{unquote(url.password or '')}" if url.username else ""
        if url.hostname:
            return WebProxy(url.hostname, url.port or default_port, url.scheme == "https", credentials)
    except KeyError, ValueError:
        pass
    raise ValueError("HTTPS_PROXY must be http://HOST:PORT or https://HOST:PORT, with USER:PASSWORD@ if it needs them")


def open_tunnel(sock: Any, proxy: WebProxy, authority: str) -> None:
    """Asks a forward proxy to connect this socket to a host. Raises OSError."""
    lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}"]
    if proxy.credentials:
        lines.append(f"Proxy-Authorization: Basic {base64.b64encode(proxy.credentials.encode()).decode()}")
    sock.sendall("\r\n".join([*lines, "", ""]).encode())
    response = b""
    # Nothing follows the response, because a node waits for its client to speak.
    while b"\r\n\r\n" not in response and len(response) < RESPONSE_BYTES_MAX and (data := sock.recv(4096)):
        response += data
    status = response.partition(b"\r\n")[0].partition(b" ")[2].decode("latin-1")
    if not status.startswith("2"):
        raise ConnectionError(
            f"the proxy {proxy.host}:{proxy.port} of HTTPS_PROXY has answered {status!r:.100} (NO_PROXY lists the "
            "hosts to reach without it)"
        )


class _Wrapper:
    _sock: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)


class HttpsSocket(_Wrapper):
    """TLS to a web server, whose certificate the system or the cluster's authority must vouch for. Raises OSError."""

    def __init__(self, sock: Any, host: str, tls_dir: str) -> None:
        if isinstance(sock, HttpsSocket):
            raise ValueError("an ftray+https:// address needs an HTTPS_PROXY that begins with http://, or none")
        context = ssl.create_default_context()
        if tls_dir:
            context.load_verify_locations(os.path.join(tls_dir, CA_FILE))
        try:
            self._sock = context.wrap_socket(sock, server_hostname=host)
        except ssl.SSLCertVerificationError as error:
            raise TlsError(
                f"the certificate of {host} is not trusted ({error.verify_message}): use a name that it lists, and set "
                "SSL_CERT_FILE if its authority is a private one"
            ) from None

    def send(self, data: Buffer) -> int:
        return int(_as_plain_socket(self._sock.send, data))

    def recv(self, size_bytes: int) -> bytes:
        return bytes(_as_plain_socket(self._sock.recv, size_bytes))

    def recv_into(self, view: memoryview) -> int:
        return int(_as_plain_socket(self._sock.recv_into, view))


def _as_plain_socket[T](call: Callable[[Any], T], argument: object) -> T:
    try:
        return call(argument)
    except ssl.SSLWantReadError, ssl.SSLWantWriteError:
        raise BlockingIOError from None
    except OSError:
        # CPython would report this error for the thread's next connection too (gh-148594). A failed setting clears it.
        with suppress(ssl.SSLError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")
        raise


class WebSocket(_Wrapper):
    """The bytes of a dashboard's websocket, which leads to its head's port. Raises OSError."""

    def __init__(self, sock: Any, authority: str, prefix: str, token: bytes) -> None:
        self._sock = sock
        self._protocol = wsproto.WSConnection(wsproto.ConnectionType.CLIENT)
        self._is_open = False
        self._input = bytearray()
        self._pong = b""
        self._unsent = memoryview(b"")
        self._uncounted = 0
        headers = [(b"authorization", f"Tunnel {tunnel_key(token)}".encode())]
        sock.sendall(self._protocol.send(events.Request(authority, prefix + WEBSOCKET_PATH, extra_headers=headers)))
        while not self._is_open:
            self._fill()

    def send(self, data: Buffer) -> int:
        if not self._unsent:
            part = bytes(data[:MESSAGE_BYTES])
            self._unsent = memoryview(self._pong + self._protocol.send(events.BytesMessage(part)))
            self._pong = b""
            self._uncounted = len(part)
        while self._unsent:
            self._unsent = self._unsent[self._sock.send(self._unsent) :]
        return self._uncounted

    def sendall(self, data: bytes) -> None:
        while data:
            data = data[self.send(data) :]

    def recv(self, size_bytes: int) -> bytes:
        while not self._input:
            self._fill()
        data = bytes(self._input[:size_bytes])
        del self._input[:size_bytes]
        return data

    def recv_into(self, view: memoryview) -> int:
        data = self.recv(len(view))
        view[: len(data)] = data
        return len(data)

    def _fill(self) -> None:
        """Handles the next event, or else reads the socket once."""
        try:
            event = next(self._protocol.events(), None)
            if event is None and (data := self._sock.recv(MESSAGE_BYTES)):
                self._protocol.receive_data(data)
                return
        except WebSocketError as error:
            raise ConnectionError(f"the server does not answer as a websocket does: {error}") from None
        if isinstance(event, events.BytesMessage):
            self._input += event.data
        elif isinstance(event, events.AcceptConnection):
            self._is_open = True
        elif isinstance(event, events.Ping):
            self._pong = self._protocol.send(event.response())  # It leaves with the next heartbeat at the latest.
        elif isinstance(event, events.RejectConnection) and event.status_code == 401:
            raise AuthenticationError("the dashboard has refused the token: set FTRAY_TOKEN to the cluster's token")
        elif isinstance(event, events.RejectConnection):
            raise ConnectionError(
                f"the server has answered with status {event.status_code}. It must pass websockets on to a dashboard, "
                "and the token must be the cluster's own"
            )
        elif not isinstance(event, events.Pong):
            raise ConnectionError("the server has closed the websocket")
