"""The limits on what a client may send. docs/reference/http.md lists them."""

from __future__ import annotations

CONNECTIONS_MAX = 512
URL_BYTES_MAX = 8 << 10
HEADER_BYTES_MAX = 32 << 10
BODY_BYTES_MAX = 1 << 20
"""For routes without a `body_limit`, and for a websocket message."""
IDLE_S = 10.0
"""How long a client may take to send the headers of its next request."""
STALL_S = 30.0
"""How long a client may pause in the middle of a request's body, or refuse to read a response."""
LINGER_S = 2.0
"""How long the rest of a refused body is discarded, so that the client can read the refusal."""
