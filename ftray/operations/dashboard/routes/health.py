"""Liveness and readiness, for load balancers and orchestrators.

Role: shell. These routes need no token, so they reveal nothing but a verdict, and any number of requests causes at most
one probe of each kind at a time and a few per second.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import trio
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import BaseRoute, Route

from ftray.base.wire.node_queries import GetNode
from ftray.exceptions import FtrayError
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.dashboard.replies import Access, access, error_reply

TIMEOUT_S = 2.0
FRESH_S = 0.2


class Probe:
    """Shares the result of a blocking check among concurrent requests."""

    def __init__(self, check: Callable[[], object], problem: str) -> None:
        self._check = check
        self.problem = problem
        self._lock = trio.Lock()
        self._thread = trio.CapacityLimiter(1)  # Slow API requests may occupy all shared threads.
        self._passed = False
        self._checked_s = -math.inf

    async def passes(self) -> bool:
        asked_s = trio.current_time()
        async with self._lock:
            if asked_s > self._checked_s + FRESH_S:
                try:
                    await trio.to_thread.run_sync(self._check, limiter=self._thread)
                    self._passed = True
                except FtrayError:
                    self._passed = False
                self._checked_s = trio.current_time()
            return self._passed


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    session = connection.address.session
    assert session is not None
    impatient = ClusterConnection(connection.address, TIMEOUT_S)
    head = Probe(
        lambda: impatient.ask([(session["raylet_endpoint"], GetNode())], TIMEOUT_S)[0].answer(),
        "this head does not answer",
    )
    leader = Probe(lambda: impatient.read(Table.NODES, bytes.fromhex(session["node_id"])), "the cluster has no leader")
    return [
        Route("/healthz", _endpoint()),
        Route("/readyz", _endpoint(head, leader)),
        Route("/api/gcs_healthz", _endpoint(leader)),
        Route("/api/local_raylet_healthz", _endpoint(head)),
    ]


def _endpoint(*probes: Probe) -> Callable[[Request], Awaitable[Response]]:
    @access(Access.PUBLIC)
    async def check(request: Request) -> Response:
        for probe in probes:
            if not await probe.passes():
                return error_reply(503, probe.problem)
        return PlainTextResponse("success")

    return check
