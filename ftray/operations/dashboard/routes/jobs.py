"""Ray's Jobs REST API, and a long poll for logs that can continue at another head.

Role: shell. It keeps no job state. Uploads are spooled to disk and logs are streamed, so neither is held in memory.
"""

from __future__ import annotations

import contextlib
import logging
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import trio
from starlette.background import BackgroundTask
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import BaseRoute, Route, WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

from ftray import VERSION
from ftray.exceptions import FtrayError, GcsUnavailableError
from ftray.operations.admin.connection import LEADER_WAIT_S, ClusterConnection
from ftray.operations.admin.dashboards import find_dashboards
from ftray.operations.admin.job_logs import JobLogChunk, JobLogs
from ftray.operations.admin.job_stop import stop_job
from ftray.operations.admin.jobs import JobTable, not_found
from ftray.operations.dashboard.replies import body_limit, error_reply, int_param, json_body, json_reply, user_errors
from ftray.operations.jobs.requests import parse_request
from ftray.operations.jobs.submitter import JobSubmitter
from ftray.operations.jobs.uploads import Uploads, check_uri

log = logging.getLogger("ftray.dashboard")


API_VERSION = "4"
RAY_VERSION = "2.61.0"
"""The release of Ray whose API this is. Ray's client chooses its features by it."""
UPLOAD_BYTES_MAX = 1 << 40
"""The limit that the guard applies to an upload. The endpoint applies the cluster's `package_bytes_max`."""
LOGS_CHARS_MAX = 256 << 20
WAIT_S_MAX = 30
POLL_FIRST_S = 0.01
POLL_MAX_S = 0.25
TIDY_PERIOD_S = 5.0
GONE_CODE = 1011


async def _call[T](function: Callable[..., T], *args: Any) -> T:
    """Calls a blocking function in a thread, and gives the client's mistakes their status."""
    with user_errors():
        return await trio.to_thread.run_sync(function, *args, abandon_on_cancel=True)


