"""On a head: the copies of all nodes' parts of the records of jobs (`wire/task_records.py`), on its disk.

Role: shell, under the reactor's lock. Each kind of a part is a log of `job_log_files.py`, which is accessed in a
thread. A piece is framed with its length and checksum, so a reader skips what a crash or a full disk has left.

Rule: recording never delays a node. What the disk does not take in time is dropped, and readers see that it is missing.
"""

from __future__ import annotations

import contextlib
import logging
import os
import struct
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec

from ftray.base import system
from ftray.base.dicts import put_bounded
from ftray.base.wire.node_queries import (
    DeleteTaskCopies,
    GetTaskStream,
    ListAttempts,
    ListTaskCopies,
    ListTasks,
    NodeTasks,
)
from ftray.base.wire.task_records import ROW_KINDS, Copy, Kind, Piece, Rows, Summary, add_rows, combined, may_have
from ftray.base.wire.task_reports import CANCELLED, PENDING_NODE_ASSIGNMENT, Counts, count_rows
from ftray.base.wire.task_stream import NodeStream, Stream
from ftray.raylet.admin.job_logs import LogFolder
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services

log = logging.getLogger("ftray.raylet")


LOGS_MAX = 20_000
TOTAL_BYTES_MAX = 512 << 20
SEGMENT_BYTES = 1 << 20
SEGMENTS_MAX = 5
UNWRITTEN_BYTES_MAX = 64 << 20
READ_BYTES_MAX = 8 << 20
"""How much of each kind a query decodes, from the newest logs. More would stall the head."""
LISTED_MAX = 2_000
_FRAME = struct.Struct("<IIId")
"""The length and the CRC-32 of a piece's data, its count and its time. It has `FRAME_BYTES`."""
_decode_summary = msgspec.msgpack.Decoder(Summary).decode


def _log_name(job_id: str, node_id: str, kind: Kind) -> str:
    return f"{job_id}-{node_id}-{kind}"


