"""Keeps the objects that a durable actor's state refers to, also while the actor has no process.

Role: shell, under the runtime's lock. The actor itself, not its worker, borrows them: a *durable borrower* has an id
that is made from the actor's. An owner removes it when the actor says so, or is dead for good. `KeptReferences` is the
actor's side and `DurableBorrowers` the owner's.

A crash between a request and the commit that it belongs to leaves an object kept that no record names. So an owner
lists the kept objects to each new incarnation, which removes those that it does not use.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from ftray.base.ids import WORKER_ID_BYTES
from ftray.base.wire.peer_messages import PeerHello, PeerQuery
from ftray.gcs.client import Watch
from ftray.gcs.state.tables import ActorRecord, ActorState, Change, Table
from ftray.owner.references.table import LOST
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.runtime.state import Runtime

ASK_AGAIN_MS = 1_000.0
"""How long a request waits for its reply before it is repeated. A delayed reply may be lost with its link or its
owner."""
_MARK = b"K"


def borrower_id_of(actor_id: bytes) -> bytes:
    return _MARK + actor_id


class ChangeKept(PeerQuery):
    """A durable actor's request to an owner to keep or release objects. Answered once the added objects would survive
    the owner."""

    what = "keep"
    borrower: bytes
    add: list[bytes] = []
    remove: list[bytes] = []
    review: list[bytes] = []
    """All objects that the actor keeps at an owner. Only the owner sets this, in a query to a new incarnation."""


class DurableBorrowers:
    """The durable actors that keep objects of this process. As a container, it tells them from processes.

    `on_review` takes an owner's list of what this process, a durable actor, keeps there.
    """

    def __init__(
        self, runtime: Runtime, gcs: GcsAccess, peers: Peers, on_review: Callable[[PeerHello, list[bytes]], None]
    ) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._peers = peers
        self._reviewed: dict[bytes, ActorRecord] = {}
        """By borrower: the last incarnation that was sent its list."""
        self._on_review = on_review
        self._watch: Watch | None = None
        self._watched: set[bytes] = set()
        peers.serve(ChangeKept, self._on_query)

    def __contains__(self, borrower: object) -> bool:
        return isinstance(borrower, bytes) and len(borrower) > WORKER_ID_BYTES

    def _on_query(self, peer: PeerHello, query: ChangeKept, reply: Reply) -> None:
        if query.review:
            self._on_review(peer, query.review)
        if self.change(query.borrower, query.add, query.remove, partial(reply, b"")):
            reply(b"")
        reviewed = self._reviewed.get(query.borrower)
        if query.add and reviewed is not None and peer.worker_id != reviewed.worker_id:
            self._request_review(reviewed)  # it may come from a replaced incarnation

    def change(self, borrower: bytes, add: list[bytes], remove: list[bytes], on_safe: Callable[[], None]) -> bool:
        """Adds and removes a borrower's objects. True if the added objects would survive this process now. Else
        `on_safe` is called when they would."""
        table = self._runtime.table
        features = self._runtime.features
        self.adopt(borrower, add)
        for object_id in remove:
            table.borrower_removed(object_id, borrower)
        if borrower not in table.borrowed_by:
            self._unwatch(borrower)
        features.on_objects_changed(add + remove)
        return not add or not features.holds_back_references(add, on_safe)

    def adopt(self, borrower: bytes, object_ids: Iterable[bytes] = ()) -> None:
        """Adds a borrower's objects, and follows its actor."""
        table = self._runtime.table
        client = self._gcs.client
        for object_id in object_ids:
            table.borrower_added(object_id, borrower)
        if borrower in table.borrowed_by and borrower not in self._watched:
            self._watched.add(borrower)
            if self._watch is None:
                self._watch = client.watch((Table.ACTORS,), (), self._on_record)
            client.add_watch_key(self._watch, borrower.removeprefix(_MARK))

    def _unwatch(self, borrower: bytes) -> None:
        if borrower in self._watched and self._watch is not None:
            self._watched.discard(borrower)
            self._reviewed.pop(borrower, None)
            self._gcs.client.remove_watch_key(self._watch, borrower.removeprefix(_MARK))

    def _on_record(self, change: Change) -> None:
        if isinstance(change.record, ActorRecord):
            self._on_read(change.key, change.record)
        else:  # a head that lags may not know the actor yet
            self._gcs.actor(change.key, partial(self._on_read, change.key))

    def _on_read(self, actor_id: bytes, record: ActorRecord | None) -> None:
        if record is None or record.state == ActorState.DEAD:
            borrower = borrower_id_of(actor_id)
            self.change(borrower, [], sorted(self._runtime.table.borrowed_by.get(borrower, ())), _ignored)
            self._runtime.flush()
        elif record.state == ActorState.ALIVE and record.incarnation and borrower_id_of(actor_id) in self._watched:
            reviewed = self._reviewed.get(borrower_id_of(actor_id))
            if reviewed is None or reviewed.worker_id != record.worker_id:
                self._request_review(record)

    def _request_review(self, record: ActorRecord) -> None:
        borrower = borrower_id_of(record.actor_id)
        self._reviewed[borrower] = record
        if record.worker_id == self._runtime.worker_id:
            return
        kept = sorted(self._runtime.table.borrowed_by.get(borrower, ()))
        if kept and (channel := self._peers.link_to(record.worker_id, record.endpoint)) is not None:
            self._peers.ask_in_order(channel, ChangeKept(borrower, review=kept), _ignored)
            self._runtime.flush()


