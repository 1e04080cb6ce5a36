"""What route modules share: JSON replies, validated input, and the marks that the guard reads.

Role: shell. Invalid input raises Starlette's `HTTPException`, which the client gets as `{"error": message}`.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection, Request
from starlette.responses import Response

from ftray.exceptions import FtrayError


class Access(enum.Enum):
    """Who may use a route. The cluster's token always suffices."""

    API = enum.auto()
    """A browser session's cookie and key. This is the default."""
    PAGE = enum.auto()
    """The cookie alone, for the static files that a browser loads by itself."""
    PUBLIC = enum.auto()


def access[F: Callable[..., Any]](level: Access) -> Callable[[F], F]:
    """Marks an endpoint as open to more clients than the API."""
    return _mark("access", level)


def body_limit[F: Callable[..., Any]](size_bytes: int) -> Callable[[F], F]:
    """Sets the largest request body of an endpoint."""
    return _mark("body_bytes_max", size_bytes)


def _mark[F: Callable[..., Any]](name: str, value: object) -> Callable[[F], F]:
    def mark(endpoint: F) -> F:
        setattr(endpoint, name, value)
        return endpoint

    return mark


@contextmanager
def user_errors() -> Iterator[None]:
    """For a block or a blocking endpoint that passes on its input: bad arguments become 400, unknown ids 404."""
    try:
        yield
    except ValueError as error:
        raise HTTPException(400, str(error)) from None
    except FtrayError as error:
        if isinstance(error, LookupError):
            raise HTTPException(404, str(error)) from None
        raise


def json_reply(data: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    try:
        body = msgspec.json.encode(data)
    except UnicodeEncodeError:  # Users' text may have lone surrogates.
        body = json.dumps(msgspec.to_builtins(data)).encode()
    return Response(body, status, headers, "application/json")


def error_reply(status: int, message: str, headers: Mapping[str, str] | None = None) -> Response:
    return json_reply({"error": message}, status, headers)


async def json_body(request: Request) -> dict[str, Any]:
    """The request's JSON object; an empty one if there is no body."""
    try:
        body = json.loads(await request.body() or b"{}")
    except (ValueError, RecursionError) as error:
        raise HTTPException(400, f"the request's body is not valid JSON: {error}") from None
    if not isinstance(body, dict):
        raise HTTPException(400, "the request's body must be a JSON object")
    return body


def flag_param(request: HTTPConnection, name: str) -> bool:
    text = request.query_params.get(name, "false")
    if text.lower() not in ("true", "false", "1", "0"):
        raise HTTPException(400, f"{name} must be true or false, not {text[:40]!r}")
    return text.lower() in ("true", "1")


def int_param(request: HTTPConnection, name: str, default: int, low: int, high: int) -> int:
    """A query parameter that is a whole number from `low` to `high`."""
    text = request.query_params.get(name)
    if text is None:
        return default
    try:
        if low <= int(text) <= high:
            return int(text)
    except ValueError:
        pass
    raise HTTPException(400, f"{name} must be a whole number from {low} to {high}, not {text[:40]!r}")


def kind_param(request: Request, kinds: Collection[str]) -> str:
    """The kind in the path. Raises HTTPException."""
    kind: str = request.path_params["kind"]
    if kind not in kinds:
        raise HTTPException(404, f"there is no kind {kind[:40]!r}: use one of {', '.join(kinds)}")
    return kind
