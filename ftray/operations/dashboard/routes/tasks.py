"""The task stream, and the attempts of a task."""

from __future__ import annotations

import contextlib
import math

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.task_stream import read_attempts, read_stream
from ftray.operations.dashboard.replies import int_param, json_reply, user_errors

WINDOW_S = 300
WINDOW_MAX_S = 86_400
LANES = 50
LANES_MAX = 1_000


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    @user_errors()
    def stream(request: Request) -> Response:
        window_s = int_param(request, "window_s", WINDOW_S, 1, WINDOW_MAX_S)
        limit = int_param(request, "limit", LANES, 0, LANES_MAX)
        node_id = request.query_params.get("node_id", "")
        job_ids = [each.lower() for each in request.query_params.getlist("job_id") if each]
        return json_reply(read_stream(connection, window_s, node_id, limit, job_ids, _period(request)))

    @user_errors()
    def attempts(request: Request) -> Response:
        owner_node_id = request.query_params.get("owner_node_id", "")
        return json_reply(read_attempts(connection, request.path_params["id"], owner_node_id))

    return [Route("/api/task_stream", stream), Route("/api/task_attempts/{id}", attempts)]


def _period(request: Request) -> tuple[float, float] | None:
    """Raises ValueError."""
    start = request.query_params.get("start_s", "")
    end = request.query_params.get("end_s", "")
    if not start and not end:
        return None
    with contextlib.suppress(ValueError):
        if 0 <= float(start) < float(end) < math.inf:
            return float(start), float(end)
    raise ValueError("start_s and end_s must both be Unix times in seconds, and start_s the earlier one")
