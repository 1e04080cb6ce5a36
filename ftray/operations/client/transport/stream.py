"""A byte stream that outlives its connections: each byte arrives once and in order, or the stream ends.

Role: pure. Both ends are alike. A connection carries two kinds of records:

    DATA  offset  length, and then the bytes
    ACK   the number of bytes received, and the offset up to which the peer may send

A sender keeps its bytes until they are acknowledged, and starts again from there on each new connection. The receiver
skips what it already has. So resuming needs no negotiation, and a large value continues where it was cut off.

An ACK is also the heartbeat. A tunnel or a NAT may drop a connection without telling either end, so silence ends a
connection. Only the grace time ends the stream.

Rejected: numbering whole messages (a large one might never get through a connection that breaks often); TCP's
keepalives and flow control (they reach only the nearest end of a tunnel, and a full buffer would stop the heartbeats).
"""

from __future__ import annotations

import enum
from collections import deque
from math import inf
from struct import Struct
from typing import Final

from ftray.exceptions import ProtocolError

type Buffer = bytes | bytearray | memoryview

RECORD = Struct("<BQQ")
DATA: Final = 1
ACK: Final = 2
RECORD_BYTES_MAX = 256 << 10
COPIED_BYTES_MAX = 16 << 10
"""Writes up to this size are copied together. Larger ones are only referred to."""
WINDOW_BYTES = 32 << 20
"""How much a peer may send beyond what has been handled. It allows 2 Gbit/s at a round trip of 100 ms."""
ACK_DELAY_MS = 20.0
HEARTBEAT_MS = 2_000.0
SILENCE_MS = 10_000.0


class Phase(enum.Enum):
    DETACHED = "there is no connection, and the grace time runs"
    RESUMING = "a new connection has not delivered anything yet, and the grace time runs"
    CONNECTED = "the peer has been heard on this connection"
    EXPIRED = "the grace time is over"


TRANSITIONS: Final = {
    Phase.DETACHED: {Phase.RESUMING: "a new connection", Phase.EXPIRED: "the grace time is over"},
    Phase.RESUMING: {Phase.CONNECTED: "the peer is heard", Phase.DETACHED: "it breaks or stays silent"},
    Phase.CONNECTED: {Phase.DETACHED: "it breaks, falls silent or is replaced"},
}


