"""The actor of a durable `Queue`. Its replies are those of the ordinary queue's actor (`queue.py`).

Role: pure, run as a durable actor. A blocked call has changed nothing (`durable/log/blocked.py`),
so the items are the whole state. Calls are logged between snapshots, so their cost does not grow with the queue.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from ftray.exceptions import ActorExit
from ftray.features.durable.log.blocked import Block, Expire


class DurableQueueActor:
    __ftray_deterministic__ = True
    """Replays are not checked, since users' items may have no stable hash."""
    __ftray_internal__ = True

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize
        self._items: deque[Any] = deque()
        self._closed = False

    def qsize(self) -> int:
        return len(self._items)

    def _room(self) -> int:
        return self._maxsize - len(self._items) if self._maxsize > 0 else 1 << 60

    def put(self, item: Any, timeout: float | None) -> bool | Block | None:
        if self._closed:
            return False
        if self._room() <= 0:
            return None if timeout == 0 else Block(timeout)
        self._items.append(item)
        return True

    def get(self, timeout: float | None) -> Any:
        if self._items:
            return (self._items.popleft(),)
        if self._closed:
            return False
        return None if timeout == 0 else Block(timeout)

    def withdraw(self, task_id: bytes) -> Expire:
        """Ends a blocked call, as its timeout would."""
        return Expire(task_id)

    def give_back(self, answer: Any) -> None:
        """Puts back the item, if any, of a `get` whose caller has stopped waiting."""
        if answer:
            self._items.appendleft(answer[0])

    def give_back_batch(self, answer: Any) -> None:
        if isinstance(answer, list):
            self._items.extendleft(reversed(answer))

    def put_batch(self, items: list[Any]) -> bool | tuple[int]:
        if self._closed:
            return False
        if len(items) > self._room():
            return (max(0, self._room()),)
        self._items += items
        return True

    def get_batch(self, count: int) -> Any:
        if self._closed:
            return False
        if count > len(self._items):
            return (len(self._items),)
        return [self._items.popleft() for _ in range(count)]

    def close(self) -> None:
        """Lets the blocked calls reply before `stop`."""
        self._closed = True

    def stop(self) -> None:
        raise ActorExit
