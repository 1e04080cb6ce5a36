"""A fair queue: round-robin between clients, FIFO within each.

Role: pure. Items are opaque; the queue tracks the sum of their sizes.

Rules: a client that was just served goes to the back, as does a new one. So a client with a thousand requests delays
the others by only one at a time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator


class FairQueue[T]:
    """Round-robin queues by client. Operations take constant time, except `drop`: linear in the items dropped."""

    def __init__(self) -> None:
        self._by_client: dict[bytes, deque[tuple[T, int]]] = {}
        """The queue of each client, in the order in which the clients are served."""
        self._length = 0
        self.waiting_bytes = 0

    def __len__(self) -> int:
        return self._length

    def push(self, client: bytes, item: T, size: int) -> None:
        self._by_client.setdefault(client, deque()).append((item, size))
        self._length += 1
        self.waiting_bytes += size

    def heads(self) -> Iterator[tuple[bytes, T]]:
        """The first item of each client, in service order. The queue must not change during iteration."""
        for client, items in self._by_client.items():
            yield client, items[0][0]

    def pop(self, client: bytes) -> T:
        """Takes the client's first item, and puts the client behind the others. Raises KeyError if it has none."""
        items = self._by_client.pop(client)
        item, size = items.popleft()
        if items:
            self._by_client[client] = items
        self._length -= 1
        self.waiting_bytes -= size
        return item

    def drop(self, client: bytes) -> list[T]:
        """Removes and returns all of a client's items."""
        items = self._by_client.pop(client, ())
        self._length -= len(items)
        self.waiting_bytes -= sum(size for _, size in items)
        return [item for item, _ in items]
