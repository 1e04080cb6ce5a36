"""The static files of the pages.

Role: shell. Each file is a route of its own, so no request ever names a path on disk.
"""

from __future__ import annotations

from importlib import resources
from importlib.resources.abc import Traversable
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.dashboard.replies import Access, access

MEDIA_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
PAGES = {"index.html": "/", "login.html": "/login"}
OF_THE_LOGIN = frozenset(("login.html", "login.js", "theme.js", "style.css", "icon.svg"))


def routes(connection: ClusterConnection) -> list[BaseRoute]:
    return _routes(resources.files("ftray.operations.dashboard") / "static", "/static")


def _routes(folder: Traversable, prefix: str) -> list[BaseRoute]:
    found: list[BaseRoute] = []
    for each in folder.iterdir():
        if each.is_dir():
            found += _routes(each, f"{prefix}/{each.name}")
        elif media_type := MEDIA_TYPES.get(each.name.rpartition(".")[2]):
            found.append(Route(PAGES.get(each.name, f"{prefix}/{each.name}"), _endpoint(each, media_type)))
    return found


def _endpoint(file: Traversable, media_type: str) -> Any:
    content = file.read_bytes()  # Now, so that the pages match this process after an upgrade on disk.

    @access(Access.PUBLIC if file.name in OF_THE_LOGIN else Access.PAGE)
    async def serve(request: Request) -> Response:
        return Response(content, media_type=media_type)

    return serve
