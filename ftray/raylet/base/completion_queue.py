"""A queue from threads to the raylet's loop, with a descriptor that is readable while it has items."""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

from ftray.wire.wakeup import Bell

T = TypeVar("T")


class News(Generic[T]):
    """Any thread may call `say`; only the loop may call the other methods."""

    __slots__ = ("_bell", "_items")

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._bell = Bell()

    def fileno(self) -> int:
        return self._bell.fileno()

    def say(self, item: T) -> None:
        self._items.append(item)
        self._bell.ring()

    def take(self) -> list[T]:
        """Removes and returns all queued items, in order."""
        self._bell.heard()
        items = []
        while self._items:
            items.append(self._items.popleft())
        return items

    def close(self) -> None:
        """Call only when no thread will add more items."""
        self._bell.close()
