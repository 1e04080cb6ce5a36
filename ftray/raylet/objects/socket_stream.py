"""A socket wrapper for trio tasks: sends and receives whole buffers, with a timeout on every wait.

Role: shell. `raylet/objects/transfers.py` runs the protocol over it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Callable

import trio
from xxhash import xxh3_64_intdigest

from ftray.base import system
from ftray.base.wire import tcp
from ftray.base.wire.channels import is_encrypted
from ftray.base.wire.connector import Connector
from ftray.base.wire.endpoints import parse_endpoint
from ftray.base.wire.handshake import ROLE_TRANSFER

SILENCE_S = 10.0
"""A peer without progress for this long is abandoned; the requester looks for the object elsewhere."""
_NO_SENDFILE = frozenset((errno.EINVAL, errno.ENOSYS, errno.EPERM, errno.EOPNOTSUPP))
"""Errors that mean that `sendfile` is unsupported, for this file and socket or at all."""
YIELD_BYTES = 4 << 20
"""A transfer lets other tasks run after so many bytes, which take one or two milliseconds."""
BATCH_BYTES = 2 << 20
BATCH_BYTES_MIN = 64 << 10
BATCH_WAIT_S = 0.005


class Stream:
    """A socket for a trio task. Raises OSError for every failure, including timeouts."""

    __slots__ = ("_moved", "on_received", "sock")

    def __init__(self, sock: system.Socket, on_received: Callable[[], None] = lambda: None) -> None:
        self.sock = sock
        self.on_received = on_received
        self._moved = 0
        """Bytes since the task last yielded."""

    async def receive_into(self, view: memoryview, following_bytes: int = 0) -> None:
        """Receives until the view is full. `following_bytes` more are on their way, and may be awaited with these."""
        at = 0
        while at < view.nbytes:
            try:
                count = self.sock.recv_into(view[at:])
            except BlockingIOError:
                await self._wait_for_data(view.nbytes - at + following_bytes)
                continue
            if not count:
                raise OSError("the connection was closed")
            at += count
            self.on_received()
        await self._count(at)

    async def receive_exactly(self, count: int, following_bytes: int = 0) -> bytes:
        data = bytearray(count)
        await self.receive_into(memoryview(data), following_bytes)
        return bytes(data)

    async def send_all(self, data: bytes | memoryview) -> None:
        view = memoryview(data)
        while view:
            try:
                view = view[self.sock.send(view) :]
            except BlockingIOError:
                await self._wait(writable=True)

    def checksum(self, data: bytes | memoryview) -> int:
        """The XXH3 of data on this stream; 0 with TLS, which checks each record itself."""
        return 0 if is_encrypted(self.sock) else xxh3_64_intdigest(data)

    async def copy(self, view: memoryview, fd: int, offset: int) -> None:
        """Sends a view of shared memory, which lies at `offset` of a file. Without TLS, the kernel reads it there."""
        count = view.nbytes
        if is_encrypted(self.sock):
            await self.send_all(view)
            return await self._count(count)
        while count:
            try:
                sent = system.sendfile(self.sock.fileno(), fd, offset, count)
            except BlockingIOError:
                await self._wait(writable=True)
                continue
            except OSError as error:
                if error.errno not in _NO_SENDFILE:
                    raise
                await self.send_all(view[-count:])
                sent = count
            if not sent:
                raise OSError("the file is truncated")
            offset += sent
            count -= sent
            await self._count(sent)

    async def wait_for_input(self) -> None:
        """Waits, without a timeout, until the peer has sent something or closed the connection."""
        if not getattr(self.sock, "buffered", False):
            await trio.lowlevel.wait_readable(self.sock)

    async def _count(self, moved: int) -> None:
        self._moved += moved
        if self._moved >= YIELD_BYTES:
            self._moved = 0
            await trio.lowlevel.checkpoint()

    async def _wait_for_data(self, expected_bytes: int) -> None:
        """Waits briefly for a whole batch, then for any data. Waking for each packet costs a third more CPU."""
        if expected_bytes >= BATCH_BYTES_MIN:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(expected_bytes, BATCH_BYTES))
            try:
                with trio.move_on_after(BATCH_WAIT_S):
                    await trio.lowlevel.wait_readable(self.sock)
                    self._moved = 0
                    return
            finally:
                self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        await self._wait(writable=False)

    async def _wait(self, writable: bool) -> None:
        """Acknowledgements count as progress: on a slow network the send buffer takes over `SILENCE_S` to drain."""
        self._moved = 0
        ready = trio.lowlevel.wait_writable if writable else trio.lowlevel.wait_readable
        acked = -1
        deadline = trio.current_time() + SILENCE_S
        while trio.current_time() < deadline:
            with trio.move_on_after(SILENCE_S / 10):
                await ready(self.sock)
                return
            before, acked = acked, tcp.tcp_info(self.sock).bytes_acked
            if 0 <= before < acked:
                deadline = trio.current_time() + SILENCE_S
        raise OSError(f"nothing {'was taken' if writable else 'arrived'} for {SILENCE_S:g} s")


async def connect(endpoint: str) -> system.Socket:
    """Opens a non-blocking connection. Raises OSError."""
    try:
        family, address = parse_endpoint(endpoint)
    except ValueError as error:  # It is from a node's record.
        raise ConnectionRefusedError(str(error)) from None
    if family == socket.AF_UNIX:
        local = system.Socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        if code := local.connect_ex(address):
            local.close()
            raise OSError(code, os.strerror(code))
        return local
    with contextlib.closing(Connector(address[0], address[1], SILENCE_S)) as connector:
        while (sock := connector.advance()) is None:
            with trio.move_on_after(connector.wait_s):
                await trio.lowlevel.wait_readable(connector)
        return sock


def is_here(sock: system.Socket) -> bool:
    """Whether the other end may be on this machine. Only a hint: a local proxy looks the same."""
    return sock.family != socket.AF_UNIX and sock.getpeername()[0] == sock.getsockname()[0]


def tune(sock: system.Socket) -> None:
    """Sets the options of a transfer connection. Buffer sizes are left alone: setting one turns off its autotuning."""
    if sock.family != socket.AF_UNIX:
        tcp.configure(sock, ROLE_TRANSFER)
