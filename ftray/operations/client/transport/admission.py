"""What a client and a node say to each other before a connection belongs to a proxy.

Role: pure. After the usual handshake, the client sends one `ToolQuery` with an `Admission`, and gets one `ToolReply`.
A TLS session cannot be passed to another process, so a new one then begins on the same connection, with the same
certificate. In it the client repeats its session's secret, and the proxy answers with `GREETING`.
"""

from __future__ import annotations

import hmac
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from ftray.base.config import Config

QUERY: Final = "client"
WEBSOCKET_PATH: Final = "/api/client"
SECRET_BYTES: Final = 16
GREETING: Final = b"\x01"
PLAIN, ENCRYPTED = b"\0", b"\1"
"""What a node tells a proxy about a connection that it passes on."""
REQUEST_BYTES_MAX: Final = 128 << 10

# The codes of the reply.
PASSED_ON: Final = "passed_on"
RELAYED: Final = "relayed"
"""The connection now leads to the session's node, and the client starts again with that."""
ENDED: Final = "ended"
"""The session is known to be over."""
UNAVAILABLE: Final = "unavailable"
"""A later attempt may succeed."""

EXPIRED: Final = "the client was out of reach for longer than its grace time of {:g} s (client_grace_ms)"


class Admission(Struct, frozen=True):
    """Asks for a session's proxy. Without a `node_id` the session is new, and the payload is a `Program`."""

    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    node_id: Annotated[bytes, Meta(max_length=64)] = b""


class Program(Struct, frozen=True):
    """What a proxy needs to join the cluster in a client's place."""

    argv: tuple[bytes, ...] = ()
    namespace: str = ""
    log_to_driver: bool = True
    import_paths: tuple[str, ...] = ()
    cwd: str = ""
    grace_ms: Annotated[int, Meta(ge=0)] | None = None
    """Replaces the cluster's `client_grace_ms`."""


class ProxyStart(Struct):
    """The first message on a proxy's lifeline. Each later one carries a connection. `node` is its `node.json`."""

    secret: bytes
    program: Program
    config: Config
    node: dict[str, Any]
    token: bytes


def tunnel_key(token: bytes) -> str:
    """Opens a dashboard's websocket to its head's port, and nothing else. The head asks for the token itself."""
    return hmac.digest(token, b"ftray tunnel", "sha256").hex()
