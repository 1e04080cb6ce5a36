"""An object on its way into this node: where its bytes go, how much of it is here, and who waits for more.

Role: shell, in the thread of `transfers.py`; `store/spreading.py` decides. Its bytes go to their place in shared
memory, or into a new file. What has come into memory can be sent on before the rest is here (`feed`), with the
checksums that it came with.

Rules: a piece counts when its checksum is right. Who is fed has all when that is known here to be whole: what has come
may still turn out to be from a damaged file. When the object does not come after all its room is soon used for
something else: what is just being sent from there then has the wrong checksum, and nothing more is.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Any
from zlib import crc32

from ftray import system
from ftray.raylet.pieces import PIECE, PIECE_BYTES, PIECE_BYTES_MAX, digest_of, disk_errors, send_piece
from ftray.raylet.streams import Stream
from ftray.store.arena import Arena
from ftray.store.spreading import Arrival

if TYPE_CHECKING:
    from ftray.raylet.transfers import Fetch


class Arriving:
    """See the module."""

    def __init__(self, fetch: Fetch, arena: Arena) -> None:
        import trio

        self.fetch = fetch
        self.plan = Arrival(fetch.size, fetch.node_id)
        self.asked: tuple[str, Any] = "", None
        """The address of who is asked, and what ends that."""
        self.whole: bool | None = None
        """Whether it has come, when that is known."""
        self._arena = arena
        self._file: _NewFile | None = None
        self._checksums: dict[int, tuple[int, int]] = {}
        """Where a piece begins -> its length and checksum."""
        self._changed = trio.lowlevel.ParkingLot()
        self._fed = 0
        """So many nodes wait for more."""

    def goes_on_at(self, fetch: Fetch) -> None:
        """Another node has all of it."""
        self.fetch = fetch
        self.plan.goes_on_at(fetch.node_id)

    @property
    def checksum(self) -> int:
        """Of its file, if it is one."""
        return self._file.checksum if self._file is not None else 0

    async def digest(self, count: int) -> int:
        """Of the first `count` bytes, which are here: all that are, if it is a file. Raises OSError if it turns out
        that it does not come."""
        if self._file is not None:
            return int(self._file.digest.intdigest())
        digest = await digest_of(self._arena.write_view(self.fetch.offset, count, fresh=True)) if count else 0
        self._check()
        return digest

    async def receive(self, stream: Stream) -> None:
        """Takes pieces until nothing is missing. Raises OSError for one that is out of place or damaged."""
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
            if self._fed:  # they are to have it now, also when more is there already
                await trio.lowlevel.checkpoint()

    def missing(self) -> memoryview:
        """The room in memory of what is not here yet."""
        fetch, have = self.fetch, self.plan.have
        return self._arena.write_view(fetch.offset + have, fetch.size - have)

    def grew(self, count: int) -> None:
        """So many bytes more are where they belong."""
        self.plan.received(count)
        self._changed.unpark_all()

    def end(self, whole: bool) -> None:
        """It is here, or will not be."""
        self.whole = whole
        self._changed.unpark_all()
        if self._file is not None:
            self._file.close(keep=whole)

    # --- sending it on -----------------------------------------------------------------------------------------------

    def may_feed(self, start: int, origin: bytes, place: int) -> bool:
        """Whether a node may wait here for what comes after `start`, as `Arrival.may_feed` says."""
        return self.whole is True or (self.whole is None and self.plan.may_feed(start, origin, place))

    async def feed(self, stream: Stream, start: int) -> None:
        """Sends all from `start` on, as it comes. Raises OSError, also if it does not."""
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
    """For what has no room in memory."""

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