class JobRoutes:
    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection
        self._table = JobTable(connection)
        self._logs = JobLogs(connection)
        self._submitter = JobSubmitter(connection)
        self._uploads = Uploads(connection)
        self._tidy_after_s = 0.0

    async def version(self, request: Request) -> Response:
        """`dashboards` lets ftray's client fail over to heads that its user did not name, and find the cluster."""
        reply: dict[str, Any] = {
            "version": API_VERSION,
            "ray_version": RAY_VERSION,
            "ray_commit": "",
            "session_name": "ftray",
            "ftray_version": VERSION,
        }
        if "dashboards" in request.query_params:
            found = await _call(find_dashboards, self._connection, True)
            reply["dashboards"] = [each.url for each in found if each.reachable]
            heads = self._connection.heads()[1] or self._connection.address.heads
            reply["heads"] = [each for each in heads if each.startswith("tcp:")]
            reply["no_leader"] = await _call(self._connection.why_no_leader, LEADER_WAIT_S)
        return json_reply(reply)

    # --- packages -----------------------------------------------------------------------------------------------------

    async def has_package(self, request: Request) -> Response:
        uri = _uri(request)
        if not await _call(self._uploads.renew, uri):
            config = await _call(self._connection.config)
            return json_reply({"error": f"package {uri} does not exist", "bytes_max": config.package_bytes_max}, 404)
        return json_reply({})

    @body_limit(UPLOAD_BYTES_MAX)
    async def put_package(self, request: Request) -> Response:
        uri, config = _uri(request), await _call(self._connection.config)
        limit = config.package_bytes_max
        too_large = HTTPException(413, f"the package has more than {limit:,} bytes (the setting package_bytes_max)")
        if int(request.headers.get("content-length", 0)) > limit:
            raise too_large
        with tempfile.TemporaryFile() as file:
            async for block in request.stream():
                if file.tell() + len(block) > limit:
                    raise too_large
                file.write(block)
            await _call(self._uploads.store, uri, file, config)
        return self._then_tidy(json_reply({}))

    # --- jobs ---------------------------------------------------------------------------------------------------------

    async def submit(self, request: Request) -> Response:
        body = await request.body()
        submission_id, new = await _call(lambda: self._submitter.submit(parse_request(body)))
        # Ray's client rejects unknown keys in the body.
        headers = {} if new else {"ftray-repeated": "1"}
        return self._then_tidy(json_reply({"job_id": submission_id, "submission_id": submission_id}, 200, headers))

    async def list_jobs(self, request: Request) -> Response:
        return self._then_tidy(json_reply(await _call(self._table.details)))

    async def get(self, request: Request) -> Response:
        details = await _call(self._table.find, request.path_params["id"])
        if details is None:
            raise HTTPException(404, str(not_found(request.path_params["id"])))
        return json_reply(details)

    async def stop(self, request: Request) -> Response:
        grace_s = (await json_body(request)).get("grace_s")
        return json_reply({"stopped": await _call(stop_job, self._connection, request.path_params["id"], grace_s)})

    async def delete(self, request: Request) -> Response:
        await _call(self._table.delete, request.path_params["id"])
        return json_reply({"deleted": True})

    def _then_tidy(self, response: Response) -> Response:
        """Cleans up after the response, so that an unused dashboard does no work."""
        if time.monotonic() >= self._tidy_after_s and not self._connection.address.is_viewer:
            self._tidy_after_s = time.monotonic() + TIDY_PERIOD_S
            response.background = BackgroundTask(self._tidy)
        return response

    def _tidy(self) -> None:
        try:
            self._submitter.tidy()
        except FtrayError as error:
            log.warning("old jobs could not be deleted now: %s", error)

    # --- logs ---------------------------------------------------------------------------------------------------------

    async def logs(self, request: Request) -> Response:
        job_id = request.path_params["id"]

        async def body(chunk: JobLogChunk) -> AsyncIterator[bytes]:
            yield b'{"logs":"'
            sent = 0
            while True:
                yield msgspec.json.encode(chunk.text)[1:-1]
                sent += len(chunk.text)
                if not chunk.more or sent > LOGS_CHARS_MAX:
                    break
                chunk = await _call(self._logs.read, job_id, chunk.cursor)
            yield b'"}'

        return StreamingResponse(body(await _call(self._logs.read, job_id)), media_type="application/json")

    async def read_logs(self, request: Request) -> Response:
        wait_s = int_param(request, "wait", 0, 0, WAIT_S_MAX)
        chunk = await self._next(request.path_params["id"], request.query_params.get("cursor", ""), wait_s)
        return json_reply(chunk._asdict())

    async def _next(self, job_id: str, cursor: str, wait_s: float) -> JobLogChunk:
        """Waits for text or for the end."""
        began = trio.current_time()
        while True:
            chunk = await _call(self._logs.read, job_id, cursor, wait_s > 0)
            waited_s = trio.current_time() - began
            cursor = chunk.cursor
            if chunk.text or chunk.done or (waited_s >= wait_s and not chunk.more):
                return chunk
            if not chunk.more:
                await trio.sleep(min(max(POLL_FIRST_S, waited_s / 8), POLL_MAX_S))

    async def tail(self, socket: WebSocket) -> None:
        job_id = socket.path_params["id"]
        try:
            await _call(self._table.get, job_id)
        except HTTPException as error:
            await socket.send_denial_response(error_reply(error.status_code, error.detail))
            return
        await socket.accept()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_logs, socket, job_id, nursery.cancel_scope)
            while (await socket.receive())["type"] != "websocket.disconnect":
                pass
            nursery.cancel_scope.cancel()

    async def _send_logs(self, socket: WebSocket, job_id: str, scope: trio.CancelScope) -> None:
        chunk = JobLogChunk("", "", False, False)
        code = 1000
        with contextlib.suppress(WebSocketDisconnect):
            while not chunk.done:
                try:
                    chunk = await self._next(job_id, chunk.cursor, WAIT_S_MAX)
                except GcsUnavailableError:  # The job runs on, and the heads will elect a leader.
                    continue
                except HTTPException, FtrayError:
                    code = GONE_CODE
                    break
                if chunk.text:
                    await socket.send_text(chunk.text)
            await socket.close(code)
        scope.cancel()


def _uri(request: Request) -> str:
    uri = f"{request.path_params['protocol']}://{request.path_params['name']}"
    with user_errors():
        check_uri(uri)
    return uri


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    jobs = JobRoutes(connection)
    package = "/api/packages/{protocol}/{name:path}"
    job = "/api/jobs/{id:path}"
    return [
        Route("/api/version", jobs.version),
        Route(package, jobs.has_package),
        Route(package, jobs.put_package, methods=["PUT"]),
        *(Route(path, jobs.list_jobs) for path in ("/api/jobs/", "/api/jobs")),
        *(Route(path, jobs.submit, methods=["POST"]) for path in ("/api/jobs/", "/api/jobs")),
        Route(f"{job}/stop", jobs.stop, methods=["POST"]),
        Route(f"{job}/logs", jobs.logs),
        Route(f"{job}/logs/read", jobs.read_logs),
        WebSocketRoute(f"{job}/logs/tail", jobs.tail),
        Route(job, jobs.get),
        Route(job, jobs.delete, methods=["DELETE"]),
    ]
