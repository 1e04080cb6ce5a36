"""The usage of processes and functions, and the stacks and profiles of running work.

Role: shell. Stacks and profiles make the nodes run py-spy, so they are POST requests. A profile ends when its client
disconnects.
"""

from __future__ import annotations

import threading

import trio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.base.wire.profiles import DURATION_MAX_S, DURATION_S
from ftray.operations.admin import profiles
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.state import ClusterState
from ftray.operations.admin.usage import ClusterUsage
from ftray.operations.admin.user_frames import is_supervisor, shown_threads
from ftray.operations.dashboard.replies import flag_param, int_param, json_reply, kind_param, user_errors
from ftray.operations.dashboard.routes.state import NODE_TIMEOUT_S

ROWS = 100
ROWS_MAX = 1_000
STACKS_MAX = 200
"""How many processes an answer shows."""
PROFILES_MAX = 4
"""Each takes a thread."""


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    usage = ClusterUsage(connection, NODE_TIMEOUT_S)
    state = ClusterState(connection, NODE_TIMEOUT_S)
    threads = trio.CapacityLimiter(PROFILES_MAX)

    def target_of(request: Request) -> profiles.Target:
        return profiles.find_target(connection, f"{kind_param(request, profiles.KINDS)}:{request.path_params['id']}")

    @user_errors()
    def top(request: Request) -> Response:
        given = request.query_params
        limit = int_param(request, "limit", ROWS, 1, ROWS_MAX)
        chosen = given.get("sort", "memory"), given.getlist("job_id"), given.get("kind", "")
        return json_reply(usage.top(limit, *chosen, functions=not given.get("kind")))

    @user_errors()
    def of_one(request: Request) -> Response:
        kind = kind_param(request, ("task", "actor", "worker")) + "s"
        return json_reply(usage.add_to_rows(kind, state.get(kind, request.path_params["id"])))

    @user_errors()
    def stacks(request: Request) -> Response:
        everything = flag_param(request, "all")
        answer = profiles.stacks(connection, target_of(request))
        keys = ("kind", "pid", "node_id", "worker_id", "running", "error")
        shown = []
        for row in answer["processes"]:
            found = shown_threads(row, everything)
            if found or row["error"] or (row["kind"] == "actor" and not is_supervisor(row)):
                more = {"threads": found, "dump_error": row.get("dump_error", "")}
                shown.append({key: row[key] for key in keys} | more | {"is_supervisor": is_supervisor(row)})
        return json_reply(answer | {"processes": shown[:STACKS_MAX], "total": len(shown)})

    async def profile(request: Request) -> Response:
        duration_s = int_param(request, "duration_s", DURATION_S, 1, DURATION_MAX_S)
        options = (flag_param(request, "cpu_only"), flag_param(request, "all"))
        gone = threading.Event()

        @user_errors()
        def take() -> Response:
            return json_reply(profiles.profile(connection, target_of(request), duration_s, *options, gone.is_set))

        async def watch() -> None:
            try:
                while (await request.receive())["type"] != "http.disconnect":
                    pass
            finally:
                gone.set()

        await request.body()
        if not threads.available_tokens:
            raise HTTPException(429, f"the dashboard is already taking {PROFILES_MAX} profiles: try again shortly")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                outcome: Response | Exception = await trio.to_thread.run_sync(take, limiter=threads)
            except Exception as error:  # The nursery would wrap it in a group.
                outcome = error
            nursery.cancel_scope.cancel()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    return [
        Route("/api/usage", top),
        Route("/api/usage/{kind}/{id:path}", of_one),
        Route("/api/stacks/{kind}/{id:path}", stacks, methods=["POST"]),
        Route("/api/profile/{kind}/{id:path}", profile, methods=["POST"]),
    ]
