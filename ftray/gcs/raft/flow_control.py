"""Flow control: bounds the log entries in flight to each peer.

Role: logic. Without it a leader would queue everything that a peer lacks at once. A link's backlog is bounded, so a
peer that missed large writes would be disconnected as a slow reader, reconnect, and be disconnected again.

Rules: up to `WINDOW_BYTES` of entries are in flight, or one message of any size. An acknowledgement frees space. A
rejection or a new link resets the peer's window, and a new term resets all windows.

Rejected: a larger bound on the link (a frozen peer would pin as much of the leader's memory as the whole log).
"""

from __future__ import annotations

from collections import deque

WINDOW_BYTES = 8 << 20


class Window:
    """Bytes in flight, by peer id."""

    def __init__(self) -> None:
        self._term = 0
        self._sent: dict[bytes, deque[tuple[int, int]]] = {}
        """Last entry and size of each unacknowledged message, oldest first."""
        self._bytes: dict[bytes, int] = {}
        self._held: set[bytes] = set()
        """Peers with entries held back."""

    def take(self, peer: bytes, term: int, last_index: int, size_bytes: int) -> bool:
        """Whether entries up to that one may be sent now. If so, counts them as in flight."""
        if term != self._term:
            self._term = term
            self._sent.clear()
            self._bytes.clear()
            self._held.clear()
        inflight_bytes = self._bytes.get(peer, 0)
        if inflight_bytes and inflight_bytes + size_bytes > WINDOW_BYTES:
            self._held.add(peer)
            return False
        self._sent.setdefault(peer, deque()).append((last_index, size_bytes))
        self._bytes[peer] = inflight_bytes + size_bytes
        return True

    def acknowledged(self, peer: bytes, index: int) -> bool:
        """The peer has everything up to that entry. Returns whether held entries now fit."""
        sent = self._sent.get(peer)
        if not sent or sent[0][0] > index:
            return False
        while sent and sent[0][0] <= index:
            self._bytes[peer] -= sent.popleft()[1]
        if peer in self._held and self._bytes[peer] < WINDOW_BYTES:
            self._held.discard(peer)
            return True
        return False

    def forget(self, peer: bytes) -> None:
        """Resets the peer's window: its messages have arrived or are lost."""
        self._sent.pop(peer, None)
        self._bytes.pop(peer, None)
        self._held.discard(peer)
