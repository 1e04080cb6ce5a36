"""Splits a byte stream into frames.

Role: pure. A frame is `u32 header_len, u32 payload_len` (little endian), header, payload. The decoder takes received
bytes and yields complete frames. A length over the limit raises at once, before any data is awaited. Small payloads are
`bytes` copies and large ones get their own buffer, so a retained payload never pins a whole receive buffer.

Rejected: one length and a header that says where the payload starts (the decoder would have to parse headers); a
checksum per frame (loopback and unix sockets do not flip bits; stored and transferred objects have their own).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct

from ftray.exceptions import ProtocolError

PREFIX = Struct("<II")
PREFIX_BYTES = PREFIX.size
LARGE_BYTES = 1 << 16
HUNGRY_BYTES = 1 << 20
"""More than a TLS socket decrypts at once, so that `fill` leaves nothing in it."""


def encode_frame(header: bytes, payload_bytes: int) -> bytes:
    """Returns the frame up to its payload, which the sender appends unchanged."""
    return PREFIX.pack(len(header), payload_bytes) + header


class FrameDecoder:
    """Splits a stream into `(header, payload)` frames. `feed` raises ProtocolError for a length over the limit.
    `allocate` makes the buffer for a large payload."""

    __slots__ = ("_allocate", "_buffer", "_filled", "_header", "_large", "_payload_len", "frame_bytes_max", "is_hungry")

    def __init__(self, frame_bytes_max: int, allocate: Callable[[int], bytearray] = bytearray) -> None:
        self._allocate = allocate
        self.frame_bytes_max = frame_bytes_max
        self.is_hungry = False
        """Whether a frame lacks so much that `fill` pays."""
        self._buffer = b""
        self._large: bytearray | None = None
        """A large header or payload, collected in place: joining chunks repeatedly would be quadratic."""
        self._filled = 0
        self._header: bytes | None = None
        """The header whose payload is being collected. None while collecting a header; `_payload_len` follows it."""
        self._payload_len = 0

    def feed(self, data: bytes) -> Iterator[tuple[bytes, bytes | bytearray]]:
        """Takes the bytes that arrived, yields each complete frame. Exhaust the iterator before the next call."""
        if not self._buffer and self._large is None and PREFIX_BYTES <= len(data) <= self.frame_bytes_max:
            header_len, payload_len = PREFIX.unpack_from(data)
            body = PREFIX_BYTES + header_len
            if body + payload_len == len(data):  # One frame, as when a caller waits for each reply.
                return iter([(data[PREFIX_BYTES:body], data[body:])])
        return self._frames(data)

    def _frames(self, data: bytes) -> Iterator[tuple[bytes, bytes | bytearray]]:
        while self._large is not None:
            large = self._large
            take = min(len(data), len(large) - self._filled)
            large[self._filled : self._filled + take] = data[:take]
            self._filled += take
            self.is_hungry = len(large) - self._filled > HUNGRY_BYTES
            if self._filled < len(large):
                return
            data = data[take:]
            header, self._header = self._header, None
            if header is not None:
                self._large = None
                self._filled = 0
                yield header, large
            else:
                self._collect(bytes(large), self._payload_len)
        if self._buffer:
            data = self._buffer + data
            self._buffer = b""
        position = 0
        end = len(data)
        unpack = PREFIX.unpack_from
        while end - position >= PREFIX_BYTES:
            header_len, payload_len = unpack(data, position)
            if header_len > self.frame_bytes_max or payload_len > self.frame_bytes_max:
                raise ProtocolError(
                    f"a frame announces {header_len} header and {payload_len} payload bytes; "
                    f"the limit for each is {self.frame_bytes_max}"
                )
            start = position + PREFIX_BYTES
            body = start + header_len
            stop = body + payload_len
            if stop > end:
                if payload_len > LARGE_BYTES and body <= end:
                    self._collect(data[start:body], payload_len, data[body:])
                    return
                if header_len > LARGE_BYTES and body > end:
                    self._payload_len = payload_len
                    self._collect(None, header_len, data[start:])
                    return
                break
            position = stop
            yield data[start:body], data[body:stop]
        if position < end:
            self._buffer = data[position:] if position else data

    def fill(self, read_into: Callable[[memoryview], int]) -> int:
        """Reads straight into the frame that is being collected, and returns the count. `feed` must follow."""
        assert self._large is not None
        count = read_into(memoryview(self._large)[self._filled :])
        self._filled += count
        self.is_hungry = len(self._large) - self._filled > HUNGRY_BYTES
        return count

    def _collect(self, header: bytes | None, size: int, begun: bytes = b"") -> None:
        self._header = header
        self._large = self._allocate(size)
        self._filled = len(begun)
        self._large[: self._filled] = begun
        self.is_hungry = size - self._filled > HUNGRY_BYTES

    @property
    def pending_bytes(self) -> int:
        """Bytes of an incomplete frame. Nonzero at end-of-file means that the stream was truncated."""
        collected = 0 if self._large is None else PREFIX_BYTES + len(self._header or b"") + self._filled
        return len(self._buffer) + collected
