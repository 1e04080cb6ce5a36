"""Holds back the results of tasks with `copies=` until their copies exist.

Role: shell around `tasks/held_results.py`, in the owner, under the runtime's lock. All that follows a held result
on its task channel waits behind it, the channel's end too. To the rest of the owner this is a slow network, so
cancellation, backups and the loss of the node need no new cases. A channel that the owner gives up loses what is held.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ftray.base.ids import return_id
from ftray.base.wire import values as kinds
from ftray.base.wire.messages import Message, TaskDone, TaskFailed, TaskReturns, TaskYield
from ftray.owner.references.objects import PENDING, Location
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.held_results import HeldResults
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.streams import item_id

log = logging.getLogger("ftray.worker")


class _Event(NamedTuple):
    message: Message | None
    """The held message; None stands for the end of the channel."""
    handle: Callable[[], None]
    task: TaskRecord | None = None
    """The task, if the message's values were to be copied when it arrived. It may have been cancelled since."""


def _stored(task: TaskRecord, message: Message | None) -> Iterator[tuple[bytes, Location]]:
    """The values of a message that are in the store."""
    if isinstance(message, TaskYield):
        values = [(item_id(task.task_id, task.num_returns, message.index), message.value)]
    elif isinstance(message, TaskReturns):
        values = [(return_id(task.task_id, index), value) for index, value in enumerate(message.returns)]
    else:
        return
    yield from ((x, Location.of(value)) for x, value in values if value.kind == kinds.IN_STORE)


class CopiedResults:
    def __init__(self, runtime: Runtime, store: ObjectAccess) -> None:
        self._runtime = runtime
        self._store = store
        self._copies = store.copies
        self._held: HeldResults[Lease, _Event] = HeldResults(self._deliver)
        self.leases = self._held.queues
        """The leases with held results."""
        self._warned: set[str] = set()

    def needs_copies(self, lease: Lease, message: Message) -> bool:
        task = _copied_task(lease, message)
        return task is not None and self._copies.is_supported and any(_stored(task, message))

    def hold(self, lease: Lease, message: Message, handle: Callable[[], None]) -> None:
        """Calls `handle` when the message's values have their copies, and the lease's earlier messages are handled."""
        task = _copied_task(lease, message)
        holds = self._held.add(lease, _Event(message, handle, task))
        if task is not None:
            for object_id, location in _stored(task, message):
                if self._is_expected(task, object_id):
                    self._copies.keep_result(object_id, task.options.copies, location, holds.add())
        holds.release()

    def on_closed(self, lease: Lease, handle: Callable[[], None]) -> None:
        """Holds the end of a channel behind its results. A result with references is lost with its worker, since a
        borrower poll would not find them here."""
        self._runtime.state.dispatcher.on_channel_closed(lease)
        if any(_has_references(each.message) for each in self._held.results(lease)):
            self.give_up(lease)
        self._held.add(lease, _Event(None, handle)).release()

    def has_reply(self, lease: Lease) -> bool:
        """Whether a task's last message has arrived, and is held."""
        return any(isinstance(x.message, TaskDone | TaskReturns | TaskFailed) for x in self._held.results(lease))

    def give_up(self, lease: Lease) -> None:
        """Drops what is held of a lease that is about to be declared lost."""
        for event in self._held.drop(lease):
            if event.task is not None:
                for object_id, location in _stored(event.task, event.message):
                    self._store.free_unused(object_id, location)

    def _is_expected(self, task: TaskRecord, object_id: bytes) -> bool:
        """Whether the object will probably take this value. A stream's items have no entries before they arrive."""
        entry = self._runtime.entries.get(object_id)
        return task.num_returns < 0 and not task.rerun if entry is None else entry.state is PENDING

    def _deliver(self, lease: Lease, event: _Event) -> None:
        if self._runtime.closed:
            return
        task = _copied_task(lease, event.message)
        event.handle()
        if task is not None:
            for object_id, location in _stored(task, event.message):
                self._copies.on_delivered(object_id, task.options.copies, location)
                self._warn_if_short(task, object_id)

    def _warn_if_short(self, task: TaskRecord, object_id: bytes) -> None:
        function = task.function
        kept = self._copies.of(object_id)
        if kept is not None and kept.missing and function.name not in self._warned:
            self._warned.add(function.name)
            log.warning(
                "a result of %s has fewer than %d copies: %s. The others are made as soon as possible",
                function.name,
                task.options.copies,
                kept.missing,
            )


def _has_references(message: Message | None) -> bool:
    if isinstance(message, TaskReturns):
        return any(value.refs for value in message.returns)
    return isinstance(message, TaskYield) and bool(message.value.refs)


def _copied_task(lease: Lease, message: Message | None) -> TaskRecord | None:
    task = lease.inflight.get(message.task_id) if isinstance(message, TaskYield | TaskReturns) else None
    return task if task is not None and task.options.copies > 1 and not task.cancelled else None
