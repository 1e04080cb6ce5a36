"""The bounded contents of the archive (`wire/archive.py`): the ends of a node's logs, and a head's copies of all nodes.

Role: pure. All of it is in memory, so a full or slow disk affects neither side.

Rules
- What does not fit is dropped from the start of a log, and the logs that changed longest ago go first.
- A node that writes faster than it may send skips to its newest lines, which matter most after a death. The copy has a
  line in place of what was skipped.
- A full archive shrinks its largest nodes, so that one that prints much does not displace the quiet ones.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from itertools import chain

import msgspec

from ftray.base.wire.archive import (
    DEAD_NODES_MAX,
    FILE_BYTES_MAX,
    FILES_MAX,
    LOG_NAME,
    NODE_BYTES_MAX,
    TOTAL_BYTES_MAX,
    LogCopy,
    Piece,
    SampleCopy,
    Update,
)
from ftray.base.wire.metrics import PACKED, SAMPLES_KEPT
from ftray.base.wire.node_queries import FollowArchive

FILE_OVERHEAD_BYTES = 256
"""What a file counts beyond its data."""
PIECE_BYTES_MIN = 2 << 10
SHRINK = 0.9


class Tail(msgspec.Struct):
    data: bytearray
    end: int
    changed_s: float


def _line_start(data: bytearray, size_bytes_max: int) -> int:
    """Where the last whole lines of at most this size start; within the last line, if that is longer."""
    start = len(data) - size_bytes_max
    if start <= 0:
        return 0
    if found := data.find(b"\n", start - 1, len(data) - 1) + 1:
        return found
    limit = min(start + 3, len(data))
    while start < limit and data[start] & 0xC0 == 0x80:  # inside a character
        start += 1
    return start


class LogTails:
    """The ends of one node's logs."""

    def __init__(self) -> None:
        self.files: dict[str, Tail] = {}
        """The files, in the order of their last changes."""
        self.size_bytes = 0
        self.changes = 0

    def append(self, name: str, data: bytes, offset: int, now_s: float) -> None:
        """`offset` counts only for a log that is not here yet."""
        tail = self.files.pop(name, None)
        if tail is None:
            tail = Tail(bytearray(), offset, now_s)
            self.size_bytes += FILE_OVERHEAD_BYTES
        self.files[name] = tail
        tail.data += data
        tail.end = tail.end + len(data)
        tail.changed_s = now_s
        self.size_bytes += len(data)
        self.changes += 1
        self._cut(tail, FILE_BYTES_MAX)
        self.trim(NODE_BYTES_MAX)

    def add(self, piece: Piece, now_s: float) -> None:
        data = piece.data
        if (tail := self.files.get(piece.name)) is not None:
            if piece.offset > tail.end:
                data = b"[ftray: %d bytes were not copied]\n%b" % (piece.offset - tail.end, data)
            tail.end = piece.offset + len(piece.data) - len(data)
        self.append(piece.name, data, piece.offset, now_s)

    def trim(self, size_bytes_max: int) -> None:
        while self.files and (self.size_bytes > size_bytes_max or len(self.files) > FILES_MAX):
            # Long files are shortened first: a dead worker's few lines are worth more than a live one's early output.
            longest = max(self.files.values(), key=lambda tail: len(tail.data))
            if len(self.files) <= FILES_MAX and len(longest.data) > 2 * PIECE_BYTES_MIN:
                self._cut(longest, len(longest.data) // 2)
            else:
                self.size_bytes -= len(self.files.pop(next(iter(self.files))).data) + FILE_OVERHEAD_BYTES

    def _cut(self, tail: Tail, size_bytes_max: int) -> None:
        start = _line_start(tail.data, size_bytes_max)
        del tail.data[:start]
        self.size_bytes -= start

    def take(self, sent: dict[str, int], size_bytes_max: int) -> tuple[list[Piece], bool]:
        """What follows the offsets in `sent`, which are advanced, and whether no file has to wait for a later call."""
        for name in sent.keys() - self.files.keys():
            del sent[name]
        due = [
            (min(len(tail.data), tail.end - at) if at < tail.end else len(tail.data), name)
            for name, tail in self.files.items()
            if (at := sent.get(name, 0)) != tail.end
        ]
        pieces: list[Piece] = []
        for index, (size, name) in enumerate(sorted(due)):
            tail = self.files[name]
            share = max(size_bytes_max // (len(due) - index), PIECE_BYTES_MIN)
            if min(size, share) > size_bytes_max:
                return pieces, False
            data = bytes(tail.data[len(tail.data) - size if size <= share else _line_start(tail.data, share) :])
            pieces.append(Piece(name, tail.end - len(data), data))
            sent[name] = tail.end
            size_bytes_max -= len(data)
        return pieces, True


class _Node:
    def __init__(self) -> None:
        self.logs = LogTails()
        self.samples = bytearray()
        self.samples_end = 0
        self.heard_s = self.skew_s = 0.0

    @property
    def size_bytes(self) -> int:
        return self.logs.size_bytes + len(self.samples)

    def trim(self, size_bytes_max: int) -> None:
        count = min(SAMPLES_KEPT, max(size_bytes_max // 2, size_bytes_max - self.logs.size_bytes) // PACKED.size)
        del self.samples[: max(0, len(self.samples) - count * PACKED.size)]
        self.logs.trim(size_bytes_max - len(self.samples))


class ArchiveStore:
    """A head's copies, by the hexadecimal id of the node. Times are on the head's clock."""

    def __init__(self, size_bytes_max: int = TOTAL_BYTES_MAX, dead_max: int = DEAD_NODES_MAX) -> None:
        self._size_bytes_max = size_bytes_max
        self._dead_max = dead_max
        self._nodes: dict[str, _Node] = {}
        self._dead: dict[str, None] = {}
        self.size_bytes = 0

    def known(self, node_id: str) -> FollowArchive:
        """For a node that is alive, perhaps again."""
        self._dead.pop(node_id, None)
        node = self._nodes.get(node_id) or _Node()
        return FollowArchive(node.samples_end, {name: tail.end for name, tail in node.logs.files.items()})

    def add(self, node_id: str, update: Update, now_s: float) -> None:
        """Raises ValueError for an invalid update, and then changes nothing."""
        if len(update.pieces) > FILES_MAX or not all(LOG_NAME.fullmatch(each.name) for each in update.pieces):
            raise ValueError("it has too many files, or one that is not a log")
        if len(update.samples) % PACKED.size or len(update.samples) > SAMPLES_KEPT * PACKED.size:
            raise ValueError("its samples have the wrong size")
        if not all(map(math.isfinite, chain.from_iterable(PACKED.iter_unpack(update.samples)))):
            raise ValueError("its samples are not finite")
        node = self._nodes.get(node_id) or self._nodes.setdefault(node_id, _Node())
        self.size_bytes -= node.size_bytes
        node.heard_s = now_s
        node.skew_s = update.now_s - now_s
        node.samples_end = update.samples_end
        node.samples += update.samples
        for piece in update.pieces:
            node.logs.add(piece, now_s)
        node.trim(NODE_BYTES_MAX)
        self.size_bytes += node.size_bytes
        if self.size_bytes > self._size_bytes_max:
            self._shrink()

    def _shrink(self) -> None:
        nodes = self._nodes.values()
        while self.size_bytes > self._size_bytes_max * SHRINK:
            limit = int(max(node.size_bytes for node in nodes) * SHRINK)
            for node in nodes:
                node.trim(limit)
            self.size_bytes = sum(node.size_bytes for node in nodes)

    def on_death(self, node_id: str) -> None:
        if node_id in self._nodes:
            self._dead[node_id] = None
        if len(self._dead) > self._dead_max:
            oldest = next(iter(self._dead))
            del self._dead[oldest]
            self.size_bytes -= self._nodes.pop(oldest).size_bytes

    def names(self, node_id: str) -> list[str]:
        return sorted(self._nodes[node_id].logs.files) if node_id in self._nodes else []

    def log(self, node_id: str, name: str, with_data: bool) -> LogCopy | None:
        node = self._nodes.get(node_id)
        if node is None or (tail := node.logs.files.get(name)) is None:
            return None
        data = bytes(tail.data) if with_data else b""
        return LogCopy(node_id, name, len(tail.data), tail.end, tail.changed_s, node.heard_s, data)

    def heard_s(self, node_id: str) -> float:
        """0 if there is no copy of the node."""
        return self._nodes[node_id].heard_s if node_id in self._nodes else 0.0

    def samples(self, node_id: str, window_s: float, stride: int, now_s: float) -> SampleCopy | None:
        """Each `stride`-th sample of the window, counted from the newest. None if there is none."""
        if (node := self._nodes.get(node_id)) is None:
            return None
        data = node.samples
        size = PACKED.size
        starts = range(0, len(data), size)
        now_s = now_s + node.skew_s
        first = bisect_right(starts, now_s - window_s, key=lambda at: PACKED.unpack_from(data, at)[0])
        if not (chosen := starts[first:][::-stride][::-1]):
            return None
        age_s = now_s - PACKED.unpack_from(data, chosen[-1])[0]
        return SampleCopy(node_id, age_s, b"".join([data[at : at + size] for at in chosen]))
