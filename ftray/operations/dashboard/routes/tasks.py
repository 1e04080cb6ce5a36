"""The task stream, the attempts of a task, and what the tasks of a job say about it."""

from __future__ import annotations

import contextlib
import math

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_story import read_story
from ftray.operations.admin.state import ClusterState
from ftray.operations.admin.task_stream import TIMEOUT_S, read_attempts, read_stream
from ftray.operations.dashboard.replies import int_param, json_reply, user_errors

WINDOW_S = 300
WINDOW_MAX_S = 365 * 86_400
LANES = 50
LANES_MAX = 1_000


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    state = ClusterState(connection, TIMEOUT_S)

    @user_errors()
    def stream(request: Request) -> Response:
        window_s = int_param(request, "window_s", WINDOW_S, 1, WINDOW_MAX_S)
        limit = int_param(request, "limit", LANES, 0, LANES_MAX)
        node_id = request.query_params.get("node_id", "")
        job_ids = [x for each in request.query_params.getlist("job_id") for x in state.drivers_of(each)]
        return json_reply(read_stream(connection, window_s, node_id, limit, job_ids, _period(request)))

    @user_errors()
    def attempts(request: Request) -> Response:
        owner_node_id = request.query_params.get("owner_node_id", "")
        return json_reply(read_attempts(connection, request.path_params["id"], owner_node_id))

    @user_errors()
    def story(request: Request) -> Response:
        return json_reply(read_story(connection, request.path_params["id"], TIMEOUT_S))

    return [
        Route("/api/job_tasks/{id:path}", story),
        Route("/api/task_stream", stream),
        Route("/api/task_attempts/{id}", attempts),
    ]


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
