"""Snapshot transfer from the leader to a replica that needs compacted entries.

Role: logic; it sends and installs through functions that are passed in.

The leader sends the snapshot at the start of its journal, read from the file in chunks. That costs no memory, and the
snapshot exists already, since only compaction removes entries. A leader whose snapshot was written by an earlier
process first writes a new one, so that it knows the checksum.

Rules
- Concurrent receivers get the same snapshot. Its file stays open until the last one has it, so a compaction meanwhile
  does no harm.
- One chunk is in flight per receiver, and its acknowledgement requests the next. So a slow receiver blocks no other,
  and heartbeats pass between chunks.
- The receiver verifies the checksum, and uses the snapshot only when it is durable under the journal's name (a new
  file, renamed). An earlier failure leaves the receiver unchanged.
- A receiver that has the snapshot's last entry keeps its log: later entries may have been acknowledged.

Rejected: the library's transfer (pickles, in append order, without acknowledgements or checksum); a new snapshot for
each follower (500 MB would block the loop for a second, and take as much memory).
"""

from __future__ import annotations

import errno
import zlib
from collections.abc import Callable
from typing import Protocol

import msgspec

from ftray.gcs.raft.messages import SnapshotAck, SnapshotPart

PART_BYTES = 256 << 10
RESEND_MS = 1_000.0
"""A chunk is resent after this time, plus two round trips, without an acknowledgement."""
REFUSED_MAX = 3
"""A snapshot rejected this many times after a full transfer counts as damaged, and is rewritten."""


class ReadableSnapshot(Protocol):
    """A snapshot to read. See `ftray.gcs.compaction.SnapshotFile`."""

    index: int
    term: int
    total_bytes: int
    crc: int

    def read(self, offset: int, length: int) -> bytes:
        """Raises OSError."""

    def close(self) -> None: ...


class _Sending(msgspec.Struct, eq=False):
    snapshot: ReadableSnapshot
    offset: int = 0
    refused: int = 0
    sent_ms: float = 0.0


class Sender:
    """The leader's snapshot transfers in progress."""

    def __init__(
        self,
        open: Callable[[], ReadableSnapshot | None],
        send: Callable[[bytes, ReadableSnapshot, int], object],
        damaged: Callable[[], object] = lambda: None,
    ) -> None:
        """`open` returns the snapshot, or None to be called again later.

        `send` sends the chunk at an offset, and raises OSError if it can't be read. `damaged` is called when the opened
        snapshot is corrupt.
        """
        self._open = open
        self._send = send
        self._damaged = damaged
        self._sending: dict[bytes, _Sending] = {}

    @property
    def busy(self) -> bool:
        """Whether any transfer is in progress."""
        return bool(self._sending)

    def sends_to(self, peer: bytes) -> bool:
        """Whether a transfer to that peer is in progress."""
        return peer in self._sending

    def needed(self, peer: bytes, now_ms: float, first_index: int, round_trip_ms: float = 0.0) -> None:
        """The peer needs a snapshot; `first_index` is the oldest entry in the log."""
        sending = self._sending.get(peer)
        if sending is None:
            shared = (each.snapshot for each in self._sending.values() if each.snapshot.index >= first_index)
            snapshot = next(shared, None) or self._open()
            if snapshot is None:
                return
            sending = self._sending[peer] = _Sending(snapshot)
        elif now_ms - sending.sent_ms < RESEND_MS + 2 * round_trip_ms:
            return
        self._send_part(peer, sending, now_ms)

    def on_ack(self, peer: bytes, ack: SnapshotAck, now_ms: float) -> None:
        sending = self._sending.get(peer)
        if sending is None or ack.index != sending.snapshot.index:
            return
        total_bytes = sending.snapshot.total_bytes
        if not ack.received_bytes and sending.offset + PART_BYTES >= total_bytes:
            sending.refused += 1  # it received everything: the checksum was wrong, or its disk was full
            if sending.refused >= REFUSED_MAX:
                self._on_damaged(sending.snapshot)
                return
        sending.offset = ack.received_bytes
        if ack.received_bytes < total_bytes:
            self._send_part(peer, sending, now_ms)

    def drop(self, peer: bytes) -> None:
        """The peer is gone, or has what it needed."""
        sending = self._sending.pop(peer, None)
        if sending is not None and all(each.snapshot is not sending.snapshot for each in self._sending.values()):
            sending.snapshot.close()

    def drop_all(self) -> None:
        for peer in list(self._sending):
            self.drop(peer)

    def _send_part(self, peer: bytes, sending: _Sending, now_ms: float) -> None:
        sending.sent_ms = now_ms
        try:
            self._send(peer, sending.snapshot, sending.offset)
        except OSError:
            self._on_damaged(sending.snapshot)

    def _on_damaged(self, snapshot: ReadableSnapshot) -> None:
        for peer in [peer for peer, each in self._sending.items() if each.snapshot is snapshot]:
            self.drop(peer)
        self._damaged()


def part_of(snapshot: ReadableSnapshot, offset: int, term: int, round: int) -> SnapshotPart:
    """Raises OSError."""
    data = snapshot.read(offset, PART_BYTES)
    if len(data) < min(PART_BYTES, snapshot.total_bytes - offset):
        raise OSError(errno.EIO, "the snapshot is truncated")
    return SnapshotPart(term, round, snapshot.index, snapshot.term, snapshot.total_bytes, snapshot.crc, offset, data)


class Receiver:
    """At a follower: the snapshot that is arriving."""

    def __init__(self) -> None:
        self._index = -1
        self._crc = 0
        self._parts: list[bytes] = []
        self._received = 0

    def take(self, part: SnapshotPart) -> bytes | int:
        """The whole snapshot after the last chunk, else the bytes received. Damage restarts the transfer."""
        if part.index != self._index or part.crc != self._crc:
            self.reset()
            self._index = part.index
            self._crc = part.crc
        if part.offset == self._received and part.data:
            self._parts.append(part.data)
            self._received += len(part.data)
        if self._received < part.total_bytes:
            return self._received
        data = b"".join(self._parts)
        self.reset()
        if len(data) != part.total_bytes or zlib.crc32(data) != part.crc:
            return 0
        return data

    def reset(self) -> None:
        self._index = -1
        self._crc = 0
        self._received = 0
        self._parts.clear()
