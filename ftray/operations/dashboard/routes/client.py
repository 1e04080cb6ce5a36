"""A websocket that leads to this head's port, for clients that can reach only a reverse proxy.

Role: shell. It copies bytes. The head authenticates the connection inside as it does any other.
"""

from __future__ import annotations

import contextlib

import trio
from starlette.routing import BaseRoute, WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

from ftray.base.wire.endpoints import split_address
from ftray.exceptions import FtrayError
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.client.transport.admission import WEBSOCKET_PATH
from ftray.operations.dashboard.replies import error_reply


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    def own_address() -> tuple[str, int]:
        node_id = bytes.fromhex((connection.address.session or {}).get("node_id", ""))
        record = connection.read(Table.NODES, node_id, cached=True)
        if record is None or not record.endpoint.startswith("tcp:"):
            raise FtrayError("it has no port, since `ftray start` has not started it")
        return split_address(record.endpoint)

    async def tunnel(socket: WebSocket) -> None:
        try:
            head = await trio.open_tcp_stream(*await trio.to_thread.run_sync(own_address))
        except (OSError, FtrayError) as error:
            await socket.send_denial_response(error_reply(503, f"this dashboard cannot reach its head: {error}"))
            return
        async with head, trio.open_nursery() as nursery:
            await socket.accept()
            nursery.start_soon(_to_client, head, socket, nursery.cancel_scope)
            with contextlib.suppress(trio.BrokenResourceError):
                while data := (await socket.receive()).get("bytes"):
                    await head.send_all(data)
            nursery.cancel_scope.cancel()

    return [WebSocketRoute(WEBSOCKET_PATH, tunnel)]


async def _to_client(head: trio.SocketStream, socket: WebSocket, both: trio.CancelScope) -> None:
    with contextlib.suppress(trio.BrokenResourceError, WebSocketDisconnect):
        async for data in head:
            await socket.send_bytes(bytes(data))
        await socket.close()
    both.cancel()
