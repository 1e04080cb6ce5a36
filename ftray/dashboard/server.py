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

from ftray.dashboard import limits

log = logging.getLogger("ftray.dashboard")

BUSY_LINGER_S = 0.2


class _Client:
    """A stream that ends its Hypercorn context with its input. Otherwise a closed connection would keep its slot until
    its idle timeout."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self.context = WorkerContext(None)

    async def receive_some(self, size_bytes: int) -> bytes:
        data = b""
        try:
            data = await self._stream.receive_some(size_bytes)
            return data
        finally:
            if not data:
                await self.context.terminated.set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


async def serve(app: ASGIApp, listener: socket.socket) -> None:
    """Serves until it is cancelled."""
    config = Config()
    config.errorlog = log
    config.include_server_header = False
    config.keep_alive_timeout = limits.IDLE_S
    config.h11_max_incomplete_size = config.h2_max_header_list_size = limits.URL_BYTES_MAX + limits.HEADER_BYTES_MAX
    config.h2_max_concurrent_streams = 8
    config.websocket_max_message_size = limits.BODY_BYTES_MAX
    wrapped = ASGIWrapper(cast(Any, app))
    slots = trio.CapacityLimiter(limits.CONNECTIONS_MAX)

    async def handle(stream: trio.SocketStream) -> None:
        if not slots.available_tokens:
            return await _refuse(stream)
        slots.acquire_nowait()
        try:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(limits.STALL_S * 1000))
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            client = _Client(stream)
            await TCPServer(wrapped, config, client.context, ConnectionState({}), cast(Any, client)).run()
        except Exception as error:  # Anyone can cause this, so it must not fill the log.
            log.debug("a connection failed: %r", error)
        finally:
            slots.release()

    await trio.serve_listeners(handle, [trio.SocketListener(trio.socket.from_stdlib_socket(listener))])


async def _refuse(stream: trio.SocketStream) -> None:
    body = json.dumps({"error": f"the dashboard has {limits.CONNECTIONS_MAX} connections: try again later"})
    headers = f"content-type: application/json\r\ncontent-length: {len(body)}\r\nconnection: close\r\nretry-after: 1"
    with trio.move_on_after(BUSY_LINGER_S), contextlib.suppress(trio.BrokenResourceError):
        await stream.send_all(f"HTTP/1.1 503 Service Unavailable\r\n{headers}\r\n\r\n{body}".encode())
        await stream.send_eof()
        async for _ in stream:  # Closing with unread data would reset the connection.
            pass
