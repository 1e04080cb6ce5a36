"""Assembles the dashboard's ASGI application from its route modules.

Role: wiring. Every error becomes a JSON object with an `error` message.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from importlib import import_module
from urllib.parse import urlsplit

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import BaseRoute
from starlette.types import ASGIApp

from ftray.base.wire.keyring import Keyring
from ftray.exceptions import FtrayError, GcsUnavailableError
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.node_queries import KeptLinks
from ftray.operations.dashboard.guard import Guard
from ftray.operations.dashboard.replies import error_reply
from ftray.operations.dashboard.routes import ROUTE_MODULES
from ftray.operations.dashboard.sealed import SealedRequests


def build_app(connection: ClusterConnection, on_loopback: bool) -> ASGIApp:
    def viewer_routes() -> list[BaseRoute]:
        limited = connection.for_viewers()
        limited.suggest_heads(list(dict.fromkeys(connection.head_endpoints)))
        limited.kept_links = KeptLinks()
        return all_routes(limited)

    own_host = urlsplit((connection.address.session or {}).get("dashboard_url", "")).hostname or ""
    return guarded_app(all_routes(connection), viewer_routes, connection.keyring, on_loopback, own_host)


def all_routes(connection: ClusterConnection) -> list[BaseRoute]:
    return [
        route
        for name in ROUTE_MODULES
        for route in import_module(f"ftray.operations.dashboard.routes.{name}").routes(connection)
    ]


def guarded_app(
    routes: list[BaseRoute],
    viewer_routes: Callable[[], list[BaseRoute]],
    keyring: Keyring,
    on_loopback: bool,
    own_host: str,
) -> ASGIApp:
    """`viewer_routes` is called for the first viewer, and gives the same routes with a viewer's rights."""
    guard = Guard(_app_of(routes), cache(lambda: _app_of(viewer_routes())), routes, keyring, on_loopback, own_host)
    return SealedRequests(guard, keyring)


def _app_of(routes: list[BaseRoute]) -> ASGIApp:
    errors = (HTTPException, FtrayError, ClientDisconnect, Exception)
    return Starlette(routes=routes, exception_handlers=dict.fromkeys(errors, _error))


async def _error(request: Request, error: Exception) -> Response:
    if isinstance(error, HTTPException):
        message = error.detail
        if message in ("Not Found", "Method Not Allowed"):  # The router's own errors.
            message = f"there is no route {request.scope.get('method', 'GET')} {request.scope['path'][:200]!r}"
        return error_reply(error.status_code, message, error.headers)
    if isinstance(error, FtrayError):
        return error_reply(503 if isinstance(error, GcsUnavailableError) else 502, str(error))
    if isinstance(error, ClientDisconnect):
        return error_reply(400, "the client disconnected")
    return error_reply(500, f"the dashboard failed with {type(error).__name__}: see dashboard.log of this head")
