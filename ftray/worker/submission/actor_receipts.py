"""The caller's part in exactly-once calls: tells a durable actor which of its stored replies are still needed.

Role: shell, part of `actor_submitter.py`, under the core's lock. Receipts are sent in batches. One that is lost does no
harm, because each new channel begins with the list of calls that still wait for a reply.
"""

from __future__ import annotations

import itertools
from functools import partial

from ftray.ownership.calls import ActorCalls
from ftray.wire.durable_calls import RECEIVED, RESUME, notice
from ftray.wire.reactor import Reactor

DELAY_MS = 20.0
BATCH_MAX = 256
LARGE_BYTES = 16 << 10
"""A reply of this size is acknowledged at once."""


class Receipts:
    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._channel_numbers = itertools.count(1)
        self._scheduled: set[bytes] = set()

    def open(self, calls: ActorCalls) -> None:
        """Begins a new channel, before any call is pushed on it."""
        unanswered = (task.task_id for task in calls.queued())
        calls.link.send(*notice(calls.actor_id, RESUME, unanswered, next(self._channel_numbers)))
        calls.durable = []

    def add(self, calls: ActorCalls, task_id: bytes, now: bool) -> None:
        """A reply has arrived. `now`: the receipt must precede what is pushed next."""
        received = calls.durable
        assert received is not None
        received.append(task_id)
        if now or len(received) >= BATCH_MAX:
            self.send(calls)
        elif calls.actor_id not in self._scheduled:
            self._scheduled.add(calls.actor_id)
            self._reactor.call_later(DELAY_MS, partial(self._on_timer, calls))

    def send(self, calls: ActorCalls) -> None:
        if calls.durable and calls.link is not None:
            calls.link.send(*notice(calls.actor_id, RECEIVED, calls.durable))
            calls.durable.clear()

    def _on_timer(self, calls: ActorCalls) -> None:
        self._scheduled.discard(calls.actor_id)
        self.send(calls)
        self._reactor.flush_dirty()
