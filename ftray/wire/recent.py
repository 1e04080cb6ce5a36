"""What a node has lately told another one, and may be lost with their link.

Role: pure. It is all said again on the next link; the other node knows by the numbers what it has heard before.

Rule: nothing is let go of while there is no link. What was said long ago on one that is still open has arrived: the
kernel ends a link on which nothing is acknowledged, and a node that does not read is given up.

Rejected: acknowledgements (a message for each; and when a node dies, it matters what it had heard and not passed on).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from ftray.wire.node_messages import Numbered


class Recent:
    """See the module."""

    __slots__ = ("_told",)

    def __init__(self) -> None:
        self._told: deque[tuple[float, Numbered]] = deque()

    def __iter__(self) -> Iterator[Numbered]:
        return (message for _, message in self._told)

    def add(self, message: Numbered, now_ms: float) -> None:
        self._told.append((now_ms, message))

    def again(self, now_ms: float) -> Iterator[Numbered]:
        """All of it, which is said on a new link now."""
        self._told = deque((now_ms, message) for message in self)
        return iter(self)

    def forget(self, before_ms: float) -> None:
        """The link is open, and has been since that time."""
        while self._told and self._told[0][0] < before_ms:
            self._told.popleft()
