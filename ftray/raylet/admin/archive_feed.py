"""Sends this node's new samples, log lines and tasks to the heads that have asked for them (`wire/archive.py`).

Role: shell, under the reactor's lock. It has no timer of its own: the node's periodic cleanup calls `tick`.

Rules: apart from flushes, a head gets at most one message a tick, and none while the last is unsent or nothing is new.
The rate of each node falls as the cluster grows, so that a head's total stays level.
"""

from __future__ import annotations

import contextlib
import math
import os

import msgspec

from ftray.base import system
from ftray.base.wire.archive import FILE_BYTES_MAX, Piece, Update
from ftray.base.wire.node_queries import FollowArchive
from ftray.base.wire.task_records import Kind
from ftray.raylet.admin.archive_store import LogTails
from ftray.raylet.admin.task_store import TaskStore
from ftray.raylet.admin.utilization import Utilization
from ftray.raylet.base.log_files import RotatedFile
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.cluster.peers import PeerNodes

NODE_TICK_BYTES = 128 << 10
CLUSTER_TICK_BYTES = 4 << 20
TICK_BYTES_MIN = 2 << 10
BURST_TICKS = 8
"""For how many ticks a quiet node may save up."""
SAMPLES_PER_UPDATE = 30
NODE_TASK_BYTES = 4 << 20
CLUSTER_TASK_BYTES = 32 << 20
NODES_PER_TASK_TICK = 100
"""In a larger cluster tasks are sent less often, since each update costs a head a few file operations."""
HEADS_MAX = 16
"""The links of heads that have lost power stay open for a while."""


class _Head(msgspec.Struct):
    query: Query[FollowArchive]
    known: FollowArchive
    """How far its copy goes."""
    credit_bytes: int = 0
    changes: int = -1
    """The value of `LogTails.changes` up to which it has everything."""
    tasks: dict[Kind, int] = {}
    """How far it has followed the `TaskStore`."""


class ArchiveFeed:
    def __init__(
        self, directory: str, info: NodeInfo, peers: PeerNodes, utilization: Utilization, tasks: TaskStore
    ) -> None:
        self._info = info
        self._tasks = tasks
        self._ticks = 0
        self._directory = directory
        self._peers = peers
        self._utilization = utilization
        self._tails = LogTails()
        self._heads: list[_Head] = []
        self._polled = dict.fromkeys(("raylet.log", "dashboard.log") if info.head else ("raylet.log",), 0)
        """How much has been read of the files that processes write to by themselves."""

    def on_query(self, query: Query[FollowArchive]) -> None:
        if query.arguments.node_id != self._info.node_id.hex():
            raise ValueError("another node has its address now")
        head = _Head(query, query.arguments)
        self._heads.append(head)
        if len(self._heads) > HEADS_MAX:
            self._heads.pop(0).query.link.close("too many heads have asked for copies")
        self._poll()
        self._update(head, self._task_share())

    def on_written(self, file: RotatedFile, data: bytes) -> None:
        offset = max(0, sum(file.sizes[:1]) - len(data))
        self._tails.append(os.path.basename(file.path), data, offset, 0.0)

    def tick(self) -> None:
        self._ticks += 1
        is_due = self._ticks % (1 + len(self._peers.alive) // NODES_PER_TASK_TICK) == 0
        self._send(self._task_share() if is_due else 0)

    def flush(self) -> None:
        """Sends all tasks now, since a job has ended or the node stops."""
        self._send(math.inf)

    def is_flushed(self) -> bool:
        return all(head.query.link.closed or not head.query.link.out for head in self._heads)

    def _task_share(self) -> int:
        return min(NODE_TASK_BYTES, CLUSTER_TASK_BYTES // min(len(self._peers.alive) + 1, NODES_PER_TASK_TICK))

    def _send(self, task_bytes_max: float) -> None:
        if self._heads:
            self._heads = [head for head in self._heads if not head.query.link.closed]
            self._poll()
            for head in self._heads:
                self._update(head, task_bytes_max)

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

    def _update(self, head: _Head, task_bytes_max: float) -> None:
        rate = max(TICK_BYTES_MIN, min(NODE_TICK_BYTES, CLUSTER_TICK_BYTES // (len(self._peers.alive) + 1)))
        head.credit_bytes = min(head.credit_bytes + rate, rate * BURST_TICKS)
        if len(head.query.link.out) > (NODE_TASK_BYTES if task_bytes_max == math.inf else 0):
            return
        pieces: list[Piece] = []
        if head.known.with_logs and head.changes != self._tails.changes:
            pieces, complete = self._tails.take(head.known.logs, head.credit_bytes)
            head.credit_bytes -= sum(len(each.data) for each in pieces)
            head.changes = self._tails.changes if complete else -1
        samples, head.known.samples = self._utilization.following(head.known.samples, SAMPLES_PER_UPDATE)
        tasks = list(self._tasks.following(head.tasks, task_bytes_max)) if task_bytes_max else []
        if samples or pieces or tasks:
            update = Update(system.wall_time(), samples, head.known.samples, pieces, tasks)
            head.query.reply(update)
