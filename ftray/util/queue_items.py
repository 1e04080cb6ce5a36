"""The contents of an ordinary `Queue`, with the callers that wait for an item, for a free slot or for the end of work.

Role: pure. The queue's actor (`queue_actor.py`) and its channels (`queue_channel.py`) share one `QueueItems` in one
thread.

Rules:
- Getters wait only while the queue is empty, and putters only while it is full. Both are served in order of arrival. A
  caller of `take` is a getter too.
- A caller that does not accept its answer changes nothing.
- An answer is `(item,)`, a `Taken` or True on success, None for empty, full or not yet, and False after shutdown.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

from ftray.util.queue_contents import MAX_ATTEMPTS, Consumer, QueueContents

Answer = Callable[[Any], bool]
"""Gives a caller its answer. Returns False if the caller does not accept it."""
type Request = tuple[Consumer, int, int]
"""The arguments of `QueueContents.take`."""


class QueueItems(QueueContents):
    """Each waiting caller has a key, by which it can be withdrawn. Call `serve` after an inherited method."""

    def __init__(self, maxsize: int, max_attempts: int = MAX_ATTEMPTS, first_serial: int = 0) -> None:
        super().__init__(maxsize, max_attempts, first_serial)
        self.is_stopped = False
        self._getters: dict[Hashable, tuple[Answer, Request | None]] = {}
        self._putters: dict[Hashable, tuple[Answer, Any]] = {}
        self._joiners: dict[Hashable, tuple[Answer]] = {}

    def add(self, item: Any) -> None:
        self.items.append(item)
        if self._getters:
            self.serve()

    def serve(self) -> None:
        """Answers the waiting callers that can go on."""
        getters = self._getters
        putters = self._putters
        while True:
            if getters and self.items:
                self.offer(*getters.pop(next(iter(getters))))
            elif putters and self.room() > 0:
                answer, item = putters.pop(next(iter(putters)))
                if answer(True):
                    self.items.append(item)
            elif self._joiners and not self.unfinished():
                self._joiners.popitem()[1][0](True)
            else:
                return

    def offer(self, answer: Answer, request: Request | None) -> None:
        """Answers a `get`, or with a request a `take`, while the queue has items."""
        if request is None:
            if answer((self.items[0],)):
                self.pop()
        elif (taken := self.take(*request)) is None or not taken[0]:
            answer(None)
        elif not answer(taken):
            self.release(request[0], request[1], None)

    def add_getter(self, key: Hashable, answer: Answer, request: Request | None = None) -> None:
        self._getters[key] = answer, request

    def add_putter(self, key: Hashable, answer: Answer, item: Any) -> None:
        self._putters[key] = answer, item

    def add_joiner(self, key: Hashable, answer: Answer) -> None:
        self._joiners[key] = (answer,)

    def withdraw(self, key: Hashable) -> bool:
        """Answers a waiting caller as its timeout would. Returns False if it does not wait."""
        waiter = self._getters.pop(key, None) or self._putters.pop(key, None) or self._joiners.pop(key, None)
        if waiter is not None:
            waiter[0](None)
        return waiter is not None

    def stop(self) -> None:
        """Tells all waiting callers of the shutdown."""
        self.is_stopped = True
        for waiters in (self._getters, self._putters, self._joiners):
            for key in list(waiters):
                if (waiter := waiters.pop(key, None)) is not None:  # An answer may close a channel.
                    waiter[0](False)
