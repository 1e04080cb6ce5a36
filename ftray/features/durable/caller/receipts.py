"""The caller's part in exactly-once calls: tells a durable actor which of its stored replies are still needed.

Role: shell, part of `actor_submitter.py`, under the runtime's lock. Receipts are sent in batches. One that is lost does
no harm, because each new channel begins with the list of calls that still wait for a reply.

The actor keeps the references in a stored reply, also across a crash. So their receipt waits until they are registered.
The retry of a call that has raised waits for that receipt, since the stored error would answer it.

A caller that is durable itself speaks as its actor, not as its process. It sends the receipt for a call only once its
own log no longer has the call (`durable/log/outgoing_calls.py`).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial

from ftray.base.wire.durable_calls import EPOCH_SHIFT, RECEIVED, notice, resume
from ftray.base.wire.messages import Message, TaskFailed, TaskReturns, TaskYield
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.records import TaskRecord

DELAY_MS = 20.0
BATCH_MAX = 256
LARGE_BYTES = 16 << 10
"""A reply of this size is acknowledged at once."""


class Receipts:
    def __init__(self, runtime: Runtime, pump: Callable[[ActorCalls], None]) -> None:
        self._runtime = runtime
        self._reactor = runtime.reactor
        self._pump = pump
        self._channel_numbers = itertools.count(1)
        self._scheduled: set[bytes] = set()
        self._in_items: dict[bytes, list[bytes]] = {}
        """By actor: the references in the items of the reply that is arriving."""
        self._registering: dict[bytes, ActorCalls] = {}
        """By task id: the replies whose references may not be registered yet."""

    def open(self, calls: ActorCalls) -> None:
        """Begins a new channel, before any call is pushed on it."""
        outbox = self._runtime.outbox
        number = next(self._channel_numbers)
        self._in_items.pop(calls.actor_id, None)
        if outbox is None:
            needed = [task.task_id for task in calls.queued()]
            needed += [task_id for task_id, each in self._registering.items() if each is calls]
            calls.link.send(*resume(calls.actor_id, needed, number))
        elif outbox.confirmed:
            number += outbox.epoch << EPOCH_SHIFT
            calls.link.send(*resume(calls.actor_id, outbox.keys_for(calls.actor_id), number, outbox.actor_id))
        calls.durable = []

    def on_item(self, calls: ActorCalls, item: TaskYield) -> None:
        if item.value.refs:
            self._in_items.setdefault(calls.actor_id, []).extend(ref.object_id for ref in item.value.refs)

    def on_reply(self, calls: ActorCalls, task: TaskRecord, reply: Message, size_bytes: int) -> None:
        """Arranges the receipt for a reply. Call it before the reply is processed."""
        object_ids = self._in_items.pop(calls.actor_id, None) if self._in_items else None
        if type(reply) is TaskReturns:
            object_ids = [*(object_ids or ()), *(ref.object_id for value in reply.returns for ref in value.refs)]
        failed = type(reply) is TaskFailed
        is_urgent = failed or size_bytes > LARGE_BYTES
        if not object_ids:
            self.add(calls, task.task_id, is_urgent)
            return
        task.awaits_commit = failed
        table = self._runtime.table
        has_handle = calls.handle_id in table.entries
        if has_handle:  # The channel closes with the last handle.
            table.add_local(calls.handle_id)
        self._registering[task.task_id] = calls

        def acknowledge() -> None:
            if table.await_registration(object_ids, acknowledge):
                self._registering.pop(task.task_id, None)
                self.add(calls, task.task_id, is_urgent)
                if task.awaits_commit:
                    task.awaits_commit = False
                    self._pump(calls)
                if has_handle:
                    table.remove_local(calls.handle_id)
                self._runtime.flush()

        self._reactor.call_later(0, acknowledge)

    def add(self, calls: ActorCalls, task_id: bytes, now: bool) -> None:
        """Queues the receipt for a reply that is no longer needed. `now`: the receipt must precede what is pushed
        next."""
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
