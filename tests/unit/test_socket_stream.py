"""A transfer is given up for silence, but not for slowness."""

from __future__ import annotations

import socket

import pytest
import trio
from trio.testing import MockClock

from ftray.raylet.objects.socket_stream import SILENCE_S, Stream


def test_a_sender_waits_for_as_long_as_its_data_is_acknowledged() -> None:
    async def main(sender: socket.socket, receiver: socket.socket) -> None:
        async def trickle() -> None:
            for _ in range(6):
                await trio.sleep(SILENCE_S / 2)
                receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
                sender.send(b"x")
                receiver.recv(1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(trickle)
            with pytest.raises(OSError, match="nothing arrived"):
                await Stream(sender).receive_exactly(1)
            assert trio.current_time() > 3 * SILENCE_S

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        sender.setblocking(False)
        with server.accept()[0] as receiver:
            trio.run(main, sender, receiver, clock=MockClock(autojump_threshold=0))
