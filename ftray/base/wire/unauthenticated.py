"""Limits unauthenticated incoming connections and the log lines about them.

Role: logic beside `reactor.py`; the caller supplies the time.

Rules
- At most `UNAUTHENTICATED_MAX` are open; one more closes the oldest. A peer with the token needs a few milliseconds for
  the handshake, so a flood displaces only itself and cannot take the descriptors that peers and clients need.
- Closed connections get one log line per `LOG_PAUSE_MS`, with a count of the suppressed ones. A scanner or a broken
  client must not fill the disk.

Rejected: a limit per address (all connections through a proxy share one); refusing new connections at the limit (that
would shut out legitimate peers).
"""

from __future__ import annotations

from typing import Any

UNAUTHENTICATED_MAX = 512
LOG_PAUSE_MS = 5_000.0


class UnauthenticatedLinks:
    """The unauthenticated connections of one reactor."""

    __slots__ = ("_links", "_quiet_until_ms", "_suppressed")

    def __init__(self) -> None:
        self._links: dict[Any, None] = {}
        """Oldest first."""
        self._quiet_until_ms = float("-inf")
        self._suppressed = 0

    def __len__(self) -> int:
        return len(self._links)

    def add(self, link: Any) -> Any:
        """Records an accepted connection. Returns the one to close in exchange, or None."""
        self._links[link] = None
        return next(iter(self._links)) if len(self._links) > UNAUTHENTICATED_MAX else None

    def on_authenticated(self, link: Any) -> None:
        self._links.pop(link, None)

    def on_closed(self, link: Any, reason: str, now_ms: float) -> str:
        """Returns the log line for a closed incoming connection, authenticated or not; '' if suppressed."""
        if link not in self._links:
            return reason
        del self._links[link]
        if now_ms < self._quiet_until_ms:
            self._suppressed += 1
            return ""
        suppressed, self._suppressed = self._suppressed, 0
        self._quiet_until_ms = now_ms + LOG_PAUSE_MS
        return reason + (f" ({suppressed} similar lines suppressed)" if suppressed else "")
