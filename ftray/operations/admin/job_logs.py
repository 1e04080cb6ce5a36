"""Reads the output of a submitted job, from any machine.

Role: shell, stateless. A cursor names an attempt and a byte offset in its output. These are the same in every copy, so
a reader can continue at another head, and from another node's copy, without gaps or duplicates. The sources are, in
order: the driver's node, the nodes with copies, the heads (where a drain puts output), and the tail in the GCS.
"""

from __future__ import annotations

import base64
import codecs
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from ftray.base.wire.node_queries import ReadJobLog
from ftray.base.wire.text import visible
from ftray.gcs.state.namespaces import JOB_LOG_TAILS
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_records import Attempt, Job, LogTail
from ftray.operations.admin.jobs import JobTable

TAIL = "tail"
"""The cursor for the last `TAIL_BYTES` of the output, within the last `TAIL_ATTEMPTS`."""
TAIL_BYTES = 64 << 10
TAIL_ATTEMPTS = 8
NODE_TIMEOUT_S = 2.0
LOST_START = "[ftray: the output of an earlier start of the job is not available: no node with a copy answers]\n"
_CURSOR = re.compile(r"([0-9]{1,10})-([0-9]{1,18})")


class JobLogChunk(NamedTuple):
    text: str
    cursor: str
    done: bool
    """The job has finished, and all its output has been read."""
    more: bool
    """The next read makes progress at once."""
    trimmed: bool = False
    """The cursor was `TAIL`, and there is earlier output."""


class _Piece(NamedTuple):
    offset: int
    data: bytes
    size_bytes: int
    """The length of the whole output, as far as this copy knows; -1 if no copy is left."""


class JobLogs:
    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection
        self._table = JobTable(connection)

    def read(self, job_id: str, cursor: str = "", follow: bool = False) -> JobLogChunk:
        """The output after `cursor`; empty means the start. Raises as `JobTable.get`, and ValueError for a bad cursor.

        With `follow`, output on live nodes that do not respond is awaited rather than skipped.
        """
        match = _CURSOR.fullmatch(cursor)
        if match is None and cursor not in ("", TAIL):
            raise ValueError(f"'{visible(cursor, 60)}' is not a cursor: pass the one from the previous reply")
        job = self._table.get(job_id)
        if cursor == TAIL:
            start = self._start_of_tail(job)
            return self.read(job_id, start, follow)._replace(trimmed=bool(start))
        incarnation, offset = (int(match[1]), int(match[2])) if match else (0, 0)
        ahead = [each for each in job.attempts if each.incarnation >= incarnation]
        if not ahead:
            return JobLogChunk("", f"{incarnation}-{offset}", job.outcome is not None, False)
        attempt = ahead[0]
        ended = len(ahead) > 1 or job.outcome is not None
        offset = offset if attempt.incarnation == incarnation else 0
        piece = self._fetch(job, attempt, offset, ended, follow)
        if piece is None:
            return JobLogChunk("", cursor, False, False)
        if not piece.data:
            if len(ahead) > 1:
                text = LOST_START if piece.size_bytes < 0 else ""
                return JobLogChunk(text, f"{ahead[1].incarnation}-0", False, True)
            return JobLogChunk("", f"{attempt.incarnation}-{offset}", ended, False)
        end = piece.offset + len(piece.data)
        text, used = codecs.utf_8_decode(piece.data, "replace", end < piece.size_bytes and len(piece.data) < 4)
        if ended and not used:  # The output ends inside a character.
            text = piece.data.decode("utf-8", "replace")
            used = len(piece.data)
        if offset < piece.offset:
            text = f"[ftray: {piece.offset - offset:,} bytes of output are no longer available]\n{text}"
        return JobLogChunk(text, f"{attempt.incarnation}-{piece.offset + used}", False, ended or end < piece.size_bytes)

    def _start_of_tail(self, job: Job) -> str:
        """A cursor, which is empty if the tail is all of the output."""
        room_bytes = TAIL_BYTES
        for count, attempt in enumerate(reversed(job.attempts), 1):
            last = self._fetch(job, attempt, -1, ended=count > 1 or job.outcome is not None, follow=False)
            room_bytes -= max(0, last.size_bytes) if last else 0
            if room_bytes < 0 or count == TAIL_ATTEMPTS < len(job.attempts):
                return f"{attempt.incarnation}-{max(0, -room_bytes)}"
        return ""

    def _fetch(self, job: Job, attempt: Attempt, offset: int, ended: bool, follow: bool) -> _Piece | None:
        """The earliest data at or after the offset. None: try again."""
        query = ReadJobLog(job.log_name(attempt.incarnation), offset)
        pieces: list[_Piece] = []
        asked = False

        def is_complete() -> bool:
            """Whether no other source can have anything earlier."""
            return any(offset < 0 or x.offset == offset if x.data else not ended for x in pieces)

        for node_ids in self._sources(attempt):
            queries = [(node.endpoint, query) for node in self._table.live(node_ids)]
            replies = [reply.answer() for reply in self._connection.ask(queries, NODE_TIMEOUT_S) if not reply.error]
            if node_ids and node_ids[0] not in (attempt.node_id, *attempt.log_copies):
                replies = [each for each in replies if each["data"]]  # A head does not know where the output ends.
            else:
                asked = asked or bool(queries)
            pieces += [_Piece(each["offset"], base64.b64decode(each["data"]), each["size_bytes"]) for each in replies]
            if is_complete():
                break
        if follow and asked and not pieces:
            return None
        if ended and not is_complete():
            pieces += self._tail(job, attempt, offset)
        return self._earliest(pieces, offset)

    @staticmethod
    def _earliest(pieces: list[_Piece], offset: int) -> _Piece:
        """The earliest piece with data, or an empty one."""
        found = [piece for piece in pieces if piece.data]
        nothing = _Piece(offset, b"", 0 if pieces or offset else -1)
        return min(found, key=lambda piece: (piece.offset, -len(piece.data)), default=nothing)

    def _sources(self, attempt: Attempt) -> Iterator[Sequence[bytes]]:
        yield (attempt.node_id,)
        yield attempt.log_copies
        yield [head for head in self._table.heads() if head not in (attempt.node_id, *attempt.log_copies)]

    def _tail(self, job: Job, attempt: Attempt, offset: int) -> list[_Piece]:
        value = self._connection.kv_get(JOB_LOG_TAILS, job.submission.supervisor)
        tail = msgspec.msgpack.decode(value, type=LogTail) if value else None
        if tail is None or tail.incarnation != attempt.incarnation:
            return []
        start = max(offset, tail.offset)
        return [_Piece(start, tail.data[start - tail.offset :], tail.offset + len(tail.data))]
