"""Borrows objects from their owners, and serves the borrowers of objects owned here.

Role: shell around the borrowing protocol (`owner/references/table.py`), under the runtime's lock. An owner keeps a
borrower's state until the borrower dies, regardless of links.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from ftray.base.ids import TASK_ID_BYTES
from ftray.base.serialization.errors import error_payload
from ftray.base.wire import messages as m
from ftray.base.wire import values as kinds
from ftray.base.wire.messages import Value
from ftray.base.wire.peer_messages import ALL_INDEXES
from ftray.base.wire.reactor import Link
from ftray.owner.lineage.errors import not_taken_over
from ftray.owner.references.objects import FAILED, INLINE, PENDING, location_of
from ftray.owner.references.table import Entry
from ftray.owner.references.types import AddBorrower, PinAtOwner, RemoveBorrower
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Callback
from ftray.owner.tasks.records import TaskRecord


class _Reader(Callback):
    """Another process that waits for a value."""

    __slots__ = ("link",)
    link: Link
    remaining = 1
    """As for a thread that blocks, backpressure does not hold back what it waits for."""


class Borrowing:
    """Sends the messages that the reference table asks for, and applies those of peers."""

    def __init__(self, runtime: Runtime, peers: Peers, objects: ObjectAccess) -> None:
        self._runtime = runtime
        self._table = runtime.table
        self._peers = peers
        self._objects = objects
        router = peers.router
        router.register_with_payload(m.ObjectResolved, self._on_resolved)
        router.register(m.BorrowersAdded, self._on_borrowers_added)
        router.register(m.AddBorrowers, self._on_add_borrowers)
        router.register(m.RemoveBorrowers, self._on_remove_borrowers)
        router.register(m.ResolveObjects, self._on_resolve)
        router.register(m.ObjectsLost, self._on_objects_lost)
        router.register(m.ReturnsHeld, self._on_returns_held)
        router.register(m.PinForever, self._on_pin_forever)

    # --- reference table effects -------------------------------------------------------------------------------------

    def add_borrower(self, effect: AddBorrower) -> None:
        self._table.on_message_taken()
        channel = self._peers.link_to(effect.owner, effect.owner_endpoint)
        if channel is None:
            self._objects.fail_objects_of(effect.owner, effect.owner_endpoint)
        else:
            channel.ask(m.AddBorrowers(tuple(effect.object_ids), self._runtime.detached))

    def tell_owner(self, effect: RemoveBorrower | PinAtOwner) -> None:
        self._table.on_message_taken()
        kind = m.RemoveBorrowers if isinstance(effect, RemoveBorrower) else m.PinForever
        self._peers.send(effect.owner, effect.owner_endpoint, kind(tuple(effect.object_ids)))

    def ack_returns(self, token: Any) -> None:
        worker_id, endpoint, task_id, attempt, index = token
        self._peers.send(worker_id, endpoint, m.ReturnsHeld(task_id, attempt, index))

    def on_freed_while_awaited(self, object_id: bytes, entry: Entry) -> None:
        """A reader need not be a borrower: the submitter that covered its task may have died."""
        for waiter in entry.waiters or ():
            if isinstance(waiter, _Reader):
                waiter.link.send(m.ObjectResolved(object_id, Value(kinds.MISSING, 0)))

    # --- incoming messages -------------------------------------------------------------------------------------------

    def _on_resolved(self, link: Link, message: m.ObjectResolved, payload: bytes) -> None:
        asked = self._peers.resolving.get(link.tag.worker_id)
        if asked is not None:
            asked.discard(message.object_id)
        entry = self._table.entries.get(message.object_id)
        if entry is not None and entry.owner is not None:
            self._objects.take_value(message.object_id, message.value, payload)

    def _on_borrowers_added(self, link: Link, message: m.BorrowersAdded) -> None:
        link.tag.outbox.answered()
        if message.missing and self._peers.has_crashed(link.tag.worker_id):
            self._fail_not_taken_over(link.tag.worker_id, message.missing)
        self._table.registered(link.tag.worker_id, message.object_ids, message.missing)

    def _fail_not_taken_over(self, owner: bytes, object_ids: tuple[bytes, ...]) -> None:
        for object_id in object_ids:
            if (entry := self._table.entries.get(object_id)) is not None and entry.state is PENDING:
                self._runtime.states.fail(object_id, entry, not_taken_over(object_id, owner))

    def _on_add_borrowers(self, link: Link, message: m.AddBorrowers) -> None:
        borrower = link.peer.worker_id
        self._runtime.features.on_objects_named(message.object_ids, False)
        missing = tuple(x for x in message.object_ids if not self._table.borrower_added(x, borrower))
        known = tuple(x for x in message.object_ids if x not in missing) if missing else message.object_ids
        if self._objects.uses.tasks:
            self._objects.uses.on_borrowed(known)
        answer = partial(link.send, m.BorrowersAdded(known, missing))
        outlives_job = message.detached or link.peer.job_id != self._runtime.job_id
        if not self._runtime.features.holds_back_borrower(known, borrower, outlives_job, answer):
            answer()

    def _on_remove_borrowers(self, link: Link, message: m.RemoveBorrowers) -> None:
        for object_id in message.object_ids:
            self._table.borrower_removed(object_id, link.peer.worker_id)

    def _on_objects_lost(self, link: Link, message: m.ObjectsLost) -> None:
        for object_id in message.object_ids:
            self._objects.recover(object_id, message.node_id, message.why)

    def _on_returns_held(self, link: Link, message: m.ReturnsHeld) -> None:
        release = self._table.decline if message.declined else self._table.handed_off
        if message.index != ALL_INDEXES:
            release((message.task_id, message.attempt, message.index))
            return
        tokens: Any = list(self._table.handoffs)
        for token in tokens:
            if token[:2] == (message.task_id, message.attempt):
                release(token)

    def _on_pin_forever(self, link: Link, message: m.PinForever) -> None:
        for object_id in message.object_ids:
            self._table.pin_forever(object_id)

    def _on_resolve(self, link: Link, message: m.ResolveObjects) -> None:
        self._runtime.features.on_objects_named(message.object_ids, True)
        for object_id in message.object_ids:
            entry = self._table.entries.get(object_id)
            if entry is None and self._runtime.generation:
                error = error_payload(not_taken_over(object_id, self._runtime.worker_id))
                link.send(m.ObjectResolved(object_id, Value(kinds.ERROR, len(error))), error)
            elif entry is None:
                link.send(m.ObjectResolved(object_id, Value(kinds.MISSING, 0)))
            else:
                self._recover_if_unseen(object_id)
                is_kept = link.peer.worker_id in (entry.borrowers or ())
                is_for_task = bool(self._readers_at(link, object_id)) or (
                    not is_kept and self._objects.uses.is_reader(message.task_id, object_id)
                )
                self._answer(link, is_for_task, object_id, entry)

    def _readers_at(self, link: Link, object_id: bytes) -> list[TaskRecord]:
        """This owner's tasks for which a peer asks for an object, if the uses of that object matter."""
        uses = self._objects.uses
        if object_id[:TASK_ID_BYTES] not in uses.tasks:
            return []
        return uses.readers_among(object_id, self._peers.tasks_at(link.peer.worker_id))

    def _recover_if_unseen(self, object_id: bytes) -> None:
        """A value counts as seen once its location is sent. So one that is known to be lost is not sent."""
        missing = self._objects.reconstruction.stranded.get(object_id)
        if missing is not None and object_id[:TASK_ID_BYTES] in self._objects.uses.tasks:
            self._objects.recover(object_id, missing.location.node_id, missing.why)

    def _answer(self, link: Link, is_for_task: bool, object_id: bytes, entry: Entry) -> None:
        if entry.state is PENDING:
            reader = _Reader(partial(self._answer, link, is_for_task))
            reader.link = link
            self._objects.add_waiter(object_id, entry, reader)
            return
        if readers := self._readers_at(link, object_id):
            self._objects.uses.on_lent(object_id, readers)
        elif not is_for_task and not link.closed:  # Else the attempt that has asked is over.
            self._objects.uses.on_seen((object_id,))
        self._send_value(link, object_id, entry)

    def _send_value(self, link: Link, object_id: bytes, entry: Entry) -> None:
        value, payload = value_of(entry)
        if entry.state is FAILED:
            self._objects.unread.on_read(entry)
        send = partial(link.send, m.ObjectResolved(object_id, value), payload)
        if not self._runtime.features.holds_back_value(object_id, send):
            send()


def value_of(entry: Entry) -> tuple[Value, bytes]:
    """A ready entry in wire form."""
    if entry.state is INLINE:
        data: Any = entry.value
        return Value(kinds.INLINE, len(data)), data
    if (location := location_of(entry)) is not None:
        return Value(kinds.IN_STORE, location.size, location.node_id, (), location.attempt, location.digest), b""
    error: Any = entry.value
    if isinstance(error, BaseException):
        error = error_payload(error)
    return Value(kinds.ERROR, len(error)), error
