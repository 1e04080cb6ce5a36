"""Stores copies of submitted jobs' output, which their supervisors send, and serves them.

Role: shell around `job_log_files.py`. Files are accessed in a thread, one query at a time. A draining node sends
its copies to a head, where readers look last. What a running job writes meanwhile goes to its other copies.
"""

from __future__ import annotations

import base64
import contextlib
import logging
import re
from collections.abc import Callable, Sequence, Set
from functools import partial
from typing import TYPE_CHECKING

import trio

from ftray.base import system
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.raylet.admin.job_log_files import LOGS_MAX, TOTAL_BYTES_MAX, JobLogFiles
from ftray.raylet.admin.node_calls import ask_node
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.raylet.scheduling.draining import Effect, NodeContents

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import DeleteJobLogs, OfferJobLogs, Ranges, ReadJobLog, WriteJobLog
    from ftray.base.wire.query_answers import JobLogPiece

log = logging.getLogger("ftray.raylet")


TIMEOUT_S = 5.0
EXPIRY_PERIOD_S = 3_600.0
_NAME = re.compile(r"[0-9a-f]{32}-[0-9]{1,10}")


class LogFolder:
    """Runs the work on a folder's `files` in a thread, one piece at a time. The first finds what the folder has.

    `context` precedes the error of a query.
    """

    def __init__(self, services: Services, path: str, logs_max: int, total_bytes_max: int, context: str) -> None:
        self._services = services
        self._context = context
        self.files = JobLogFiles(path, logs_max, total_bytes_max)
        self._busy = trio.StrictFIFOLock()
        self._expired_s: float | None = None

    async def use[A](self, work: Callable[[], A]) -> A:
        async with self._busy:
            return await self._services.in_thread_when_possible(self._run, work)

    def reply[A](self, query: Query[NodeQuery[A]], work: Callable[[], A]) -> None:
        query.reply_from_thread(self._services, self._busy, partial(self._run, work), self._context)

    def _run[A](self, work: Callable[[], A]) -> A:
        now_s = system.wall_time()
        if self._expired_s is None:
            self.files.load()
        if self._expired_s is None or now_s >= self._expired_s + EXPIRY_PERIOD_S:
            self._expired_s = now_s
            self.files.expire(now_s)
        return work()


class JobLogQueries:
    """Answers the queries about jobs' output, and hands the copies over in a drain (`Drainable`)."""

    def __init__(
        self, reactor: Reactor, services: Services, info: NodeInfo, status: NodeStatus, gcs: GcsClient
    ) -> None:
        self._reactor = reactor
        self._services = services
        self._info = info
        self._status = status
        self._gcs = gcs
        self._folder = LogFolder(
            services,
            f"{info.records_dir}/jobs",
            LOGS_MAX,
            TOTAL_BYTES_MAX,
            "the job's log is not accessible on this node: ",
        )
        self._files = self._folder.files
        self._unsent: int | None = None
        """During a drain: how many logs are yet to be handed over."""
        if info.head and info.address:  # A drain counts the logs that the folder had at the start.
            services.start(self._load)

    async def _load(self) -> None:
        with contextlib.suppress(OSError):  # Queries report it.
            await self._folder.use(lambda: None)

    def remaining(self, here: NodeContents, ending_jobs: Set[bytes]) -> NodeContents:
        return here._replace(job_logs=len(self._files) if self._unsent is None else self._unsent)

    def evict(self, effects: Sequence[Effect], here: NodeContents, progress: object) -> None:
        if self._unsent is None and here.job_logs:
            self._unsent = here.job_logs
            heads = self._gcs.heads or self._gcs.endpoints
            self._services.start(self._hand_over, [x for x in heads if x != self._info.address and "unix:" not in x])

    async def _hand_over(self, heads: list[str]) -> None:
        """Tries the heads in order. A head says which parts it lacks, and only those are sent."""
        from ftray.base.wire.node_queries import OfferJobLogs  # Few nodes need it.

        for head in heads:
            try:
                offer = OfferJobLogs(await self._folder.use(self._files.ranges))
                wanted = await ask_node(self._reactor, self._services, head, offer, TIMEOUT_S)
                for number, (name, ranges) in enumerate(wanted.items()):
                    self._unsent = len(wanted) - number
                    for start, end in ranges:
                        await self._send(head, name, start, end)
                break
            except (OSError, ValueError) as error:
                log.warning("the output of jobs was not handed over to the head at %s: %s", head, error)
        self._unsent = 0

    async def _send(self, head: str, name: str, start: int, end: int) -> None:
        from ftray.base.wire.node_queries import WriteJobLog

        while start < end:
            offset, data, _ = await self._folder.use(partial(self._files.read, name, start))
            if not data or offset >= end:  # It has been deleted meanwhile.
                return
            query = WriteJobLog(name, offset, data[: end - offset])
            await ask_node(self._reactor, self._services, head, query, TIMEOUT_S)
            start = offset + len(data)

    def on_offer(self, query: Query[OfferJobLogs]) -> None:
        if self._status.draining:
            raise ValueError("it is draining too")
        logs = query.arguments.logs

        def lacking() -> dict[str, Ranges]:
            found = {name: [gap for each in had for gap in self._files.gaps(name, *each)] for name, had in logs.items()}
            return {name: gaps for name, gaps in found.items() if gaps}

        self._folder.reply(query, lacking)

    def on_write(self, query: Query[WriteJobLog]) -> None:
        asked = query.arguments
        _check_name(asked.name)
        config = self._reactor.config
        limits = (config.log_file_bytes_max, config.log_files_max)
        self._folder.reply(query, lambda: self._files.write(asked.name, asked.offset, asked.data, *limits))

    def on_read(self, query: Query[ReadJobLog]) -> None:
        _check_name(query.arguments.name)

        def read() -> JobLogPiece:
            offset, data, size = self._files.read(query.arguments.name, query.arguments.offset)
            if query.mask is not None:
                data = query.mask.part(partial(self._files.read_span, query.arguments.name), len(data), offset)
            return {"offset": offset, "data": base64.b64encode(data).decode(), "size_bytes": size}

        self._folder.reply(query, read)

    def on_delete(self, query: Query[DeleteJobLogs]) -> None:
        self._folder.reply(query, lambda: self._files.delete(query.arguments.names))


def _check_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r:.100} is not the name of a job's log")
