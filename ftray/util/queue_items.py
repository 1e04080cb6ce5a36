"""The items of an ordinary `Queue`, and the callers that wait for an item or a free slot.

Role: pure. The queue's actor (`queue.py`) and its channels (`queue_channel.py`) share one `QueueItems` in one thread.

Rules:
- An item is in exactly one place: the queue, or the answer to one `get`. A waiting getter receives the item directly.
- Getters wait only while the queue is empty, and putters only while it is full. Both are served in order of arrival.
- An answer is `(item,)` or True on success, None for empty or full, and False after shutdown.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from typing import Any

Answer = Callable[[Any], bool]
"""Gives a caller its answer. Returns False if the caller does not take it."""

UNLIMITED = 1 << 60


class QueueItems:
    """A `maxsize` of 0 or less means no limit. Each waiting caller has a key, by which it can be withdrawn."""

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize if maxsize > 0 else UNLIMITED
        self.items: deque[Any] = deque()
        self.is_stopped = False
        self._getters: dict[Hashable, Answer] = {}
        self._putters: dict[Hashable, tuple[Answer, Any]] = {}

    def room(self) -> int:
        """The number of free slots. It is negative if items were given back to a full queue."""
        return self._maxsize - len(self.items)

    def add(self, item: Any) -> None:
        """Gives an item to the first waiting getter, or appends it."""
        if not (self._getters and self._hand_over(item)):
            self.items.append(item)

    def give_back(self, *items: Any) -> None:
        """Makes items the next ones again, because their getter had stopped waiting."""
        self.items.extendleft(reversed(items))
        while self.items and self._hand_over(self.items[0]):
            self.items.popleft()

    def take(self) -> Any:
        """Removes the first item, and gives its slot to the first waiting putter. Raises IndexError."""
        item = self.items.popleft()
        while self._putters and self.room() > 0:
            answer, added = self._putters.pop(next(iter(self._putters)))
            if answer(True):
                self.items.append(added)
        return item

    def add_getter(self, key: Hashable, answer: Answer) -> None:
        self._getters[key] = answer

    def add_putter(self, key: Hashable, answer: Answer, item: Any) -> None:
        self._putters[key] = answer, item

    def withdraw(self, key: Hashable) -> bool:
        """Answers a waiting caller as its timeout would. Returns False if it does not wait."""
        answer = self._putters.pop(key)[0] if key in self._putters else self._getters.pop(key, None)
        if answer is not None:
            answer(None)
        return answer is not None

    def stop(self) -> None:
        """Tells all waiting callers of the shutdown."""
        self.is_stopped = True
        answers = [*self._getters.values(), *(answer for answer, _ in self._putters.values())]
        self._getters.clear()
        self._putters.clear()
        for answer in answers:
            answer(False)

    def _hand_over(self, item: Any) -> bool:
        getters = self._getters
        while getters:
            if getters.pop(next(iter(getters)))((item,)):
                return True
        return False
