"""Broadcast of a large object: chooses the source for each of many nodes that fetch it at once.

Role: pure. The *origin* has the whole object. While it is already sending, it redirects a new requester to a node that
started earlier. Every node serves the part that it has, so a chain or tree forms in which each node sends about once.
All nodes finish slightly later than a single one would. When a sender dies, its receivers ask the origin again and
resume at their offset.

    Requesters  at the origin: the requesters in order, and where to redirect the next one
    Arrival     at a fetching node: its progress, its next source, and whether it may serve another node

Rules
- Waits never form a cycle. A node serves a node that is behind it. At equal progress it serves only if neither has any
  data and it is *earlier* in the same origin's order. Progress never decreases and positions are fixed, so a cycle
  would need a node that is ahead of itself.
- Each byte arrives once, in order: the received part is a growing prefix.
- A node may ask the origin again as long as that brings progress. After enough redirects the origin serves it directly.
- Losing a source costs only the data in flight from it.

Rejected: chunks in any order from several sources (the same traffic, and each node would have to know the others'
chunks); all locations at the owner (a message per chunk, and its death would end the transfer); a planned tree (wrong
as soon as a node is late); two receivers per sender (half the speed).
"""

from __future__ import annotations

from collections.abc import Callable, Collection

BROADCAST_BYTES = 4 << 20
"""A smaller object is sent faster than a redirect."""
REDIRECTS_MAX = 4
"""After this many unsuccessful redirects the origin serves a node directly."""


class Requesters:
    """The nodes that have requested an object from this one."""

    __slots__ = ("_order", "copied", "places", "sends")

    def __init__(self) -> None:
        self.places: dict[bytes, int] = {}
        """The position of each node in the order, counted from 1."""
        self._order: list[bytes] = []
        self.copied: set[bytes] = set()
        """Nodes that copied the object from here outside the broadcast."""
        self.sends = 0
        """The number of transfers running from here."""

    def enter(self, node_id: bytes) -> int:
        """Returns a requester's position, assigned on its first request."""
        place = self.places.get(node_id)
        if place is None:
            self._order.append(node_id)
            place = self.places[node_id] = len(self._order)
        return place

    def instead(self, node_id: bytes, tried: Collection[bytes], lives: Callable[[bytes], bool]) -> bytes | None:
        """The redirect target: the nearest earlier live node that the requester has not tried, or None."""
        if not self.sends or len(tried) >= REDIRECTS_MAX:
            return None
        for at in range(self.enter(node_id) - 2, -1, -1):
            other = self._order[at]
            if other not in tried and lives(other):
                return other
        return None

    def everybody(self) -> set[bytes]:
        """All nodes that may have a copy through this node."""
        return self.copied.union(self._order)


class Arrival:
    """An incoming object of `size` bytes; `origin` has all of it."""

    __slots__ = ("_asked_at", "asks", "have", "origin", "place", "size", "tried")

    def __init__(self, size: int, origin: bytes) -> None:
        self.size = size
        self.origin = origin
        self.have = 0
        """The length of the received prefix."""
        self.place = 0
        """The position in the first origin's order; 0 until it is known, or after the origin changes."""
        self.asks = origin
        """The current or next source."""
        self.tried: list[bytes] = []
        """Redirect targets that failed."""
        self._asked_at = -1
        """The progress when the origin was last lost."""

    @property
    def whole(self) -> bool:
        return self.have == self.size

    def on_redirect(self, node_id: bytes, place: int) -> None:
        """Follows the origin's redirect. Raises ValueError if it is invalid."""
        if self.asks != self.origin or node_id == self.origin or node_id in self.tried:
            raise ValueError("it was redirected to a node that it had already tried")
        self.set_position(place)
        self.asks = node_id

    def set_position(self, place: int) -> None:
        """Records the position that the origin assigned."""
        if not self.place and not self.have:
            self.place = place

    def received(self, count: int) -> None:
        """Records `count` more bytes. Raises ValueError for more than are missing."""
        if not 0 < count <= self.size - self.have:
            raise ValueError(f"a chunk of {count:,} bytes where {self.size - self.have:,} are missing")
        self.have += count

    def lost(self, for_good: bool = False) -> bool:
        """The source stopped sending; `for_good`: it refused explicitly. Returns False if no source is left."""
        if self.asks != self.origin:
            self.tried.append(self.asks)
            self.asks = self.origin
            return True
        again = not for_good and self.have > max(self._asked_at, 0)
        self._asked_at = self.have
        return again

    def resume_from(self, origin: bytes) -> None:
        """Resumes from another origin. Raises ValueError if nothing was received: then start a new arrival."""
        if not self.have:
            raise ValueError("no data was received, so there is nothing to resume")
        self.origin = self.asks = origin
        self.place = 0
        self.tried.clear()
        self._asked_at = -1

    def may_serve(self, start: int, origin: bytes, place: int) -> bool:
        """Whether a node with `start` bytes, at position `place` of `origin`, may wait here for more."""
        if start or self.have:
            return self.have > start
        return origin == self.origin and 0 < self.place < place
