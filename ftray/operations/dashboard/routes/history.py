"""The cluster's past: events, incidents and utilization.

Role: shell. Answers have `now_s`, since a browser's clock may differ from the cluster's.
"""

from __future__ import annotations

import time

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.history import incidents, read_history
from ftray.operations.admin.metrics import utilization
from ftray.operations.dashboard.replies import int_param, json_reply

LIMIT = 100
LIMIT_MAX = 100_000
WINDOW_MAX_S = 10 * 365 * 86_400
SAMPLES_WINDOW_S = 300


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    def events(request: Request) -> Response:
        limit = int_param(request, "limit", LIMIT, 0, LIMIT_MAX)
        return json_reply({"events": read_history(connection, limit), "now_s": time.time()})

    def list_incidents(request: Request) -> Response:
        limit = int_param(request, "limit", LIMIT, 0, LIMIT_MAX)
        now_s = time.time()
        since_s = now_s - int_param(request, "window_s", WINDOW_MAX_S, 1, WINDOW_MAX_S)
        node_id = request.query_params.get("node_id", "")
        job_ids = set(request.query_params.getlist("job_id"))
        found = [
            each
            for each in incidents(read_history(connection))
            if (each["end_s"] or now_s) >= since_s
            and each["node_id"].startswith(node_id)
            and not (job_ids and job_ids.isdisjoint(each["job_ids"]))
        ]
        return json_reply({"incidents": found[:limit], "total": len(found), "now_s": now_s})

    def get_incident(request: Request) -> Response:
        # An id ends with the time of the first event, which changes if an earlier one arrives late.
        wanted = request.path_params["id"]
        found = [each for each in incidents(read_history(connection)) if each["fault"] == wanted.partition("@")[0]]
        row = next((each for each in found if each["id"] == wanted), found[0] if found else None)
        return json_reply({"row": row, "now_s": time.time()})

    def samples(request: Request) -> Response:
        window_s = int_param(request, "window_s", SAMPLES_WINDOW_S, 1, WINDOW_MAX_S)
        return json_reply(utilization(connection, window_s, request.query_params.get("node_id", "")))

    return [
        Route("/api/history", events),
        Route("/api/incidents", list_incidents),
        Route("/api/incidents/{id}", get_incident),
        Route("/api/utilization", samples),
    ]
