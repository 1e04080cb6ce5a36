"""Exchanges the token, or the ticket of a login link, for a browser session (`credentials.py`).

Role: shell.
"""

from __future__ import annotations

import os
import time

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray import VERSION
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.dashboard.credentials import SESSION_LIFETIME_S, accepted_credentials
from ftray.operations.dashboard.guard import cookie_name
from ftray.operations.dashboard.replies import Access, access, body_limit, json_body, json_reply

LOGIN_BYTES_MAX = 4096


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    @access(Access.PUBLIC)
    @body_limit(LOGIN_BYTES_MAX)
    async def log_in(request: Request) -> Response:
        body, now_s = await json_body(request), time.time()
        accepted = accepted_credentials(connection.keyring.read())
        if "ticket" in body:
            credentials = next((each for each in accepted if each.is_ticket(str(body["ticket"]), now_s)), None)
            problem = "this link has expired or is another cluster's: run `ftray dashboard` again"
        else:
            credentials = next((each for each in accepted if each.is_token(str(body.get("token", "")))), None)
            problem = "this is not the cluster's token: copy it from a head's token file"
        if credentials is None:
            raise HTTPException(401, problem)
        cookie = credentials.cookie(now_s, os.urandom(12))
        reply = json_reply({"key": credentials.key(cookie), "viewer": credentials.is_viewer})
        secure = request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https:")
        reply.set_cookie(
            cookie_name(request), cookie, SESSION_LIFETIME_S, httponly=True, samesite="strict", secure=secure
        )
        return reply

    async def describe(request: Request) -> Response:
        return json_reply({"version": VERSION, "node_id": (connection.address.session or {}).get("node_id")})

    async def log_out(request: Request) -> Response:
        reply = json_reply({})
        reply.delete_cookie(cookie_name(request), httponly=True, samesite="strict")
        return reply

    return [
        Route("/api/login", log_in, methods=["POST"]),
        Route("/api/logout", log_out, methods=["POST"]),
        Route("/api/session", describe),
    ]
