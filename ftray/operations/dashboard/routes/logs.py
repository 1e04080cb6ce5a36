"""Lists and reads the nodes' log files.

Role: shell. A log is sent as bytes, since a chunk may end inside a character. Headers say how to continue.
"""

from __future__ import annotations

import re
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.base.wire.filters import has_words, parse_search
from ftray.gcs.state.rows import is_listed
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.logs import ClusterLogs, LogFile
from ftray.operations.admin.task_stream import actors_by_process
from ftray.operations.dashboard.replies import int_param, json_reply, user_errors

FILES = 1_000
FILES_MAX = 100_000
LINES_MAX = 100_000
_WORKER_FILE = re.compile(r"worker-([0-9]{1,10})\.")


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    logs = ClusterLogs(connection)

    def with_actors(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Adds `actor_id` and `class_name` to the rows whose `pid` is the latest process of an actor."""
        actors = actors_by_process(filter(is_listed, connection.read_all(Table.ACTORS, cached=True).values()))
        return [row | actors.get((row["node_id"], row.get("pid", 0)), {}) for row in rows]

    def writer(request: Request) -> Response:
        row = {"node_id": request.query_params.get("node_id", ""), "pid": int_param(request, "pid", 0, 1, 1 << 32)}
        return json_reply(with_actors([row])[0])

    @user_errors()
    def list_files(request: Request) -> Response:
        limit = int_param(request, "limit", FILES, 0, FILES_MAX)
        listing = logs.list(request.query_params.get("node_id") or None, request.query_params.get("glob", "*"))
        files = [x | {"pid": int(pid[1])} if (pid := _WORKER_FILE.match(x["file"])) else x for x in listing.files]
        words = parse_search(request.query_params.get("search", ""))
        files = [row for row in with_actors(files) if has_words(row, words)]
        return json_reply({"files": files[:limit], "total": len(files), "unanswered": listing.unanswered})

    @user_errors()
    def read(request: Request) -> Response:
        node_id = request.query_params.get("node_id")
        name = request.query_params.get("file")
        if not node_id or not name:
            raise HTTPException(400, "name a log with the parameters node_id and file; /api/logs lists them")
        chunk = logs.read(
            LogFile(node_id, name, optional=name.startswith("worker-")),
            lines=int_param(request, "lines", 0, 1, LINES_MAX) or None,
            cursor=request.query_params.get("cursor") or None,
        )
        marks = {"cursor": chunk.cursor, "offset": chunk.offset, "more": int(chunk.more), "skipped": int(chunk.skipped)}
        headers = {f"x-ftray-{name}": str(value) for name, value in marks.items()}
        if chunk.copied_s:
            headers["x-ftray-copied"] = f"{chunk.copied_s:.3f}"
        return Response(chunk.data, headers=headers, media_type="text/plain")

    return [Route("/api/logs", list_files), Route("/api/logs/read", read), Route("/api/logs/writer", writer)]
