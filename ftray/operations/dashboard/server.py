"""Accepts connections, and serves each with Hypercorn's trio protocol stack.

Role: shell.

Rejected: `hypercorn.trio.serve`. It has no limit on connections, and an exception in one of them ends them all.
"""

from __future__ import annotations

import contextlib
import json
import logging
import socket
from typing import Any, cast

import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from starlette.types import ASGIApp

from ftray.base.wire.tls_folder import tls_folder
from ftray.operations.dashboard import limits

log = logging.getLogger("ftray.dashboard")

BUSY_LINGER_S = 0.2
PROBES_MAX, PROBE_S = 64, 5.0
"""Connections beyond the limit that may ask for the head's health, and for how long."""
PROBES = (b"GET /healthz ", b"GET /readyz ", b"GET /api/gcs_healthz ", b"GET /api/local_raylet_healthz ")
HTTPS_ONLY = "this dashboard uses TLS: write https:// in its address, and for ftray's clients set FTRAY_TLS_DIR"


class _Client:
    """A stream that ends its Hypercorn context with its input. Otherwise a closed connection would keep its slot until
    its idle timeout."""

    def __init__(self, stream: trio.abc.Stream, first: bytes = b"") -> None:
        self._stream = stream
        self._first = first
        self.context = WorkerContext(None)

    async def receive_some(self, size_bytes: int) -> bytes:
        data, self._first = self._first, b""
        try:
            data = data or bytes(await self._stream.receive_some(size_bytes))
            return data
        finally:
            if not data:
                await self.context.terminated.set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


async def serve(app: ASGIApp, listener: socket.socket, tls_dir: str = "") -> None:
    """Serves until it is cancelled; with a `tls_dir`, only HTTPS."""
    config = Config()
    config.errorlog = log
    config.include_server_header = False
    config.keep_alive_timeout = config.ssl_handshake_timeout = limits.IDLE_S
    config.h11_max_incomplete_size = config.h2_max_header_list_size = limits.URL_BYTES_MAX + limits.HEADER_BYTES_MAX
    config.h2_max_concurrent_streams = 8
    config.websocket_max_message_size = limits.BODY_BYTES_MAX
    wrapped = ASGIWrapper(cast(Any, app))
    if tls_dir:
        tls_folder(tls_dir).contexts()
    slots = trio.CapacityLimiter(limits.CONNECTIONS_MAX)
    probes = trio.CapacityLimiter(PROBES_MAX)

    def secured(stream: trio.SocketStream) -> trio.abc.Stream:
        if not tls_dir:
            return stream
        return trio.SSLStream(stream, tls_folder(tls_dir).contexts().https, server_side=True, https_compatible=True)

    async def serve_probe(stream: trio.abc.Stream) -> bool:
        """Whether the client asked for the head's health. A refusal would make Kubernetes restart a busy head."""
        first = b""
        with trio.move_on_after(PROBE_S), contextlib.suppress(Exception):  # Anyone can cause an error.
            async with probes:
                with trio.move_on_after(BUSY_LINGER_S):
                    first = bytes(await stream.receive_some())
                if first.startswith(PROBES):
                    client = _Client(stream, first)
                    await TCPServer(wrapped, config, client.context, ConnectionState({}), cast(Any, client)).run()
        return first.startswith(PROBES)

    async def handle(stream: trio.SocketStream) -> None:
        if not slots.available_tokens:
            extra = secured(stream)
            if probes.available_tokens and await serve_probe(extra):
                return None
            busy = f"the dashboard has {limits.CONNECTIONS_MAX} connections: try again later"
            return await _refuse(extra, "503 Service Unavailable", busy, "retry-after: 1\r\n")
        slots.acquire_nowait()
        try:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(limits.STALL_S * 1000))
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if tls_dir and not await _begins_with_tls(stream):
                return await _refuse(stream, "400 Bad Request", HTTPS_ONLY)
            client = _Client(secured(stream))
            await TCPServer(wrapped, config, client.context, ConnectionState({}), cast(Any, client)).run()
        except Exception as error:  # Anyone can cause this, so it must not fill the log.
            log.debug("a connection failed: %r", error)
        finally:
            slots.release()

    await trio.serve_listeners(handle, [trio.SocketListener(trio.socket.from_stdlib_socket(listener))])


async def _begins_with_tls(stream: trio.SocketStream) -> bool:
    with trio.fail_after(limits.IDLE_S):
        return await stream.socket.recv(1, socket.MSG_PEEK) == b"\x16"


async def _refuse(stream: trio.abc.Stream, status: str, reason: str, more_headers: str = "") -> None:
    body = json.dumps({"error": reason})
    headers = f"content-type: application/json\r\ncontent-length: {len(body)}\r\nconnection: close\r\n{more_headers}"
    with trio.move_on_after(BUSY_LINGER_S), contextlib.suppress(trio.BrokenResourceError):
        await stream.send_all(f"HTTP/1.1 {status}\r\n{headers}\r\n{body}".encode())
        if isinstance(stream, trio.SocketStream):
            await stream.send_eof()
        async for _ in stream:  # Closing with unread data would reset the connection.
            pass
