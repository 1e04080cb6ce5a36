"""The files in which a node keeps copies of jobs' records: their output, and on a head their tasks.

Role: shell. A log is a series of segment files, named by their first byte's offset. A write names its offset, so
repeating it is harmless, and a copy may have gaps, which a draining node's handover fills.

Rule: a log keeps its last `log_files_max` segments of `log_file_bytes_max` bytes. Beyond `LOGS_MAX` logs or
`TOTAL_BYTES_MAX` (less on a small disk), those written least recently are deleted. So are those that take the space
which a head's journal needs, and those that nobody has written to for `KEEP_S`.
"""

from __future__ import annotations

import contextlib
import os
import re
from bisect import insort
from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec import Struct

from ftray.base import system
from ftray.raylet.scheduling.budgets import job_log_disk_bytes, journal_reserve_bytes

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import Ranges


LOGS_MAX = 2_000
TOTAL_BYTES_MAX = 1 << 30
READ_BYTES_MAX = 512 << 10
KEEP_S = 30 * 86_400
_FILE = re.compile(r"(.+)\.([0-9]+)\.log")


class _Segment(Struct):
    start: int
    end: int
    written_s: float = 0.0


class JobLogFiles:
    """The logs in one folder. Methods block, raise OSError, and must not run concurrently."""

    def __init__(self, folder: str, logs_max: int = LOGS_MAX, total_bytes_max: int = TOTAL_BYTES_MAX) -> None:
        self._folder = folder
        self._logs_max = logs_max
        self._total_bytes_max = total_bytes_max
        self._logs: dict[str, list[_Segment]] = {}
        """Least recently written first."""
        self._total_bytes = 0

    def load(self) -> None:
        """Takes over the logs that an earlier process has left."""
        found = []
        with contextlib.suppress(FileNotFoundError):
            for match in filter(None, map(_FILE.fullmatch, system.listdir(self._folder))):
                size_bytes, written_ns = system.file_stamp(os.path.join(self._folder, match[0]))
                found.append((written_ns / 1e9, match[1], int(match[2]), size_bytes))
        for written_s, name, start, size_bytes in sorted(found):
            segments = self._logs[name] = self._logs.pop(name, [])
            insort(segments, _Segment(start, start + size_bytes, written_s), key=lambda each: each.start)
            self._total_bytes += size_bytes

    def expire(self, now_s: float) -> None:
        self.delete([name for name, its in self._logs.items() if all(x.written_s < now_s - KEEP_S for x in its)])

    def __len__(self) -> int:
        """The number of logs. It may be read at any time."""
        return len(self._logs)

    def ranges(self) -> dict[str, Ranges]:
        """What each log has."""
        return {name: [(each.start, each.end) for each in segments] for name, segments in self._logs.items()}

    def size_of(self, name: str) -> int:
        """The offset at which a log ends."""
        segments = self._logs.get(name)
        return segments[-1].end if segments else 0

    def sizes(self) -> dict[str, int]:
        """The `size_of` each log, least recently written first."""
        return {name: self.size_of(name) for name in self._logs}

    def gaps(self, name: str, start: int, end: int) -> Ranges:
        """The parts of that range which the log lacks."""
        found = []
        for segment in self._logs.get(name, ()):
            found.append((start, min(end, segment.start)))
            start = max(start, segment.end)
        return [(first, last) for first, last in (*found, (start, end)) if first < last]

    def write(self, name: str, offset: int, data: bytes, segment_bytes: int, segments_max: int) -> None:
        system.makedirs(self._folder, mode=0o700, exist_ok=True)
        segments = self._logs[name] = self._logs.pop(name, [])
        for start, end in self.gaps(name, offset, offset + len(data)):
            # A segment starts only where a write does, so that a reader of framed data can start there.
            has_room = (x for x in segments if x.end - x.start < segment_bytes or start > offset)
            segment = next((x for x in has_room if x.end == start), None)
            if segment is None:
                segment = _Segment(start, start)
                insort(segments, segment, key=lambda each: each.start)
            segment.written_s = system.wall_time()
            with _opened(self._path(name, segment), os.O_WRONLY | os.O_CREAT) as fd:
                while segment.end < end:
                    written = system.pwrite(fd, data[segment.end - offset : end - offset], segment.end - segment.start)
                    segment.end += written
                    self._total_bytes += written
        while len(segments) > max(segments_max, 1):
            self._remove(name, segments.pop(0))
        self._trim()

    def _trim(self) -> None:
        usable_bytes = self._total_bytes + system.free_disk_bytes(self._folder)
        share_bytes = job_log_disk_bytes(system.disk_bytes(self._folder)) or self._total_bytes_max
        size_bytes_max = min(self._total_bytes_max, share_bytes, usable_bytes - journal_reserve_bytes(usable_bytes))
        while len(self._logs) > self._logs_max or (self._total_bytes > size_bytes_max and len(self._logs) > 1):
            self.delete([next(iter(self._logs))])

    def read(self, name: str, offset: int) -> tuple[int, bytes, int]:
        """The first data at or after `offset` (from the end, if negative): its offset, the data, and the log's size."""
        size = self.size_of(name)
        offset = offset if offset >= 0 else max(0, size + offset)
        for segment in self._logs.get(name, ()):
            if offset < segment.end:
                offset = max(offset, segment.start)
                if data := self._read(name, segment, offset, min(segment.end - offset, READ_BYTES_MAX)):
                    return offset, data, size
        return offset, b"", size

    def segments(self, name: str) -> Iterator[tuple[int, bytes]]:
        """The offset and the data of each segment of a log."""
        return ((x.start, self._read(name, x, x.start, x.end - x.start)) for x in self._logs.get(name, ()))

    def _read(self, name: str, segment: _Segment, offset: int, size_bytes: int) -> bytes:
        with contextlib.suppress(FileNotFoundError), _opened(self._path(name, segment), os.O_RDONLY) as fd:
            return system.pread(fd, size_bytes, offset - segment.start)
        return b""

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
            system.unlink(self._path(name, segment))

    def _path(self, name: str, segment: _Segment) -> str:
        return os.path.join(self._folder, f"{name}.{segment.start}.log")


@contextlib.contextmanager
def _opened(path: str, flags: int) -> Iterator[int]:
    fd = system.open_fd(path, flags | os.O_CLOEXEC, 0o600)
    try:
        yield fd
    finally:
        system.close(fd)