class TaskCopies:
    def __init__(self, services: Services, info: NodeInfo) -> None:
        self._services = services
        self._folder = LogFolder(
            services,
            os.path.join(info.records_dir, "job-tasks-v1"),
            LOGS_MAX,
            TOTAL_BYTES_MAX,
            "the records of tasks are not accessible on this head: ",
        )
        self._files = self._folder.files
        self._summaries: dict[tuple[str, str], tuple[int, Summary]] = {}
        """By job and node: the summaries that queries have read, each with the length of its log then."""
        self.unwritten_bytes = 0
        self._has_failed = False

    # --- writing ------------------------------------------------------------------------------------------------------

    def add(self, node_id: str, pieces: Sequence[Piece]) -> None:
        if pieces and self.unwritten_bytes < UNWRITTEN_BYTES_MAX:
            size_bytes = sum(len(each.data) for each in pieces)
            self.unwritten_bytes += size_bytes
            self._services.start(self._store, node_id, pieces, size_bytes)

    async def _store(self, node_id: str, pieces: Sequence[Piece], size_bytes: int) -> None:
        try:
            await self._folder.use(lambda: self._write(node_id, pieces))
            self._has_failed = False
        except OSError as error:
            if not self._has_failed:
                log.warning("this head cannot store the records of jobs' tasks, which will have gaps: %s", error)
            self._has_failed = True
        with self._services.locked():
            self.unwritten_bytes -= size_bytes

    def _write(self, node_id: str, pieces: Sequence[Piece]) -> None:
        """Adjacent pieces are written together. Summaries come last, so that the folder's limits drop them last."""
        runs: dict[tuple[str, Kind, int], bytearray] = {}  # by job, kind and the offset of their end
        for piece in sorted(pieces, key=lambda each: each.kind == "summary"):
            run = runs.pop((piece.job_id, piece.kind, piece.offset), bytearray())
            frame = _FRAME.pack(len(piece.data), zlib.crc32(piece.data), piece.count, piece.time_s)
            run += frame + piece.data
            runs[piece.job_id, piece.kind, piece.offset + len(frame) + len(piece.data)] = run
        for (job_id, kind, end), run in runs.items():
            limits = (1, 1) if kind == "summary" else (SEGMENT_BYTES, SEGMENTS_MAX)
            self._files.write(_log_name(job_id, node_id, kind), end - len(run), bytes(run), *limits)

    def on_delete(self, query: Query[DeleteTaskCopies]) -> None:
        jobs = tuple(f"{each}-" for each in query.arguments.job_ids)
        self._folder.reply(query, lambda: self._files.delete([x for x in self._files.sizes() if x.startswith(jobs)]))

    # --- reading, in a thread -----------------------------------------------------------------------------------------

    def _pieces(self, job_id: str, node_id: str, kind: Kind) -> Iterator[Piece]:
        for start, data in self._files.segments(_log_name(job_id, node_id, kind)):
            at = 0
            while at + _FRAME.size <= len(data):
                size_bytes, checksum, count, time_s = _FRAME.unpack_from(data, at)
                content = data[at + _FRAME.size : at + _FRAME.size + size_bytes]
                if not content or zlib.crc32(content) != checksum:
                    break
                yield Piece(job_id, kind, start + at, count, time_s, content)
                at += _FRAME.size + size_bytes

    def _summary(self, job_id: str, node_id: str) -> Summary | None:
        size_bytes = self._files.size_of(_log_name(job_id, node_id, "summary"))
        if self._summaries.get((job_id, node_id), (0,))[0] != size_bytes:
            self._summaries.pop((job_id, node_id), None)
            for piece in self._pieces(job_id, node_id, "summary"):
                with contextlib.suppress(msgspec.DecodeError):
                    put_bounded(
                        self._summaries, (job_id, node_id), (size_bytes, _decode_summary(piece.data)), 2 * LISTED_MAX
                    )
        return self._summaries.get((job_id, node_id), (0, None))[1]

    def _rows(self, copies: Sequence[Copy], prefix: str = "", since_s: float = 0.0) -> Rows:
        """`copies` are newest first. Rows that an answering node still has are left out."""
        found: dict[Kind, list[Piece]] = {kind: [] for kind in ROW_KINDS}
        read_bytes: Counter[Kind] = Counter()
        for copy in copies:
            if (summary := self._summary(copy.job_id, copy.node_id)) is None or summary.time_s < since_s:
                continue
            for kind in ROW_KINDS:
                end = summary.dropped.get(kind, 0) if copy.node == "answered" else 1 << 63
                if end and read_bytes[kind] < READ_BYTES_MAX:
                    pieces = self._pieces(copy.job_id, copy.node_id, kind)
                    wanted = [each for each in pieces if each.offset < end and may_have(each, prefix)]
                    read_bytes[kind] += sum(len(each.data) for each in wanted)
                    found[kind] += wanted
        return Rows({kind: sorted(pieces, key=lambda each: each.time_s) for kind, pieces in found.items()})

    def _cut_short(self, copies: Sequence[Copy]) -> list[tuple[str, float]]:
        dead = ((x.node_id, self._summary(x.job_id, x.node_id)) for x in copies if x.node == "dead")
        return [(node_id, summary.time_s) for node_id, summary in dead if summary is not None and summary.has_owners]

    def on_list(self, query: Query[ListTaskCopies]) -> None:
        asked = query.arguments
        answered = set(asked.answered)

        def listed() -> list[tuple[str, str, int]]:
            lengths: Counter[tuple[str, str]] = Counter()
            for name, size_bytes in reversed(self._files.sizes().items()):
                job_id, _, rest = name.partition("-")
                node_id = rest.partition("-")[0]
                if (asked.with_dropped or node_id not in answered) and (not asked.job_ids or job_id in asked.job_ids):
                    lengths[job_id, node_id] += size_bytes
            parts = list(lengths)[:LISTED_MAX]
            useful = (x for x in parts if (its := self._summary(*x)) and (x[1] not in answered or its.dropped))
            return [(*part, lengths[part]) for part in useful]

        self._folder.reply(query, listed)

    def on_tasks(self, query: Query[ListTasks]) -> None:
        asked = query.arguments
        now_s = system.wall_time()

        def answer() -> NodeTasks:
            rows, total = self._rows(asked.copies if asked.limit or asked.job_ids else (), asked.prefix).select(asked)
            others = [x for x in asked.copies if x.node != "answered" and not asked.limit]
            parts = [(x, summary) for x in others if (summary := self._summary(x.job_id, x.node_id)) is not None]
            counts: Counts = Counter()
            for copy, summary in parts:
                add_rows(counts, summary.counts, {PENDING_NODE_ASSIGNMENT: CANCELLED} if copy.node == "dead" else {})
            paces = combined((name, x.pace(0.0)) for _, summary in parts for name, x in summary.stages.items())
            return NodeTasks([], rows, total, count_rows(counts), paces, now_s, self._cut_short(others))

        self._folder.reply(query, answer)

    def on_attempts(self, query: Query[ListAttempts]) -> None:
        asked = query.arguments
        self._folder.reply(query, lambda: self._rows(asked.copies, asked.task_id).attempts_of(asked.task_id))

    def on_stream(self, query: Query[GetTaskStream]) -> None:
        asked = query.arguments
        since_s, until_s = asked.times(system.wall_time())
        stream = Stream(since_s, until_s, asked.redone)

        def answer() -> NodeStream:
            stream.add_rows(self._rows(asked.copies, since_s=since_s))
            cut = [(node_id, end_s) for node_id, end_s in self._cut_short(asked.copies) if since_s <= end_s <= until_s]
            return NodeStream(stream.merge(), [], cut)

        self._folder.reply(query, answer)
