"""Chunked unpickling for a thread beside an event loop: releases the GIL every few milliseconds.

Role: replaces `pickle.loads` in `codec.deserialize` where other threads must keep running. The C unpickler
holds the GIL throughout, about a second for ten million objects. When it reads from a file written in Python, it calls
back for each 64 KB frame, and the interpreter can switch threads. For the same reason, large bytes are copied in
chunks. A long string is still decoded in one step.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from pickle import Unpickler
from typing import Any

from ftray.base.serialization.codec import LARGE_BYTES, serialize

CHUNK_BYTES = 1 << 20
SMALL_BYTES = 256
_OPCODES: dict[type, bytes] = {bytes: b"\x80\x05\x8e", bytearray: b"\x80\x05\x96"}
"""Protocol 5, then BINBYTES8 or BYTEARRAY8. An eight-byte length and the data follow."""


class _ChunkReader:
    """A read-once file over several buffers. No read crosses the end of a buffer."""

    def __init__(self, *parts: Any) -> None:
        self._rest = [memoryview(part) for part in reversed(parts)]
        self._at = 0

    def read(self, size: int, /) -> bytes:
        """Python 3.15 resizes the result in place, so a view will not do."""
        return bytes(self._take(size))

    def _take(self, size: int, /) -> memoryview | bytes:
        while self._rest:
            found = self._rest[-1][self._at : self._at + size]
            if found or not size:
                self._at += len(found)
                return found
            self._rest.pop()
            self._at = 0
        return b""

    def readinto(self, target: Any, /) -> int:
        for start in range(0, len(target), CHUNK_BYTES):
            part = self._take(min(CHUNK_BYTES, len(target) - start))
            target[start : start + len(part)] = part
            if not part:
                return start
        return len(target)

    def readline(self) -> bytes:
        raise ValueError("readline is not supported: only old pickle protocols need it")


@cache
def _kinds() -> dict[bytes, type]:
    """The pickles that identify a bytes or bytearray value whose contents are its only buffer."""
    return {serialize(kind(LARGE_BYTES)).inband: kind for kind in _OPCODES}


def loads_chunked(data: bytes | bytearray | memoryview, *, buffers: Sequence[memoryview] = ()) -> Any:
    """`pickle.loads` of a value of protocol 5."""
    if len(buffers) == 1 and len(data) < SMALL_BYTES and (kind := _kinds().get(bytes(data))) is not None:
        # The type's constructor would copy in one step; an unpickler copies in chunks.
        contents = buffers[0]
        return Unpickler(_ChunkReader(_OPCODES[kind] + contents.nbytes.to_bytes(8, "little"), contents, b".")).load()
    return Unpickler(_ChunkReader(data), buffers=buffers).load()
