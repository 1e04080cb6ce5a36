"""Stores copies of submitted jobs' output, which their supervisors send, and serves them.

Role: shell. A log is a series of segment files, named by their first byte's offset. A write names its offset, so
repeating it is harmless, and a copy may have gaps, which a draining node's handover fills. Files are accessed in a
thread, one query at a time.

Rule: a log keeps its last `log_files_max` segments of `log_file_bytes_max` bytes. Beyond `LOGS_MAX` logs or
`TOTAL_BYTES_MAX` (less on a small disk), those written least recently are deleted.
"""

from __future__ import annotations

import base64
import contextlib
import os
import re
from bisect import insort
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

from ftray import system
from ftray.gcs.client import GcsClient
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.scheduling.budgets import job_log_disk_bytes
from ftray.scheduling.draining import Effect, NodeContents
from ftray.wire.reactor import Reactor

LOGS_MAX = 2_000
TOTAL_BYTES_MAX = 1 << 30
READ_BYTES_MAX = 512 << 10
_NAME = re.compile(r"[0-9a-f]{32}-[0-9]{1,10}")

Ranges = list[tuple[int, int]]


@dataclass(slots=True)
class _Segment:
    start: int
    end: int


class JobLogFiles:
    """The logs in one folder. Methods block, raise OSError, and must not run concurrently."""

    def __init__(self, folder: str, logs_max: int = LOGS_MAX, total_bytes_max: int = TOTAL_BYTES_MAX) -> None:
        self._folder, self._logs_max, self._total_bytes_max = folder, logs_max, total_bytes_max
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


class JobLogQueries:
    """The handlers raise ValueError for bad arguments. It is `Drainable`."""

    def __init__(
        self, reactor: Reactor, services: Services, info: NodeInfo, status: NodeStatus, gcs: GcsClient
    ) -> None:
        self._reactor, self._services, self._info, self._status, self._gcs = reactor, services, info, status, gcs
        size_bytes_max = TOTAL_BYTES_MAX
        with contextlib.suppress(OSError):
            if disk_bytes := system.disk_bytes(info.session_dir):
                size_bytes_max = min(size_bytes_max, job_log_disk_bytes(disk_bytes))
        self._files = JobLogFiles(os.path.join(info.session_dir, "logs", "jobs"), LOGS_MAX, size_bytes_max)
        self._busy = trio.StrictFIFOLock()
        self._unsent: int | None = None
        """During a drain: how many logs are yet to be handed over."""

    def handlers(self) -> dict[str, Callable[[Query], None]]:
        return {
            "job_log_write": self._on_write, "job_log_read": self._on_read, "job_log_delete": self._on_delete,
            "job_log_offer": self._on_offer,
        }  # fmt: skip

    def remaining(self, here: NodeContents, ending_jobs: Set[bytes]) -> NodeContents:
        return here._replace(job_logs=len(self._files) if self._unsent is None else self._unsent)

    def evict(self, effects: Sequence[Effect], here: NodeContents, progress: object) -> None:
        if self._unsent is None and here.job_logs:
            self._unsent = here.job_logs
            heads = self._gcs.heads or self._gcs.endpoints
            self._services.start(self._hand_over, [x for x in heads if x != self._info.address and "unix:" not in x])

    async def _hand_over(self, heads: list[str]) -> None:
        from ftray.raylet.admin.job_log_handover import Handover  # Few nodes need it.

        async def use_files(work: Callable[[], Any]) -> Any:
            async with self._busy:
                return await self._services.in_thread_when_possible(work)

        try:
            handover = Handover(self._reactor, self._services, self._files, use_files)
            await handover.run(heads, partial(setattr, self, "_unsent"))
        finally:
            self._unsent = 0

    def _on_offer(self, query: Query) -> None:
        """Replies with those of the offered ranges that this node lacks."""
        if self._status.draining:
            raise ValueError("it is draining too")
        logs = query.argument("logs", dict[str, Ranges])

        def lacking() -> dict[str, Ranges]:
            found = {name: [gap for each in had for gap in self._files.gaps(name, *each)] for name, had in logs.items()}
            return {name: gaps for name, gaps in found.items() if gaps}

        self._run(query, lacking)

    def _on_write(self, query: Query) -> None:
        (name, offset), text, config = _position(query), query.argument("data", str), self._reactor.config
        if offset < 0:
            raise ValueError("job_log_write needs an offset of at least 0")
        limits = (config.log_file_bytes_max, config.log_files_max)
        self._run(query, lambda: self._files.write(name, offset, base64.b64decode(text), *limits))

    def _on_read(self, query: Query) -> None:
        name, wanted = _position(query)

        def read() -> dict[str, Any]:
            offset, data, size = self._files.read(name, wanted)
            return {"offset": offset, "data": base64.b64encode(data).decode(), "size_bytes": size}

        self._run(query, read)

    def _on_delete(self, query: Query) -> None:
        names = query.argument("names", list[str])
        self._run(query, lambda: self._files.delete(names))

    def _run(self, query: Query, work: Callable[[], Any]) -> None:
        context = "the job's log is not accessible on this node: "
        self._services.start(query.reply_from_thread, self._services, self._busy, work, context)


def _position(query: Query) -> tuple[str, int]:
    if not _NAME.fullmatch(name := query.argument("name", str)):
        raise ValueError(f"{name!r:.100} is not the name of a job's log")
    return name, query.argument("offset", int)
