"""The wire format of object transfers between nodes, and the sending of chunks.

Role: shell. `transfers.py` runs the protocol.

    -> requester: its node id (16)                               once, after the handshake
    -> QUESTION: value id (padded with zeros), bytes already received (`start`) and their XXH3, the origin
       and the position in its order (`store/broadcast.py`), and the ids of nodes already tried
                                        <- ANSWER: reply kind, object size, position in the order
                                        ABSENT     nothing
                                        ELSEWHERE  the id of a node that has part of it: ask there
                                        OTHER      nothing: the received prefix does not match
                                        SHARED     where its bytes are on this same machine
    -> 1: copied from there, or 0: please send
                                        <- after 1: received (u8), which shows that the bytes were still pinned
                                        PRESENT    (or after 0) chunks from `start`: length (u32), XXH3 (u64), bytes
                                        <- whole (u8): 0 if its file turned out to be damaged
    -> received (u8)

A question with `start` = SLICES names no object. If the answer is PRESENT, `ReadSlices` and `SlicesRead` follow, each
as a block: length (u32), XXH3 (u64), bytes. The slices are a third block. With TLS, the XXH3 of chunks and blocks
is 0.

Rejected: larger chunks (each node of a chain forwards only whole ones: at 1 MB, 16 nodes need a fifth longer for 100 MB
than one); smaller ones (at a quarter of that, each byte costs a fifth more work); one checksum per object (known only
at the end, after the data was forwarded).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from struct import Struct
from typing import NamedTuple

import trio
from xxhash import xxh3_64

from ftray.base import system
from ftray.base.ids import ATTEMPT_BYTES, NODE_ID_BYTES, OBJECT_ID_BYTES, attempt_of, object_id_of, value_id_of
from ftray.base.wire.threads import NoThreadError
from ftray.raylet.base.services import Services
from ftray.raylet.objects.socket_stream import YIELD_BYTES, Stream
from ftray.store.arena import Arena

REQUEST = Struct(f"<{OBJECT_ID_BYTES + ATTEMPT_BYTES}sQQ{NODE_ID_BYTES}sQB")
ANSWER = Struct("<BQQ")
ABSENT, PRESENT, SHARED, ELSEWHERE, OTHER = range(5)
CHUNK = Struct("<IQ")
RECEIVED = b"\1"
CHUNK_BYTES = 512 << 10
CHUNK_BYTES_MAX = 1 << 20
"""Longer chunks are rejected."""
SLICES = (1 << 64) - 1


class DiskError(OSError):
    """An object's file on this node cannot be read or written; the network is not at fault."""


async def on_disk[T](services: Services, function: Callable[..., T], *args: object) -> T:
    """Does file I/O in a thread, or in the node's own if none can be started. Raises each OSError as a DiskError."""
    try:
        try:
            return await services.in_thread(function, *args)
        except NoThreadError:
            return function(*args)
    except OSError as error:
        failure = DiskError(str(error))
        failure.errno = error.errno
        raise failure from error


class Request(NamedTuple):
    """A request for an object's bytes from `start` on."""

    object_id: bytes
    start: int
    digest: int
    origin: bytes
    place: int
    tried: tuple[bytes, ...]


async def send_request(stream: Stream, request: Request) -> tuple[int, int, int]:
    """Sends a request. Returns the reply kind, the size and the position. Raises OSError."""
    *fixed, tried = request
    await stream.send_all(REQUEST.pack(*fixed, len(tried)) + b"".join(tried))
    what, size, place = ANSWER.unpack(await stream.receive_exactly(ANSWER.size))
    return what, size, place


async def receive_request(stream: Stream) -> Request:
    """Receives the next request. Raises OSError."""
    padded, start, digest, origin, place, count = REQUEST.unpack(await stream.receive_exactly(REQUEST.size))
    tried = tuple([await stream.receive_exactly(NODE_ID_BYTES) for _ in range(count)])
    return Request(value_id_of(object_id_of(padded), attempt_of(padded)), start, digest, origin, place, tried)


async def send_block(stream: Stream, data: bytes) -> None:
    await stream.send_all(CHUNK.pack(len(data), stream.checksum(data)))
    await stream.send_all(data)


async def receive_block(stream: Stream, bytes_max: int) -> bytes:
    """Raises OSError."""
    length, checksum = CHUNK.unpack(await stream.receive_exactly(CHUNK.size))
    if length > bytes_max:
        raise OSError(f"a block of {length:,} bytes was announced")
    data = await stream.receive_exactly(length)
    if stream.checksum(data) != checksum:
        raise OSError("a block was damaged on its way")
    return data


async def digest_of(view: memoryview) -> int:
    """The XXH3 of some memory."""
    found = xxh3_64()
    for start in range(0, view.nbytes, YIELD_BYTES):
        found.update(view[start : start + YIELD_BYTES])
        await trio.lowlevel.checkpoint()
    return found.intdigest()


async def send_memory(stream: Stream, arena: Arena, offset: int, start: int, end: int) -> None:
    """Sends part of the object stored at `offset` in the arena. Raises OSError."""
    view = arena.write_view(offset, end, fresh=True)
    for at in range(start, end, CHUNK_BYTES):
        chunk = view[at : min(at + CHUNK_BYTES, end)]
        await stream.send_all(CHUNK.pack(chunk.nbytes, stream.checksum(chunk)))
        await stream.copy(chunk, arena.fd, offset + at)


class SpilledObject:
    """Reads a spilled object sequentially. Raises OSError."""

    def __init__(self, services: Services, path: str, size: int) -> None:
        self._services = services
        self._path = path
        self._size = size
        self._fd = -1
        self._at = 0
        self.checksum = xxh3_64()
        """The checksum of the bytes read so far."""

    async def open(self) -> None:
        self._fd = await on_disk(self._services, system.open_fd, self._path, os.O_RDONLY | os.O_CLOEXEC)

    async def digest(self, start: int) -> int:
        """The XXH3 of its first `start` bytes."""
        while self._at < start:
            await on_disk(self._services, self._read, start)
        return self.checksum.intdigest()

    async def send(self, stream: Stream) -> None:
        """Sends the rest of it."""
        while self._at < self._size:
            chunk = await on_disk(self._services, self._read, self._size)
            await send_block(stream, chunk)

    def _read(self, end: int) -> bytes:
        count = min(CHUNK_BYTES_MAX, end - self._at)
        chunk = system.pread(self._fd, count, self._at)
        if len(chunk) < count:
            raise OSError("the file is truncated")
        self.checksum.update(chunk)
        self._at += count
        return chunk

    def close(self) -> None:
        system.close(self._fd)
