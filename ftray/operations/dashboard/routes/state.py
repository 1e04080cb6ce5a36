"""The queries of `ftray.util.state`, the cluster's status and heads, and an operator's actions.

Role: shell. Lists take the parameters of Ray's state API and have its envelope.
"""

from __future__ import annotations

from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.base.wire.filters import LIMIT_MAX
from ftray.gcs.state.tables import Table
from ftray.operations.admin.actions import cancel_task, kill_actor
from ftray.operations.admin.autoscaling import read_status
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.dashboards import find_dashboards
from ftray.operations.admin.heads import read_heads
from ftray.operations.admin.kinds import KINDS
from ftray.operations.admin.names import read_names
from ftray.operations.admin.nodes import describe_unanswered
from ftray.operations.admin.state import LIMIT, ClusterState
from ftray.operations.dashboard.replies import flag_param, int_param, json_reply, kind_param, user_errors

NODE_TIMEOUT_S = 3.0
BRIEF_KEYS = ("cluster", "unanswered", "waits", "deadlocks", "problems")


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    state = ClusterState(connection, NODE_TIMEOUT_S)

    @user_errors()
    def list_rows(request: Request) -> Response:
        limit = int_param(request, "limit", LIMIT, 0, LIMIT_MAX)
        answer = state.list(
            kind_param(request, KINDS), _filters(request), limit, request.query_params.get("search", "")
        )
        state.add_explanations(kind_param(request, KINDS), answer)
        rows = answer.pop("rows")
        total = answer["total"]
        warning = "; ".join(map(describe_unanswered, answer["unanswered"]))
        counts = {"num_after_truncation": total, "num_filtered": total}
        result = {**answer, **counts, "result": rows, "partial_failure_warning": warning, "warnings": None}
        return json_reply({"result": True, "msg": "", "data": {"result": result}})

    @user_errors()
    def summarize(request: Request) -> Response:
        return json_reply(state.summarize(kind_param(request, KINDS), request.query_params.get("job_id")))

    @user_errors()
    def get_row(request: Request) -> Response:
        answer = state.get(kind_param(request, KINDS), request.path_params["id"])
        state.add_explanations(kind_param(request, KINDS), answer)
        return json_reply(answer)

    @user_errors()
    def cancel(request: Request) -> Response:
        return json_reply(cancel_task(connection, request.path_params["id"], flag_param(request, "force")))

    @user_errors()
    def kill(request: Request) -> Response:
        return json_reply(kill_actor(connection, request.path_params["id"], flag_param(request, "restart")))

    def status(request: Request) -> Response:
        brief = flag_param(request, "brief")
        answer = state.status()
        return json_reply({name: answer[name] for name in BRIEF_KEYS} if brief else answer)

    def heads(request: Request) -> Response:
        return json_reply(read_heads(connection))

    def dashboards(request: Request) -> Response:
        own_id = (connection.address.session or {}).get("node_id")
        rows = []
        for each in find_dashboards(connection, cached=True):
            node = connection.read(Table.NODES, bytes.fromhex(each.node_id), cached=True)
            about = {"hostname": node.hostname if node else "", "is_self": each.node_id == own_id}
            rows.append({"node_id": each.node_id, "url": each.url, "reachable": each.reachable, **about})
        return json_reply({"dashboards": rows})

    def names(request: Request) -> Response:
        found = read_names(connection, request.query_params.getlist("id"))
        return json_reply({"names": {key: each._asdict() for key, each in found.items()}})

    def autoscaler(request: Request) -> Response:
        return json_reply({"autoscaler": read_status(connection)})

    return [
        Route("/api/autoscaler", autoscaler),
        Route("/api/cluster", status),
        Route("/api/dashboards", dashboards),
        Route("/api/heads", heads),
        Route("/api/names", names),
        Route("/api/v0/tasks/{id}/cancel", cancel, methods=["POST"]),
        Route("/api/v0/actors/{id}/kill", kill, methods=["POST"]),
        Route("/api/v0/{kind}", list_rows),
        Route("/api/summary/{kind}", summarize),
        Route("/api/v0/{kind}/{id:path}", get_row),
    ]


def _filters(request: Request) -> list[Any]:
    parts = [request.query_params.getlist(f"filter_{name}") for name in ("keys", "predicates", "values")]
    if len(set(map(len, parts))) > 1:
        raise HTTPException(400, "each filter needs one of filter_keys, filter_predicates and filter_values")
    return list(zip(*parts))
