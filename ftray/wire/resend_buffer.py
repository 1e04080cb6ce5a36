"""Buffers the messages recently sent to another node, which a broken link may have lost.

Role: pure. All are resent on the next link, and the receiver discards duplicates by number.

Rule: nothing is dropped while there is no link. An old message on a link that is still open has arrived: the kernel
closes a link without acknowledgements, and a node that does not read is given up.

Rejected: acknowledgements (one per message; and when a node dies, messages that it received but did not forward
matter).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from ftray.wire.node_messages import SequencedMessage


class ResendBuffer:
    """The resend buffer for one peer node."""

    __slots__ = ("_sent",)

    def __init__(self) -> None:
        self._sent: deque[tuple[float, SequencedMessage]] = deque()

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
        """Drops older messages. The link must have been open since that time."""
        while self._sent and self._sent[0][0] < before_ms:
            self._sent.popleft()
