"""Buffers one-way messages to another process, which a broken connection may have lost.

Role: pure. A connection delivers in order, so the reply to a request acknowledges every message sent before it. Later
messages are resent, in order, on a new connection. That is safe because all of them are idempotent:

- removing a borrower: it re-registers only with a request, and another process keeps the object until that is
  answered (`references.py`);
- held returns, pinned objects, recalled or cancelled tasks: their ids are never reused, or the effect is permanent;
- counts of items read: the largest wins.

Requests are not buffered here: their sender tracks the unanswered ones and resends them.
"""

from __future__ import annotations

from collections import deque

ASK_EVERY = 64
"""The most messages sent without a request in between."""


class Outbox[M]:
    """The resend buffer for one peer."""

    __slots__ = ("_first", "_marks", "_buffered")

    def __init__(self) -> None:
        self._buffered: deque[M] = deque()
        self._first = 0
        """How many were dropped from the front."""
        self._marks: deque[int] = deque()
        """For each unanswered request, the number of messages sent before it."""

    def add(self, message: M) -> bool:
        """Buffers a message. Returns whether a request is due, so that its reply can trim the buffer."""
        self._buffered.append(message)
        return len(self._buffered) >= ASK_EVERY and not self._marks

    def asked(self) -> None:
        self._marks.append(self._first + len(self._buffered))

    def answered(self) -> None:
        """Drops the messages that precede the oldest request, now answered."""
        if self._marks:
            arrived = self._marks.popleft() - self._first
            self._first += arrived
            for _ in range(arrived):
                self._buffered.popleft()

    def restore(self, buffered: deque[M]) -> None:
        """Takes over the buffer of the process that this one succeeds."""
        self._buffered = buffered

    def to_resend(self) -> list[M]:
        """The messages to send first on a new connection. The caller must resend unanswered requests."""
        self._marks.clear()
        return list(self._buffered)
