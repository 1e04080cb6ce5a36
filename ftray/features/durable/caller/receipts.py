"""The caller's part in exactly-once calls: tells a durable actor which of its stored replies are still needed.

Role: shell, under the runtime's lock. Receipts are sent in batches. One that is lost does
no harm, because each new channel begins with the list of calls that still wait for a reply.

The actor keeps the references in a stored reply, also across a crash. So their receipt waits until they are registered.
The retry of a call that has raised waits for that receipt, since the stored error would answer it.

A caller that is durable itself speaks as its actor, not as its process. It sends the receipt for a call only once its
own log no longer has the call (`durable/log/outgoing_calls.py`).
"""

from __future__ import annotations

import itertools
from functools import partial

from ftray.base.wire.durable_calls import EPOCH_SHIFT, RECEIVED, notice, resume
from ftray.base.wire.messages import Message, TaskFailed, TaskReturns, TaskYield
from ftray.features.durable.caller.recorder import CallRecorder
from ftray.owner.features import Feature
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.records import TaskRecord

DELAY_MS = 20.0
BATCH_MAX = 256
LARGE_BYTES = 16 << 10
"""A reply of this size is acknowledged at once."""


class Receipts(Feature):
    def __init__(self, runtime: Runtime, actors: ActorSubmitter) -> None:
        self._runtime = runtime
        self._reactor = runtime.reactor
        self._actors = actors
        self.outbox: CallRecorder | None = None
        """The record of its calls, once this process hosts a durable actor."""
        self._channel_numbers = itertools.count(1)
        self._scheduled: set[bytes] = set()
        self._in_items: dict[bytes, list[bytes]] = {}
        """By actor: the references in the items of the reply that is arriving."""
        self._registering: dict[bytes, ActorCalls] = {}
        """By task id: the replies whose references may not be registered yet."""

    def on_channel_opened(self, calls: ActorCalls) -> None:
        outbox = self.outbox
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

    def open_channels(self) -> None:
        """Tells the durable callees of the durable actor in this process which replies it still needs."""
        for calls in self._actors.calls.values():
            if calls.durable is not None and calls.link is not None:
                self.on_channel_opened(calls)

    def acknowledge(self, actor_id: bytes, key: bytes) -> None:
        """Lets a durable callee drop the reply to a call of the durable actor in this process."""
        calls = self._actors.calls.get(actor_id)
        if calls is not None and calls.durable is not None:
            self._add(calls, key, False)

    def before_call_retry(self, calls: ActorCalls, task: TaskRecord) -> None:
        """The stored error would answer the retry. A restart during a delay has undone any earlier receipt."""
        if not task.awaits_commit:
            self._add(calls, task.key or task.task_id, True)

    def on_actor_reply(self, calls: ActorCalls, task: TaskRecord, message: Message, size_bytes: int) -> None:
        if task.key:
            return
        if type(message) is not TaskYield:
            self._arrange_receipt(calls, task, message, size_bytes)
        elif message.value.refs:
            self._in_items.setdefault(calls.actor_id, []).extend(ref.object_id for ref in message.value.refs)

    def _arrange_receipt(self, calls: ActorCalls, task: TaskRecord, reply: Message, size_bytes: int) -> None:
        object_ids = self._in_items.pop(calls.actor_id, None) if self._in_items else None
        if type(reply) is TaskReturns:
            object_ids = [*(object_ids or ()), *(ref.object_id for value in reply.returns for ref in value.refs)]
        failed = type(reply) is TaskFailed
        is_urgent = failed or size_bytes > LARGE_BYTES
        if not object_ids:
            self._add(calls, task.task_id, is_urgent)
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
                self._add(calls, task.task_id, is_urgent)
                if task.awaits_commit:
                    task.awaits_commit = False
                    self._actors.pump(calls)
                if has_handle:
                    table.remove_local(calls.handle_id)
                self._runtime.flush()

        self._reactor.call_later(0, acknowledge)

    def _add(self, calls: ActorCalls, task_id: bytes, now: bool) -> None:
        """Queues the receipt for a reply that is no longer needed. `now`: the receipt must precede what is pushed
        next."""
        received = calls.durable
        assert received is not None
        received.append(task_id)
        if now or len(received) >= BATCH_MAX:
            self._send(calls)
        elif calls.actor_id not in self._scheduled:
            self._scheduled.add(calls.actor_id)
            self._reactor.call_later(DELAY_MS, partial(self._on_timer, calls))

    def before_channel_closed(self, calls: ActorCalls) -> None:
        self._send(calls)

    def _send(self, calls: ActorCalls) -> None:
        if calls.durable and calls.link is not None:
            calls.link.send(*notice(calls.actor_id, RECEIVED, calls.durable))
            calls.durable.clear()

    def _on_timer(self, calls: ActorCalls) -> None:
        self._scheduled.discard(calls.actor_id)
        self._send(calls)
        self._reactor.flush_dirty()
