"""An object being received: its destination, its progress, and the nodes that wait for more of it.

Role: shell, in the thread of `transfers.py`; `store/broadcast.py` decides. Data goes to shared memory or a new file.
Chunks in memory can be forwarded (`feed`) with their original checksums before the rest arrives.

Rules: a chunk counts once its checksum matches. A forwarded transfer completes only when the object is verified here,
because the data may come from a damaged file. If the transfer fails, its space is soon reused: a chunk in flight then
fails its checksum, and no more are sent.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Any
from zlib import crc32

from ftray import system
from ftray.raylet.objects.chunk_protocol import PIECE, PIECE_BYTES, PIECE_BYTES_MAX, digest_of, disk_errors, send_piece
from ftray.raylet.objects.socket_stream import Stream
from ftray.store.arena import Arena
from ftray.store.broadcast import Arrival

if TYPE_CHECKING:
    from ftray.raylet.objects.transfers import Fetch


class Arriving:
    """Receives one object and forwards its chunks."""

    def __init__(self, fetch: Fetch, arena: Arena) -> None:
        import trio

        self.fetch = fetch
        self.plan = Arrival(fetch.size, fetch.node_id)
        self.asked: tuple[str, Any] = "", None
        """The current source's address, and the handle that cancels the request."""
        self.whole: bool | None = None
        """Whether the transfer succeeded; None until it ends."""
        self._arena = arena
        self._file: _NewFile | None = None
        self._checksums: dict[int, tuple[int, int]] = {}
        """Chunk offset -> length and checksum."""
        self._changed = trio.lowlevel.ParkingLot()
        self._fed = 0
        """The number of nodes waiting for more data."""

    def goes_on_at(self, fetch: Fetch) -> None:
        """Switches to another node that has a complete copy."""
        self.fetch = fetch
        self.plan.goes_on_at(fetch.node_id)

    @property
    def checksum(self) -> int:
        """The file's checksum, or 0 in memory."""
        return self._file.checksum if self._file is not None else 0

    async def digest(self, count: int) -> int:
        """The digest of the first `count` received bytes (for a file, of all). Raises OSError if the transfer
        failed."""
        if self._file is not None:
            return int(self._file.digest.intdigest())
        digest = await digest_of(self._arena.write_view(self.fetch.offset, count, fresh=True)) if count else 0
        self._check()
        return digest

    async def receive(self, stream: Stream) -> None:
        """Receives all missing chunks. Raises OSError for a misplaced or damaged chunk."""
        import trio
        from xxhash import xxh3_64_intdigest

        plan, fetch = self.plan, self.fetch
        if fetch.path and self._file is None:
            with disk_errors():
                self._file = _NewFile(fetch.path)
        memory = None if fetch.path else self._arena.write_view(fetch.offset, fetch.size)
        while not plan.whole:
            length, checksum = PIECE.unpack(await stream.take(PIECE.size))
            missing = plan.size - plan.have
            if not 0 < length <= min(missing, PIECE_BYTES_MAX):
                raise OSError(f"a piece of {length:,} bytes where {missing:,} are missing")
            piece = memory[plan.have : plan.have + length] if memory is not None else memoryview(bytearray(length))
            await stream.fill(piece)
            if xxh3_64_intdigest(piece) != checksum:
                raise OSError("a piece was damaged on its way")
            if self._file is not None:
                with disk_errors():
                    self._file.write(piece, plan.have)
            else:
                self._checksums[plan.have] = length, checksum
            self.grew(length)
            if self._fed:  # forward it now, even if more is ready to read
                await trio.lowlevel.checkpoint()

    def missing(self) -> memoryview:
        """The memory for the part not yet received."""
        fetch, have = self.fetch, self.plan.have
        return self._arena.write_view(fetch.offset + have, fetch.size - have)

    def grew(self, count: int) -> None:
        """Records `count` more stored bytes."""
        self.plan.received(count)
        self._changed.unpark_all()

    def end(self, whole: bool) -> None:
        """Ends the transfer in success or failure."""
        self.whole = whole
        self._changed.unpark_all()
        if self._file is not None:
            self._file.close(keep=whole)

    # --- forwarding --------------------------------------------------------------------------------------------------

    def may_feed(self, start: int, origin: bytes, place: int) -> bool:
        """Whether a node may wait here for the data after `start`; see `Arrival.may_feed`."""
        return self.whole is True or (self.whole is None and self.plan.may_feed(start, origin, place))

    async def feed(self, stream: Stream, start: int) -> None:
        """Forwards the data from `start` as it arrives. Raises OSError if either side fails."""
        self._fed += 1
        try:
            await self._feed(stream, start)
        finally:
            self._fed -= 1
        self._check()

    async def _feed(self, stream: Stream, at: int) -> None:
        import trio
        from xxhash import xxh3_64_intdigest

        plan, offset = self.plan, self.fetch.offset
        while at < plan.have or self.whole is None:
            if at == plan.have:
                await self._changed.park()
                continue
            self._check()
            length, checksum = self._checksums.get(at, (0, 0))
            if not length:
                length = min(PIECE_BYTES, plan.have - at)
                checksum = xxh3_64_intdigest(self._arena.write_view(offset + at, length, fresh=True))
            await send_piece(stream, self._arena, offset + at, length, checksum)
            at += length
            await trio.lowlevel.checkpoint()

    def _check(self) -> None:
        if self.whole is False:
            raise OSError("it does not come here after all")


class _NewFile:
    """The file for an object that does not fit in memory."""

    def __init__(self, path: str) -> None:
        from xxhash import xxh3_64

        system.makedirs(system.realpath(os.path.dirname(path)), 0o700, exist_ok=True)
        self._fd = system.open_fd(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        self._path = path
        self.checksum = 0
        self.digest = xxh3_64()

    def write(self, piece: memoryview, at: int) -> None:
        left = piece
        while left:
            left = left[system.pwrite(self._fd, left, at + piece.nbytes - left.nbytes) :]
        self.checksum = crc32(piece, self.checksum)
        self.digest.update(piece)

    def close(self, keep: bool) -> None:
        system.close(self._fd)
        if not keep:
            with contextlib.suppress(FileNotFoundError):
                system.unlink(self._path)
