"""The table of requests that wait for their replies.

Role: pure. It numbers the requests, and calls each callback at most once: a reply that is late, repeated or from
another peer is ignored. Sending and timeouts are the caller's.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

from ftray.base.wire.values import Message

type MakeRequest = Callable[[int], Message]
"""Makes a request with the given number."""


class PendingRequests[*Reply]:
    """`Reply` are the arguments of the callbacks, which may add and cancel requests."""

    def __init__(self) -> None:
        self._number = 0
        self._requests: dict[int, tuple[Hashable, Callable[[*Reply], object], MakeRequest | None]] = {}

    def add(self, peer: Hashable, callback: Callable[[*Reply], object], resend: MakeRequest | None = None) -> int:
        """Returns the request's number, which is above 0. With `resend`, it is among those of `to_resend`."""
        self._number += 1
        self._requests[self._number] = peer, callback, resend
        return self._number

    def answer(self, peer: Hashable, number: int, *reply: *Reply) -> None:
        request = self._requests.get(number)
        if request is not None and request[0] == peer:
            del self._requests[number]
            request[1](*reply)

    def cancel(self, number: int) -> None:
        self._requests.pop(number, None)

    def fail(self, peer: Hashable, *reply: *Reply) -> None:
        """Gives this reply to all requests to a peer that will not answer, oldest first."""
        for number in list(self._requests):
            self.answer(peer, number, *reply)

    def to_resend(self, peer: Hashable) -> list[Message]:
        """The requests to send on a new link to the peer, oldest first."""
        return [make(number) for number, (to, _, make) in self._requests.items() if to == peer and make is not None]
