"""The items of a `Queue`: those that are queued, those that consumers have taken, and those that were set aside.

Role: pure. Both kinds of actor have one `QueueContents`. It is the saved state of a durable queue, so its attributes
are a stored format.

A *block* is one `with queue.take()` of a consumer, which numbers its blocks. Each item is in one state:

| state | event | next state |
| --- | --- | --- |
| queued | `pop`, for a `get` | gone |
| queued | `take` | taken |
| taken | `finish` | gone |
| taken | `release` without a reason: the block never began | queued, at the front |
| taken | `release` with a reason, or `release_all` | queued, at the front; or set aside, after the last attempt |

Rules:
- Only its block ends the state *taken*. A block that was released is unknown, so a stale consumer changes nothing.
- Every method for a block may be repeated, and `release` may overtake its `take`.
- The items of a failed block are never delivered together with other items. A repeated block therefore sees the same
  batch, and an item that always fails takes no further items with it.
"""

from __future__ import annotations

from collections import deque
from itertools import repeat
from typing import Any

UNLIMITED = 1 << 60
MAX_ATTEMPTS = 5
"""The default number of failed blocks after which an item is set aside."""

type Consumer = tuple[bytes, str]
"""The worker id and the endpoint of a process."""
type Mark = tuple[int, int, int]
"""An item's serial, its number of failed blocks, and the first serial of the batch that it belongs to."""
type Taken = tuple[list[Any], list[Mark]]
"""The items of a block, and their marks."""
type Failure = tuple[Any, int, str]
"""An item that was set aside, its number of attempts, and the reason why the last one failed."""

_OVERTAKEN: Taken = ([], [])


class QueueContents:
    """A `maxsize` of 0 or less means no limit. Taken items do not count towards it."""

    __ftray_internal__ = True

    def __init__(self, maxsize: int, max_attempts: int, first_serial: int = 0) -> None:
        self._maxsize = maxsize if maxsize > 0 else UNLIMITED
        self._max_attempts = max_attempts
        self.items: deque[Any] = deque()
        self._marks: deque[Mark] = deque()
        """The marks of the first queued items, which have come back. Other items get theirs when they are taken."""
        self._next_serial = first_serial
        self.blocks: dict[Consumer, dict[int, Taken]] = {}
        """The open blocks of each consumer, by number. A block without items was released before it was opened."""
        self._taken_count = 0
        self._set_aside: list[Failure] = []

    def room(self) -> int:
        """The number of free slots. It is negative if items have come back to a full queue."""
        return self._maxsize - len(self.items)

    def unfinished(self) -> int:
        return len(self.items) + self._taken_count

    def failures(self, clear: bool) -> list[Failure]:
        failures = self._set_aside
        self._set_aside = [] if clear else list(failures)
        return failures

    # --- get ---------------------------------------------------------------------------------------------------------

    def pop(self) -> Any:
        """Removes the first item for good. Raises IndexError."""
        if self._marks:
            self._marks.popleft()
        return self.items.popleft()

    def give_back(self, items: list[Any]) -> None:
        """Makes popped items the next ones again, because their getter had stopped waiting."""
        self._put_in_front(items, self._new_marks(len(items)) if self._marks else [])

    # --- take --------------------------------------------------------------------------------------------------------

    def take(self, consumer: Consumer, number: int, count: int) -> Taken | None:
        """Opens a block with at most `count` items, or returns None if there are none yet. A block that its consumer
        has released already gets no items."""
        blocks = self.blocks.setdefault(consumer, {})
        if number in blocks:
            return blocks[number] if blocks[number][0] else blocks.pop(number)
        if not self.items:
            return None
        if self._marks:
            marks = [self._marks.popleft()]
            while len(marks) < count and self._marks and self._marks[0][1:] == marks[0][1:]:
                marks.append(self._marks.popleft())
        else:
            marks = self._new_marks(min(count, len(self.items)))
        taken = blocks[number] = [self.items.popleft() for _ in marks], marks
        self._taken_count += len(marks)
        return taken

    def finish(self, consumer: Consumer, number: int) -> None:
        if (blocks := self.blocks.get(consumer)) and (taken := blocks.pop(number, None)):
            self._taken_count -= len(taken[0])

    def release(self, consumer: Consumer, number: int, reason: str | None) -> list[Failure]:
        """Ends a block that has failed for this reason, or has never begun. Returns the items that it sets aside."""
        blocks = self.blocks.setdefault(consumer, {})
        if number not in blocks:
            blocks[number] = _OVERTAKEN
            return []
        if not blocks[number][0]:
            return []
        items, marks = blocks.pop(number)
        self._taken_count -= len(items)
        if reason is not None:
            attempts = marks[0][1] + 1
            if attempts == self._max_attempts:
                failures = [(item, attempts, reason) for item in items]
                self._set_aside += failures
                return failures
            marks = [(serial, attempts, marks[0][0]) for serial, _, _ in marks]
        self._put_in_front(items, marks)
        return []

    def release_all(self, consumer: Consumer, reason: str) -> list[Failure]:
        """Ends the blocks of a dead consumer, and forgets it. Returns the items that this sets aside."""
        failures = []
        for number in reversed(list(self.blocks.get(consumer, ()))):
            failures += self.release(consumer, number, reason)
        self.blocks.pop(consumer, None)
        return failures

    def _new_marks(self, count: int) -> list[Mark]:
        first = self._next_serial
        self._next_serial += count
        return [(first, 0, first)] if count == 1 else list(zip(range(first, first + count), repeat(0), repeat(first)))

    def _put_in_front(self, items: list[Any], marks: list[Mark]) -> None:
        self.items.extendleft(reversed(items))
        self._marks.extendleft(reversed(marks))
