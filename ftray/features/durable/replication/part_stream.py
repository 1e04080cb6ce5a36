"""The flow of a state's parts over one link.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import partial

from ftray.base.wire.reactor import Link
from ftray.base.wire.state_replica_messages import StatePart
from ftray.features.durable.replication.parts import Part, numbered

BURST_BYTES = 256 << 10
BURST_PARTS = 1_000


class PartStream:
    """Sends commits in order, in bursts that neither fill the link's buffer nor hold up the reactor."""

    __slots__ = ("_link", "_queue")

    def __init__(self, link: Link) -> None:
        self._link = link
        self._queue: deque[Iterator[tuple[Part, int]]] = deque()

    def send(self, parts: list[Part], number: int) -> None:
        """The list must not change afterwards."""
        if self._queue:
            self._queue.append(numbered(parts, number))
        elif len(parts) == 1:
            self._link.send(StatePart(parts[0][0], number), parts[0][1])
        else:
            self._queue.append(numbered(parts, number))
            self._send_burst()

    def _resume(self, link: Link) -> None:
        link.on_drained = None
        link.flush()
        if link.closed:
            self._queue.clear()
        elif link.writing:
            link.on_drained = self._resume
        else:
            self._send_burst()

    def _send_burst(self) -> None:
        link = self._link
        queue = self._queue
        for _ in range(BURST_PARTS):
            if not queue or len(link.out) >= BURST_BYTES:
                break
            (flags, data), number = next(queue[0])
            link.send(StatePart(flags, number), data)
            if number:
                queue.popleft()
        if queue:
            link.reactor.call_later(0, partial(self._resume, link))
