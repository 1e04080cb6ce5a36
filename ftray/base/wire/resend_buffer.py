"""Buffers the messages recently sent to another node, which a broken link may have lost.

Role: pure. All are resent on the next link, and the receiver discards duplicates by number.

Rule: a message is dropped only when the node's load reports have acknowledged it, and it is old. When a node dies,
the messages that it has received but not yet forwarded matter too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from ftray.base.wire.node_messages import SequencedMessage


class ResendBuffer:
    """The resend buffer for one peer node."""

    __slots__ = ("_sent", "acknowledged")

    def __init__(self) -> None:
        self._sent: deque[tuple[float, SequencedMessage]] = deque()
        self.acknowledged = 0
        """The field of this name in `NodeLoad`."""

    def __iter__(self) -> Iterator[SequencedMessage]:
        return (message for _, message in self._sent)

    def __len__(self) -> int:
        return len(self._sent)

    def add(self, message: SequencedMessage, now_ms: float) -> None:
        self._sent.append((now_ms, message))

    def resend(self, now_ms: float) -> Iterator[SequencedMessage]:
        """Returns all messages, marked as sent now on a new link."""
        self._sent = deque((now_ms, message) for message in self)
        return iter(self)

    def forget(self, before_ms: float) -> None:
        """Drops the older messages that have arrived. The link must have been open since that time."""
        sent = self._sent
        while sent and sent[0][0] < before_ms and sent[0][1].number <= self.acknowledged:
            sent.popleft()
