"""Searches other nodes for copies of objects.

Role: shell, under the reactor's lock. A search ends when all objects are found, when each node has answered or is
skipped, or after `FIND_MS`. The result names the nodes that answered, since silence does not mean "no copy".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from ftray.base.wire.node_messages import FindObjects, ObjectsFound
from ftray.base.wire.pending import PendingRequests
from ftray.base.wire.reactor import Link, Reactor

FIND_MS = 2_000.0


class Copy(NamedTuple):
    node_id: bytes
    size: int


Done = Callable[[dict[bytes, Copy], set[bytes]], None]
"""Gets a copy of each object that was found, and the nodes that answered."""


class CopySearches:
    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._pending: PendingRequests[ObjectsFound | None] = PendingRequests()

    def start(self, object_ids: tuple[bytes, ...], links: Mapping[bytes, Link | None], done: Done) -> None:
        """A node whose link is still opening is asked `on_connected`."""
        found: dict[bytes, Copy] = {}
        answered: set[bytes] = set()
        wanted = set(object_ids)

        def on_answer(node_id: bytes, message: ObjectsFound | None) -> None:
            del waiting[node_id]
            if message is not None:
                answered.add(node_id)
                for object_id, size in zip(message.object_ids, message.sizes):
                    if object_id in wanted:
                        found.setdefault(object_id, Copy(node_id, size))
            if not waiting or len(found) == len(object_ids):
                timer.cancel()
                finish()

        def finish() -> None:
            for number in waiting.values():
                self._pending.cancel(number)
            done(found, answered)

        if not links:
            done(found, answered)
            return
        make = partial(FindObjects, object_ids=object_ids)
        waiting = {node_id: self._pending.add(node_id, partial(on_answer, node_id), make) for node_id in links}
        timer = self._reactor.call_later(FIND_MS, finish)
        for node_id, link in links.items():
            if link is not None:
                link.send(make(waiting[node_id]))

    def on_connected(self, node_id: bytes, link: Link) -> None:
        for request in self._pending.to_resend(node_id):
            link.send(request)

    def on_answer(self, node_id: bytes, message: ObjectsFound) -> None:
        self._pending.answer(node_id, message.request, message)

    def skip(self, node_id: bytes) -> None:
        """Stops waiting for a node."""
        self._pending.fail(node_id, None)
