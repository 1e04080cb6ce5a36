"""Sends this node's new samples and log lines to the heads that have asked for them (`wire/archive.py`).

Role: shell, under the reactor's lock. It has no timer of its own: the node's periodic cleanup calls `tick`.

Rules: a head gets at most one message a tick, and none while the last is unsent or nothing is new. The rate of each
node falls as the cluster grows, so that a head's total stays level.
"""

from __future__ import annotations

import contextlib
import os

import msgspec

from ftray.base import system
from ftray.base.wire.archive import FILE_BYTES_MAX, Piece, Update
from ftray.base.wire.node_queries import FollowArchive
from ftray.raylet.admin.archive_store import LogTails
from ftray.raylet.admin.utilization import Utilization
from ftray.raylet.base.log_files import RotatedFile
from ftray.raylet.base.query_server import Query
from ftray.raylet.cluster.peers import PeerNodes

NODE_TICK_BYTES = 128 << 10
CLUSTER_TICK_BYTES = 4 << 20
TICK_BYTES_MIN = 2 << 10
BURST_TICKS = 8
"""For how many ticks a quiet node may save up."""
SAMPLES_PER_UPDATE = 30
HEADS_MAX = 16
"""The links of heads that have lost power stay open for a while."""


class _Head(msgspec.Struct):
    query: Query[FollowArchive]
    known: FollowArchive
    """How far its copy goes."""
    credit_bytes: int = 0
    changes: int = -1
    """The value of `LogTails.changes` up to which it has everything."""


class ArchiveFeed:
    def __init__(self, directory: str, is_head: bool, peers: PeerNodes, utilization: Utilization) -> None:
        self._directory = directory
        self._peers = peers
        self._utilization = utilization
        self._tails = LogTails()
        self._heads: list[_Head] = []
        self._polled = dict.fromkeys(("raylet.log", "dashboard.log") if is_head else ("raylet.log",), 0)
        """How much has been read of the files that processes write to by themselves."""

    def on_query(self, query: Query[FollowArchive]) -> None:
        head = _Head(query, query.arguments)
        self._heads.append(head)
        if len(self._heads) > HEADS_MAX:
            self._heads.pop(0).query.link.close("too many heads have asked for copies")
        self._poll()
        self._update(head)

    def on_written(self, file: RotatedFile, data: bytes) -> None:
        offset = max(0, sum(file.sizes[:1]) - len(data))
        self._tails.append(os.path.basename(file.path), data, offset, 0.0)

    def tick(self) -> None:
        if self._heads:
            self._heads = [head for head in self._heads if not head.query.link.closed]
            self._poll()
            for head in self._heads:
                self._update(head)

    def _poll(self) -> None:
        for name, position in self._polled.items():
            path = os.path.join(self._directory, name)
            with contextlib.suppress(OSError):
                if (size := system.file_stamp(path)[0]) == position:
                    continue
                start = max(position if position < size else 0, size - FILE_BYTES_MAX)  # it may have been rotated
                fd = system.open_fd(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
                try:
                    data = system.pread(fd, size - start, start)
                finally:
                    system.close(fd)
                self._polled[name] = start + len(data)
                self._tails.append(name, data, start, 0.0)

    def _update(self, head: _Head) -> None:
        rate = max(TICK_BYTES_MIN, min(NODE_TICK_BYTES, CLUSTER_TICK_BYTES // (len(self._peers.alive) + 1)))
        head.credit_bytes = min(head.credit_bytes + rate, rate * BURST_TICKS)
        if head.query.link.out:
            return
        pieces: list[Piece] = []
        if head.changes != self._tails.changes:
            pieces, complete = self._tails.take(head.known.logs, head.credit_bytes)
            head.credit_bytes -= sum(len(each.data) for each in pieces)
            head.changes = self._tails.changes if complete else -1
        samples, head.known.samples = self._utilization.following(head.known.samples, SAMPLES_PER_UPDATE)
        if samples or pieces:
            update = Update(system.wall_time(), samples, head.known.samples, pieces)
            head.query.reply(update)
