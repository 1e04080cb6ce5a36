"""The files that a job has written into its working directory.

Role: shell. A file is read in pieces, so a client can continue at another head, and no reply is large.
"""

from __future__ import annotations

from http import HTTPStatus

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.base.wire.filters import LIMIT_MAX
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_files import JobFiles
from ftray.operations.dashboard.replies import int_param, json_reply, user_errors


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    files = JobFiles(connection)

    @user_errors()
    def listing(request: Request) -> Response:
        job, paths = request.query_params.get("job", ""), request.query_params.getlist("path")
        if limit := int_param(request, "limit", 0, 1, LIMIT_MAX):
            return json_reply(files.first(job, paths, limit))
        answer = files.to_fetch(job, paths)
        if answer["problems"]:
            return json_reply({"error": "; ".join(answer["problems"]), **answer}, HTTPStatus.FAILED_DEPENDENCY)
        return json_reply(answer)

    @user_errors()
    def read(request: Request) -> Response:
        job, node_id, copy, path = (request.query_params.get(name, "") for name in ("job", "node_id", "copy", "path"))
        data, size_bytes, time_ns = files.read(job, node_id, copy, path, int_param(request, "offset", 0, 0, 1 << 59))
        headers = {"content-disposition": "attachment", "ftray-size": str(size_bytes), "ftray-modified": str(time_ns)}
        return Response(data, headers=headers, media_type="application/octet-stream")

    return [Route("/api/job_files", listing), Route("/api/job_files/read", read)]
