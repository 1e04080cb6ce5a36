"""The checks that every request passes before its route: size, host, origin and credentials.

Role: shell. An ASGI middleware. It decides from the headers alone, so nothing of a refused body is kept.

Rules: a route needs credentials unless it is marked otherwise (`replies.access`), and so does an unknown path.
Websockets need the token, or a client's tunnel key: a browser cannot send the session's key with one, and the pages use
none. A viewer gets only the routes in `viewers.py`.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from urllib.parse import urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection
from starlette.responses import RedirectResponse
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from starlette.websockets import WebSocketDisconnect

from ftray.base.wire.endpoints import is_name
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.sealing import BEARER_OR_SEALED
from ftray.base.wire.tokens import VIEWER_REFUSAL
from ftray.operations.client.transport.admission import WEBSOCKET_PATH
from ftray.operations.dashboard import limits, viewers
from ftray.operations.dashboard.bodies import LimitedBody, too_large
from ftray.operations.dashboard.credentials import Credentials, accepted_credentials
from ftray.operations.dashboard.replies import Access, error_reply

KEY_HEADER = "x-ftray-key"
POLICY_VIOLATION_CODE = 1008
RESPONSE_HEADERS = {
    b"content-security-policy": (
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    b"x-frame-options": b"DENY",
    b"x-content-type-options": b"nosniff",
    b"referrer-policy": b"same-origin",
    b"cross-origin-opener-policy": b"same-origin",
    b"cross-origin-resource-policy": b"same-origin",
    b"cache-control": b"no-store",
}
"""Added to each response that does not set them."""


def cookie_name(request: HTTPConnection) -> str:
    """One name for each port, since the dashboards on a host share its cookies."""
    port = request.headers.get("host", "").rpartition(":")[2]
    return f"ftray_session_{port if port.isascii() and port.isdigit() else ''}"


class Guard:
    """`own_host` is the host of the dashboard's URL. A dashboard `on_loopback` answers only to this machine's names."""

    def __init__(
        self,
        app: ASGIApp,
        viewer_app: Callable[[], ASGIApp],
        routes: Sequence[BaseRoute],
        keyring: Keyring,
        on_loopback: bool,
        own_host: str,
    ) -> None:
        self._app = app
        self._routes = routes
        self._viewer_app = viewer_app
        self._keyring = keyring
        self._names = {"localhost", own_host.lower(), socket.gethostname().lower()} if on_loopback else None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                given = list(message.get("headers", ()))
                names = {name for name, _ in given}
                message["headers"] = given + [each for each in RESPONSE_HEADERS.items() if each[0] not in names]
            await send(message)

        request = HTTPConnection(scope)
        path, endpoint = self._match(scope)
        size_bytes_max = getattr(endpoint, "body_bytes_max", limits.BODY_BYTES_MAX)
        try:
            app = self._admit(request, path, getattr(endpoint, "access", Access.API), size_bytes_max)
        except HTTPException as refusal:
            app = error_reply(refusal.status_code, refusal.detail, refusal.headers)
        if scope["type"] == "http" and any(name in request.headers for name in ("content-length", "transfer-encoding")):
            body = LimitedBody(receive, send_with_headers, size_bytes_max)
            await app(scope, body.receive, body.send)
        else:
            await app(scope, receive, send_with_headers)

    def _match(self, scope: Scope) -> tuple[str, object]:
        """The pattern and the endpoint of the request's route."""
        for route in self._routes:
            match, found = route.matches(scope)
            if match is Match.FULL:
                return getattr(route, "path", ""), found.get("endpoint")
        return "", None

    def _admit(self, request: HTTPConnection, path: str, level: Access, size_bytes_max: int) -> ASGIApp:
        """Returns the application that serves the request, or a redirection to the login. Raises HTTPException."""
        scope = request.scope
        headers = request.headers
        if len(scope["raw_path"]) + len(scope["query_string"]) > limits.URL_BYTES_MAX:
            raise HTTPException(414, f"the URL is longer than {limits.URL_BYTES_MAX} bytes")
        if sum(len(name) + len(value) for name, value in scope["headers"]) > limits.HEADER_BYTES_MAX:
            raise HTTPException(431, f"the headers are larger than {limits.HEADER_BYTES_MAX} bytes")
        self._check_host(headers.get("host", ""))
        # A link on another site may open a page, which does nothing by itself.
        opens_page = scope.get("method") == "GET" and headers.get("sec-fetch-dest") == "document"
        if _is_cross_origin(request) and not (opens_page and level is not Access.API):
            raise HTTPException(403, "requests from the pages of other origins are refused")
        credentials = None if level is Access.PUBLIC else self._authenticate(request, level)
        if level is not Access.PUBLIC and credentials is None:
            if scope["path"] == "/" and "text/html" in headers.get("accept", ""):
                return RedirectResponse("login", 303)
            problem = "the token is not this cluster's" if "authorization" in headers else "this route needs the token"
            remedy = "send `Authorization: Bearer TOKEN` with the content of a head's token file"
            raise HTTPException(401, f"{problem}: {remedy}", {"www-authenticate": BEARER_OR_SEALED})
        is_limited = level is Access.API and credentials is not None and credentials.is_viewer
        if is_limited and (scope.get("method", "GET"), path) not in viewers.ROUTES:
            raise HTTPException(403, VIEWER_REFUSAL)
        length = headers.get("content-length", "")
        if length.isdecimal() and (len(length) > 20 or int(length) > size_bytes_max):
            raise too_large(size_bytes_max)
        return self._serve_viewer if is_limited else self._app

    async def _serve_viewer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """A viewer's websocket ends when its token is retired. Others stay open, since they may carry calls."""

        async def send_if_accepted(message: Message) -> None:
            if message["type"] == "websocket.send" and self._authenticate(HTTPConnection(scope), Access.API) is None:
                await send({"type": "websocket.close", "code": POLICY_VIOLATION_CODE})
                raise WebSocketDisconnect(POLICY_VIOLATION_CODE)
            await send(message)

        await self._viewer_app()(scope, receive, send_if_accepted)

    def _check_host(self, host: str) -> None:
        """Against DNS rebinding: a site whose name resolves to loopback would count as the same origin."""
        if self._names is None or not host:
            return
        try:
            name = (urlsplit(f"//{host}").hostname or "").removesuffix(".")
        except ValueError:
            name = ""
        if is_name(name) and name not in self._names and not name.endswith(".localhost"):
            raise HTTPException(403, "this dashboard listens on loopback: the Host must be localhost or an IP address")

    def _authenticate(self, request: HTTPConnection, level: Access) -> Credentials | None:
        accepted = accepted_credentials(self._keyring.read())
        return next((each for each in accepted if _presents(request, each, level)), None)


def _presents(request: HTTPConnection, credentials: Credentials, level: Access) -> bool:
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return credentials.is_token(token)
    if scheme == "Tunnel":
        return request.scope["path"] == WEBSOCKET_PATH and credentials.is_tunnel_key(token)
    cookie = request.cookies.get(cookie_name(request), "")
    if request.scope["type"] != "http" or not credentials.is_cookie(cookie, time.time()):
        return False
    return level is Access.PAGE or credentials.is_key(request.headers.get(KEY_HEADER, ""), cookie)


def _is_cross_origin(request: HTTPConnection) -> bool:
    """Whether a browser says that another origin made this request. Another port is another origin."""
    headers = request.headers
    if "sec-fetch-site" in headers:  # Unlike Host, it survives a proxy.
        return headers["sec-fetch-site"] not in ("same-origin", "none")
    return "origin" in headers and headers["origin"].partition("://")[2].lower() != headers.get("host", "").lower()