def _ignored(*_: Any) -> None:
    """Ignores the reply to a removal, for which nothing waits."""


class KeptReferences:
    """Counts the uses of references in one durable actor's log, and tells their owners of the first and the last."""

    def __init__(self, runtime: Runtime, peers: Peers, own: DurableBorrowers, actor_id: bytes) -> None:
        self._runtime = runtime
        self._peers = peers
        self._own = own
        self._borrower = borrower_id_of(actor_id)
        self._uses: Counter[bytes] = Counter()
        self._unconfirmed: dict[object, bytes | None] = {}
        """For each unanswered request, the owner that was asked."""
        self._waiting: list[Callable[[], None]] = []

    def add(self, refs: Iterable[ObjectRef[Any]]) -> None:
        """Counts a use of each reference. The caller holds the references until it has removed them."""
        new = []
        for ref in refs:
            self._uses[ref.binary()] += 1
            if self._uses[ref.binary()] == 1:
                new.append(ref.binary())
        for owner, object_ids in self._by_owner(new).items():
            self._unconfirmed[request := object()] = owner
            self._ask(request, object_ids)

    def __contains__(self, ref: ObjectRef[Any]) -> bool:
        return ref.binary() in self._uses

    def on_taken_over(self, ref: ObjectRef[Any]) -> None:
        """Keeps an object at this process, which has replaced its dead owner."""
        self._own.change(self._borrower, [ref.binary()], [], _ignored)

    def when_confirmed(self, callback: Callable[[], None]) -> None:
        self._waiting.append(callback)
        self._wake()

    def _wake(self) -> None:
        while self._waiting and self.confirmed():
            self._waiting.pop(0)()

    def remove(self, refs: Iterable[ObjectRef[Any]]) -> None:
        gone = []
        for ref in refs:
            self._uses[ref.binary()] -= 1
            if not self._uses[ref.binary()]:
                del self._uses[ref.binary()]
                gone.append(ref)
        self.forget(gone)

    def forget(self, refs: Iterable[ObjectRef[Any]]) -> None:
        """Tells the owners that the actor no longer needs these objects, which may be those of an earlier log."""
        for owner, object_ids in self._by_owner([ref.binary() for ref in refs]).items():
            if owner is None:
                self._own.change(self._borrower, [], object_ids, _ignored)
            else:
                self._send(owner, [], object_ids, _ignored)

    def remove_unused(self, owner: PeerHello, object_ids: list[bytes]) -> None:
        """Answers an owner's list. A commit must first have shown that this incarnation has not been replaced."""
        unused = [x for x in object_ids if x not in self._uses]
        if unused and (channel := self._peers.link_to(owner.worker_id, owner.endpoint)) is not None:
            self._peers.ask_in_order(channel, ChangeKept(self._borrower, remove=unused), _ignored)
            self._runtime.flush()

    def confirmed(self) -> bool:
        """Whether all added references would survive this process, as far as their owners are alive."""
        return all(owner in self._peers.dead for owner in self._unconfirmed.values())

    def _by_owner(self, object_ids: list[bytes]) -> dict[bytes | None, list[bytes]]:
        found: dict[bytes | None, list[bytes]] = {}
        for object_id in object_ids:
            entry = self._runtime.entries.get(object_id)
            if entry is not None and (entry.owner is None or entry.registration != LOST):
                found.setdefault(entry.owner, []).append(object_id)
        return found

    def _ask(self, request: object, object_ids: list[bytes]) -> None:
        def confirm() -> None:
            self._unconfirmed.pop(request, None)
            self._wake()

        def on_reply(answer: bytes | None) -> None:
            if answer is not None:  # `ask_again` finds out whether the owner is dead
                confirm()

        def ask_again() -> None:
            self._peers.cancel_query(number)
            if request in self._unconfirmed:
                self._ask(request, [x for x in object_ids if x in self._uses])
                self._runtime.flush()

        owner = self._unconfirmed[request]
        if owner is None:
            if self._own.change(self._borrower, object_ids, [], confirm):
                confirm()
        elif number := self._send(owner, object_ids, [], on_reply):
            self._runtime.reactor.call_later(ASK_AGAIN_MS, ask_again)
        else:
            confirm()

    def _send(self, owner: bytes, add: list[bytes], remove: list[bytes], on_reply: Reply) -> int:
        """Returns the query's number, or 0 if there is nothing to ask or the owner is dead."""
        ids = add or remove
        channel = self._peers.link_to(owner, self._runtime.entries[ids[0]].owner_endpoint) if ids else None
        if channel is None:
            return 0
        return self._peers.ask_in_order(channel, ChangeKept(self._borrower, add, remove), on_reply)
