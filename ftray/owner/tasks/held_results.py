"""Holds back results until they are safe: until their copies exist, their checkpoint is written, or the references in
them would survive a crash.

Role: pure. Each reason is one *hold* on a result, which is delivered when it has none left. Results with the same key
are delivered in order, so what arrives behind a held result waits too.

| result | key | while it is held |
| --- | --- | --- |
| of a task with `copies=`, in its owner | its lease | the task is SENT, since the loss of that node still loses it |
| of a checkpointed task, in its owner | its task | the task is RETURNED |
| with references, in its worker | its attempt | the reply is not sent |

Rejected: a state between pending and stored (every reader of an object's state would have to know it).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from functools import partial


class Holds:
    """Calls `done` when all holds are released. It begins with one, for the code that adds the others."""

    __slots__ = ("_done", "count")

    def __init__(self, done: Callable[[], object]) -> None:
        self._done = done
        self.count = 1

    def add(self) -> Callable[[], None]:
        """Returns what releases the new hold."""
        self.count += 1
        return self.release

    def release(self) -> None:
        self.count -= 1
        if not self.count:
            self._done()


class HeldResults[K: Hashable, R]:
    """`deliver(key, result)` may add and drop results."""

    def __init__(self, deliver: Callable[[K, R], None]) -> None:
        self._deliver = deliver
        self.queues: dict[K, deque[tuple[R, Holds]]] = {}

    def add(self, key: K, result: R) -> Holds:
        """Queues a result with one hold. The caller adds its own holds, and then releases that first one."""
        holds = Holds(partial(self._deliver_due, key))
        self.queues.setdefault(key, deque()).append((result, holds))
        return holds

    def results(self, key: K) -> list[R]:
        return [result for result, _ in self.queues.get(key, ())]

    def drop(self, key: K) -> list[R]:
        """Returns the results, which are never delivered."""
        return [result for result, _ in self.queues.pop(key, ())]

    def _deliver_due(self, key: K) -> None:
        while (queue := self.queues.get(key)) is not None and not queue[0][1].count:
            result, _ = queue.popleft()
            if not queue:
                del self.queues[key]
            self._deliver(key, result)
