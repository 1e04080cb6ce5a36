"""The files in which a node keeps copies of submitted jobs' output.

Role: shell. A log is a series of segment files, named by their first byte's offset. A write names its offset, so
repeating it is harmless, and a copy may have gaps, which a draining node's handover fills.

Rule: a log keeps its last `log_files_max` segments of `log_file_bytes_max` bytes. Beyond `LOGS_MAX` logs or
`TOTAL_BYTES_MAX` (less on a small disk), those written least recently are deleted.
"""

from __future__ import annotations

import contextlib
import os
from bisect import insort
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import Ranges


LOGS_MAX = 2_000
TOTAL_BYTES_MAX = 1 << 30
READ_BYTES_MAX = 512 << 10


class _Segment(Struct):
    start: int
    end: int


class JobLogFiles:
    """The logs in one folder. Methods block, raise OSError, and must not run concurrently."""

    def __init__(self, folder: str, logs_max: int = LOGS_MAX, total_bytes_max: int = TOTAL_BYTES_MAX) -> None:
        self._folder = folder
        self._logs_max = logs_max
        self._total_bytes_max = total_bytes_max
        self._logs: dict[str, list[_Segment]] = {}
        """Least recently written first."""
        self._total_bytes = 0

    def __len__(self) -> int:
        """The number of logs. It may be read at any time."""
        return len(self._logs)

    def ranges(self) -> dict[str, Ranges]:
        """What each log has."""
        return {name: [(each.start, each.end) for each in segments] for name, segments in self._logs.items()}

    def gaps(self, name: str, start: int, end: int) -> Ranges:
        """The parts of that range which the log lacks."""
        found = []
        for segment in self._logs.get(name, ()):
            found.append((start, min(end, segment.start)))
            start = max(start, segment.end)
        return [(first, last) for first, last in (*found, (start, end)) if first < last]

    def write(self, name: str, offset: int, data: bytes, segment_bytes: int, segments_max: int) -> None:
        segments = self._logs[name] = self._logs.pop(name, [])
        for start, end in self.gaps(name, offset, offset + len(data)):
            segment = next((x for x in segments if x.end == start and x.end - x.start < segment_bytes), None)
            if segment is None:
                segment = _Segment(start, start)
                os.makedirs(self._folder, mode=0o700, exist_ok=True)
            with open(os.open(self._path(name, segment), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb") as file:
                file.seek(start - segment.start)
                file.write(data[start - offset : end - offset])
            if segment.start == segment.end:
                insort(segments, segment, key=lambda each: each.start)
            segment.end = end
            self._total_bytes += end - start
        while len(segments) > max(segments_max, 1):
            self._remove(name, segments.pop(0))
        while len(self._logs) > self._logs_max or (self._total_bytes > self._total_bytes_max and len(self._logs) > 1):
            self.delete([next(iter(self._logs))])

    def read(self, name: str, offset: int) -> tuple[int, bytes, int]:
        """The first data at or after `offset` (from the end, if negative): its offset, the data, and the log's size."""
        segments = self._logs.get(name, [])
        size = segments[-1].end if segments else 0
        offset = offset if offset >= 0 else max(0, size + offset)
        for segment in segments:
            if offset < segment.end:
                offset = max(offset, segment.start)
                with contextlib.suppress(FileNotFoundError), open(self._path(name, segment), "rb") as file:
                    file.seek(offset - segment.start)
                    return offset, file.read(min(segment.end - offset, READ_BYTES_MAX)), size
        return offset, b"", size

    def read_span(self, name: str, size_bytes: int, offset: int) -> bytes:
        """Reads across segments, up to the log's end. Bytes that this node lacks are NUL."""
        span = bytearray()
        while len(span) < size_bytes:
            found, data, _ = self.read(name, offset + len(span))
            if not data:
                break
            span += bytes(min(found - offset, size_bytes) - len(span)) + data
        return bytes(span[:size_bytes])

    def delete(self, names: list[str]) -> None:
        for name in names:
            for segment in self._logs.pop(name, ()):
                self._remove(name, segment)

    def _remove(self, name: str, segment: _Segment) -> None:
        self._total_bytes -= segment.end - segment.start
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path(name, segment))

    def _path(self, name: str, segment: _Segment) -> str:
        return os.path.join(self._folder, f"{name}.{segment.start}.log")
