"""An object being received: its destination, its progress, and the nodes that wait for more of it.

Role: shell, in the tasks of `transfers.py`; `store/broadcast.py` decides. Data goes to shared memory or a new file.
Chunks in memory can be forwarded (`feed`) with their original checksums before the rest arrives.

Rules: a chunk counts once its checksum matches. A forwarded transfer completes only when the object is verified here,
because the data may come from a damaged file. If the transfer fails, its space is soon reused: a chunk in flight then
fails its checksum, and no more are sent.
"""

from __future__ import annotations

import contextlib
import os
from typing import NamedTuple

import trio
from xxhash import xxh3_64

from ftray.base import system
from ftray.raylet.base.services import Services
from ftray.raylet.objects.chunk_protocol import CHUNK, CHUNK_BYTES, CHUNK_BYTES_MAX, digest_of, on_disk, send_memory
from ftray.raylet.objects.socket_stream import Stream
from ftray.store.arena import POPULATE_BYTES, Arena
from ftray.store.broadcast import Arrival


class Fetch(NamedTuple):
    """A request to fetch an object into memory or, with a `path`, into a new file. Reusing the number of a fetch whose
    source was lost resumes it."""

    number: int
    address: str
    """The address of the node with a complete copy."""
    object_id: bytes
    size: int
    offset: int
    path: str = ""
    node_id: bytes = b""


class PartialObject:
    def __init__(self, fetch: Fetch, arena: Arena, services: Services) -> None:
        self.fetch = fetch
        self.plan = Arrival(fetch.size, fetch.node_id)
        self.asked: tuple[str, trio.CancelScope] = "", trio.CancelScope()
        """The current source's address, and the scope that cancels the request."""
        self.whole: bool | None = None
        """Whether the transfer succeeded; None until it ends."""
        self._arena = arena
        self._services = services
        self._file: _NewFile | None = None
        self._changed = trio.lowlevel.ParkingLot()
        self._fed = 0
        """The number of nodes waiting for more data."""

    def resume_from(self, fetch: Fetch) -> None:
        """Switches to another node that has a complete copy."""
        self.fetch = fetch
        self.plan.resume_from(fetch.node_id)

    @property
    def checksum(self) -> int:
        """The file's checksum, or 0 in memory."""
        return self._file.checksum.intdigest() if self._file is not None else 0

    async def digest(self, count: int) -> int:
        """The digest of the first `count` received bytes (for a file, of all). Raises OSError if the transfer
        failed."""
        if self._file is not None:
            return self.checksum
        digest = await digest_of(self._arena.write_view(self.fetch.offset, count, fresh=True)) if count else 0
        self._check()
        return digest

    async def receive(self, stream: Stream) -> None:
        """Receives all missing chunks. Raises OSError for a misplaced or damaged chunk."""
        plan = self.plan
        fetch = self.fetch
        if fetch.path and self._file is None:
            self._file = await on_disk(self._services, _NewFile, fetch.path)
        while not plan.whole:
            missing = plan.size - plan.have
            batch = 0 if self._fed else missing  # Batching would delay the nodes that wait for forwarded chunks.
            length, checksum = CHUNK.unpack(await stream.receive_exactly(CHUNK.size, batch))
            if not 0 < length <= min(missing, CHUNK_BYTES_MAX):
                raise OSError(f"a chunk of {length:,} bytes where {missing:,} are missing")
            chunk = memoryview(bytearray(length)) if fetch.path else self.next_view(length)
            await stream.receive_into(chunk, max(batch - length, 0))
            if stream.checksum(chunk) != checksum:
                raise OSError("a chunk was damaged in transit")
            if self._file is not None:
                await on_disk(self._services, self._file.write, chunk, plan.have)
            self.add_received(length)
            if self._fed:  # forward it now, even if more is ready to read
                await trio.lowlevel.checkpoint()

    def next_view(self, count: int) -> memoryview:
        """The memory for the next `count` bytes. Mapping all of a large object at once would stall the node."""
        plan = self.plan
        ahead = min(max(count, POPULATE_BYTES), plan.size - plan.have)
        return self._arena.write_view(self.fetch.offset + plan.have, ahead)[:count]

    def add_received(self, count: int) -> None:
        """Records `count` more stored bytes."""
        self.plan.received(count)
        self._changed.unpark_all()

    def end(self, whole: bool) -> None:
        self.whole = whole
        self._changed.unpark_all()

    async def close_file(self, keep: bool) -> None:
        """Closes the file, if there is one, even in a cancelled task."""
        if self._file is not None:
            with trio.CancelScope(shield=True), contextlib.suppress(OSError):
                await on_disk(self._services, self._file.close, keep)

    # --- forwarding --------------------------------------------------------------------------------------------------

    def may_serve(self, start: int, origin: bytes, place: int) -> bool:
        """Whether a node may wait here for the data after `start`; see `Arrival.may_serve`."""
        return self.whole is True or (self.whole is None and self.plan.may_serve(start, origin, place))

    async def feed(self, stream: Stream, start: int) -> None:
        """Forwards the data from `start` as it arrives. Raises OSError if either side fails."""
        self._fed += 1
        try:
            await self._feed(stream, start)
        finally:
            self._fed -= 1
        self._check()

    async def _feed(self, stream: Stream, at: int) -> None:
        plan = self.plan
        offset = self.fetch.offset
        while at < plan.have or self.whole is None:
            if at == plan.have:
                await self._changed.park()
                continue
            self._check()
            end = min(at + CHUNK_BYTES, plan.have)
            await send_memory(stream, self._arena, offset, at, end)
            at = end
            await trio.lowlevel.checkpoint()

    def _check(self) -> None:
        if self.whole is False:
            raise OSError("the transfer to this node has failed")


class _NewFile:
    """The file for an object that does not fit in memory."""

    def __init__(self, path: str) -> None:
        system.makedirs(system.realpath(os.path.dirname(path)), 0o700, exist_ok=True)
        self._fd = system.open_fd(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        self._path = path
        self.checksum = xxh3_64()

    def write(self, chunk: memoryview, at: int) -> None:
        left = chunk
        while left:
            left = left[system.pwrite(self._fd, left, at + chunk.nbytes - left.nbytes) :]
        self.checksum.update(chunk)

    def close(self, keep: bool) -> None:
        system.close(self._fd)
        if not keep:
            system.unlink(self._path)