class Stream:
    """One end of a stream. Its shell sends all of one `output` before it asks for the next."""

    def __init__(self, now_ms: float, grace_ms: float, window_bytes: int = WINDOW_BYTES) -> None:
        self.phase = Phase.DETACHED
        self.grace_ms = grace_ms
        self._window_bytes = window_bytes
        self._lost_ms = now_ms
        self._heard_ms = now_ms
        self._ack_due_ms = now_ms

        self.written = 0
        self.acknowledged = 0
        self._position = 0
        """The offset of the next byte to send on this connection."""
        self._allowed = window_bytes
        self._sent: deque[memoryview] = deque()
        self._unsent: deque[memoryview] = deque()
        self._tail = bytearray()

        self._received = 0
        self._granted = window_bytes
        self._unhandled_bytes = 0
        self._header = b""
        self._record_offset = 0
        self._record_end = 0

    # --- connections --------------------------------------------------------------------------------------------------

    def _enter(self, phase: Phase) -> None:
        assert phase in TRANSITIONS.get(self.phase, ()), f"a stream cannot go from {self.phase.name} to {phase.name}"
        self.phase = phase

    def attach(self, now_ms: float) -> None:
        """Continues on a new connection."""
        self._enter(Phase.RESUMING)
        self._heard_ms = self._ack_due_ms = now_ms
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._position = self.acknowledged
        self._header = b""
        self._record_offset = self._record_end = 0

    def detach(self, now_ms: float) -> None:
        if self.phase is Phase.CONNECTED:
            self._lost_ms = now_ms
        self._enter(Phase.DETACHED)

    def tick(self, now_ms: float) -> None:
        """Gives up a silent connection, or the stream after its grace time."""
        if now_ms < self.deadline_ms(may_send=False):
            return
        if self.phase is Phase.DETACHED:
            self._enter(Phase.EXPIRED)
        else:
            self.detach(now_ms)

    def deadline_ms(self, may_send: bool) -> float:
        """When `tick` is due, or `output` if the connection has room."""
        if self.phase is Phase.EXPIRED:
            return inf
        if self.phase is Phase.DETACHED:
            return self._lost_ms + self.grace_ms
        return min(self._heard_ms + SILENCE_MS, self._ack_due_ms if may_send else inf)

    # --- sending ------------------------------------------------------------------------------------------------------

    @property
    def backlog_bytes(self) -> int:
        return self.written - self.acknowledged

    def write(self, data: Buffer) -> None:
        """Queues bytes, which must not change until they are acknowledged."""
        self.written += len(data)
        if len(data) <= COPIED_BYTES_MAX:
            self._tail += data
        else:
            self._seal_tail()
            self._unsent.append(memoryview(data))

    def output(self, now_ms: float) -> bytes:
        """The next bytes for the connection, if any are due."""
        self._seal_tail()
        pieces = _take(self._unsent, min(RECORD_BYTES_MAX, self._allowed - self._position))
        if not pieces and now_ms < self._ack_due_ms:
            return b""
        self._ack_due_ms = now_ms + HEARTBEAT_MS
        self._granted = max(self._granted, self._limit())
        ack = RECORD.pack(ACK, self._received, self._granted)
        if not pieces:
            return ack
        length = sum(map(len, pieces))
        header = RECORD.pack(DATA, self._position, length)
        self._position += length
        self._sent.extend(pieces)
        return b"".join([ack, header, *pieces])

    def _seal_tail(self) -> None:
        if self._tail:
            self._unsent.append(memoryview(self._tail))
            self._tail = bytearray()

    def _on_ack(self, received: int, allowed: int) -> None:
        if not self.acknowledged <= received <= self.written - len(self._tail):
            raise ProtocolError(f"the peer acknowledges {received:,} of {self.written:,} bytes")
        _take(self._sent, received - self.acknowledged)
        _take(self._unsent, received - self._position)  # These had arrived on an earlier connection.
        self.acknowledged = received
        self._position = max(self._position, received)
        self._allowed = max(self._allowed, allowed)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(self, data: memoryview, now_ms: float) -> list[memoryview]:
        """Takes bytes of the connection, and returns those parts that continue the stream. Raises ProtocolError."""
        if self.phase is not Phase.CONNECTED:
            self._enter(Phase.CONNECTED)
        self._heard_ms = now_ms
        new = []
        while data:
            if self._record_offset == self._record_end:
                missing = RECORD.size - len(self._header)
                self._header += data[:missing]
                data = data[missing:]
                if len(self._header) == RECORD.size:
                    self._on_header(*RECORD.unpack(self._header))
                continue
            piece = data[: self._record_end - self._record_offset]
            data = data[len(piece) :]
            repeated = self._received - self._record_offset
            self._record_offset += len(piece)
            if repeated < len(piece):
                new.append(piece[repeated:])
                self._received = self._record_offset
                self._ack_due_ms = min(self._ack_due_ms, now_ms + ACK_DELAY_MS)
        return new

    def _on_header(self, kind: int, first: int, second: int) -> None:
        self._header = b""
        if kind == ACK:
            self._on_ack(first, second)
        elif kind != DATA:
            raise ProtocolError(f"the peer has sent a record of the unknown kind {kind}")
        elif first > self._received:
            raise ProtocolError(f"the peer has skipped {first - self._received:,} bytes")
        elif first + second > self._granted:
            raise ProtocolError(f"the peer sends {first + second - self._granted:,} bytes more than it was allowed to")
        else:
            self._record_offset = first
            self._record_end = first + second

    def hold(self, size_bytes: int) -> None:
        """Narrows the window, because received bytes wait to be handled."""
        self._unhandled_bytes += size_bytes

    def release(self, size_bytes: int, now_ms: float) -> bool:
        """Undoes `hold`. Returns whether the peer should hear of that at once."""
        self._unhandled_bytes -= size_bytes
        is_urgent = self._limit() - self._granted >= self._window_bytes // 4
        if is_urgent:
            self._ack_due_ms = now_ms
        return is_urgent

    def _limit(self) -> int:
        return self._received - self._unhandled_bytes + self._window_bytes


def _take(pieces: deque[memoryview], size_bytes: int) -> list[memoryview]:
    """Removes and returns at most this many bytes from the front."""
    taken = []
    while pieces and size_bytes > 0:
        piece = pieces.popleft()
        if len(piece) > size_bytes:
            pieces.appendleft(piece[size_bytes:])
            piece = piece[:size_bytes]
        taken.append(piece)
        size_bytes -= len(piece)
    return taken
