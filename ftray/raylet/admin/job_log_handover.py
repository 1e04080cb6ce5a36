"""Sends a draining node's copies of jobs' output to a head, where readers look last (`admin/job_logs.py`).

Role: shell, a task of the node. The head says which parts it lacks, and only those are sent. What a running job writes
meanwhile goes to its other copies.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from ftray.base.wire.node_queries import OfferJobLogs, WriteJobLog
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import Reactor
from ftray.raylet.admin.job_log_files import JobLogFiles
from ftray.raylet.admin.node_calls import ask_node
from ftray.raylet.base.services import Services

log = logging.getLogger("ftray.raylet")

A = TypeVar("A")

TIMEOUT_S = 5.0


class Handover:
    """`use_files(work)` runs blocking work on `files`, in turn with the node's queries."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        files: JobLogFiles,
        use_files: Callable[[Callable[[], Any]], Awaitable[Any]],
    ) -> None:
        self._reactor = reactor
        self._services = services
        self._files = files
        self._use_files = use_files

    async def run(self, heads: Sequence[str], on_progress: Callable[[int], None]) -> None:
        """Tries the heads in turn. `on_progress` gets the number of logs that are left."""
        for head in heads:
            try:
                offer = await self._use_files(self._files.ranges)
                wanted = await self._ask(head, OfferJobLogs(offer))
                for number, (name, ranges) in enumerate(wanted.items()):
                    on_progress(len(wanted) - number)
                    for start, end in ranges:
                        await self._send(head, name, start, end)
                return
            except (OSError, ValueError) as error:
                log.warning("the output of jobs was not handed over to the head at %s: %s", head, error)

    async def _send(self, head: str, name: str, start: int, end: int) -> None:
        while start < end:
            offset, data, _ = await self._use_files(partial(self._files.read, name, start))
            if not data or offset >= end:  # It has been deleted meanwhile.
                return
            await self._ask(head, WriteJobLog(name, offset, data[: end - offset]))
            start = offset + len(data)

    async def _ask(self, head: str, query: NodeQuery[A]) -> A:
        return await ask_node(self._reactor, self._services, head, query, TIMEOUT_S)
