"""Borrowing objects from other workers, and serving borrowers.

Role: shell around the borrowing protocol (`ownership/references.py`). Messages to an owner use a dedicated `Line`, so
"add" and "remove" arrive in order; replies come back on it. A line outlives its link. If the link breaks and the peer
is alive (`liveness.py`), the next link starts by resending possibly lost messages (`ownership/outbox.py`) and all
unanswered requests. An owner keeps a borrower's state until the borrower dies, regardless of links.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.exceptions import OwnerDiedError
from ftray.ownership.failure_detector import Word
from ftray.ownership.objects import INLINE, PENDING, location_of
from ftray.ownership.outbox import Outbox
from ftray.ownership.references import REGISTERED, Entry
from ftray.serialization.errors import error_payload
from ftray.wire import values as kinds
from ftray.wire.handshake import ROLE_PEER
from ftray.wire.messages import (
    AddBorrowers,
    AskClient,
    BorrowersAdded,
    CancelObject,
    CancelTask,
    ClientAnswer,
    LifeKnown,
    Message,
    ObjectResolved,
    ObjectsLost,
    PeerHello,
    PeerPing,
    PeerPong,
    PinForever,
    RecallTasks,
    RemoveBorrowers,
    ResolveObjects,
    ReturnsHeld,
    StreamRead,
    Value,
)
from ftray.wire.reactor import Link
from ftray.worker.runtime.waiting import Callback

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")


class Line:
    """An ordered message channel to another process that survives reconnects."""

    __slots__ = ("endpoint", "link", "outbox", "peers", "worker_id")

    def __init__(self, peers: Peers, worker_id: bytes, endpoint: str) -> None:
        self.peers = peers
        self.worker_id = worker_id
        self.endpoint = endpoint
        self.outbox: Outbox[Message] = Outbox()
        self.link: Link | None = None
        """None while it is not known whether the other process lives."""

    def connect(self) -> Link:
        """Opens a link and sends the greeting. Raises ValueError for an invalid endpoint."""
        self.link = link = self.peers.core.liveness.dial(self.worker_id, self.endpoint, ROLE_PEER, self.peers)
        link.tag = self
        link.send(self.peers.hello())
        return link

    def connect_anew(self) -> None:
        """Reconnects and resends what may have been lost. No reference table effect may be pending: it would be sent
        twice."""
        core = self.peers.core
        link = self.connect()
        again = self.outbox.again()
        for message in again:
            link.send(message)
        registering = core.runtime.table.registering(self.worker_id)
        if again or registering:
            self.ask(AddBorrowers(tuple(registering)))
        unanswered = core.objects.resolving.get(self.worker_id)
        if unanswered:
            link.send(ResolveObjects(tuple(sorted(unanswered))))

    def send(self, message: Message) -> None:
        """Sends a message. It arrives, possibly twice, unless the peer dies."""
        if self.link is not None:
            self.link.send(message)
        if type(message) is ResolveObjects:
            return  # `resolving` tracks the unanswered ones
        if self.outbox.tell(message):
            self.ask(AddBorrowers(()))

    def ask(self, message: AddBorrowers) -> None:
        """Sends a request that `BorrowersAdded` answers. Without a link, it is sent on reconnect."""
        if self.link is not None:
            self.outbox.asked()
            self.link.send(message)

    @property
    def out(self) -> bool:
        """Whether output is queued."""
        return self.link is None or bool(self.link.out)


class Peers:
    """Sends and handles peer messages. Everything but `ref_loader`'s result runs under the core's lock."""

    def __init__(self, core: Core, make_ref: Callable[[bytes, Core], Any]) -> None:
        self.core = core
        self.make_ref = make_ref
        self.outgoing: dict[bytes, Line] = {}
        self.incoming: dict[bytes, Link] = {}
        """The latest link from each identified process."""
        self.absent = False
        """Peers are ignored: a successor replaces this process, or this one is about to become a successor."""
        self.is_successor = False

    def hello(self) -> PeerHello:
        core = self.core
        return PeerHello(
            core.runtime.worker_id, core.runtime.node_id, core.runtime.job_id, core.runtime.endpoint, system.getpid()
        )

    def link_to(self, worker_id: bytes, endpoint: str) -> Line | None:
        """The line to a process, created on first use; None if the process is dead."""
        line = self.outgoing.get(worker_id)
        if line is None and worker_id not in self.core.liveness.dead and not self.absent:
            line = Line(self, worker_id, endpoint)
            try:
                line.connect()
            except ValueError as error:  # the endpoint came from a reference that ftray did not create
                log.warning("%s", error)
                return None
            self.outgoing[worker_id] = line
        return line

    def leave(self) -> None:
        """Closes all peer links for good, because a successor replaces this process."""
        self.absent = True
        lines = [line.link for line in self.outgoing.values()]
        self.outgoing.clear()
        incoming, self.incoming = list(self.incoming.values()), {}
        for link in (*lines, *incoming):
            if link is not None:
                link.handler = None
                link.close("its process ends, and another one goes on in its place")

    def died(self, worker_id: bytes, endpoint: str, why: str) -> None:
        """Handles a death (`liveness.py`): reads the process's remaining messages, then drops its state."""
        core = self.core
        line, incoming = self.outgoing.pop(worker_id, None), self.incoming.pop(worker_id, None)
        for link in (incoming, line.link if line is not None else None):
            if link is not None:
                core.runtime.reactor.read_rest(link)
                link.close(why)
        core.runtime.table.process_died(worker_id)
        core.objects.owner_died(worker_id, endpoint or (line.endpoint if line is not None else ""), why)

    def _never_answers(self, owner: bytes, endpoint: str) -> str:
        """Fails a dead owner's objects, which may have arrived after its death, and returns the reason."""
        why = self.core.liveness.dead.get(owner, "it is gone")
        self.core.objects.owner_died(owner, endpoint, why)
        return why

    # --- reference table effects -------------------------------------------------------------------------------------

    def add_borrower(self, owner: bytes, endpoint: str, object_ids: list[bytes]) -> None:
        line = self.link_to(owner, endpoint)
        if line is None:
            self._never_answers(owner, endpoint)
        else:
            line.ask(AddBorrowers(tuple(object_ids)))

    def remove_borrower(self, owner: bytes, endpoint: str, object_ids: list[bytes]) -> None:
        line = self.link_to(owner, endpoint)
        if line is not None:
            line.send(RemoveBorrowers(tuple(object_ids)))

    def pin_at_owner(self, owner: bytes, endpoint: str, object_ids: list[bytes]) -> None:
        line = self.link_to(owner, endpoint)
        if line is not None:
            line.send(PinForever(tuple(object_ids)))

    def ack_returns(self, token: Any) -> None:
        worker_id, endpoint, task_id, attempt, index = token
        line = self.link_to(worker_id, endpoint)
        if line is not None:
            line.send(ReturnsHeld(task_id, attempt, index))

    def resolve(self, owner: bytes, endpoint: str, object_id: bytes) -> None:
        line = self.link_to(owner, endpoint)
        if line is None:
            why = self._never_answers(owner, endpoint)
            entry = self.core.runtime.entries.get(object_id)
            if entry is not None and entry.state is PENDING:
                error = OwnerDiedError(object_id.hex(), why, owner=owner.hex())
                self.core.runtime.states.fail(object_id, entry, error)
        else:
            line.send(ResolveObjects((object_id,)))

    def recall(self, worker_id: bytes, endpoint: str, task_ids: tuple[bytes, ...]) -> None:
        line = self.link_to(worker_id, endpoint)
        if line is not None:
            line.send(RecallTasks(task_ids))

    # --- incoming messages -------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        core = self.core
        if self.absent:
            core.runtime.reactor.drop(link, "another process goes on in its place")
            return
        if link.incoming and link.peer is None:
            if not isinstance(message, PeerHello):
                core.runtime.reactor.drop(link, "a peer must say who it is first")
            elif (why := core.liveness.dead.get(message.worker_id)) is not None:
                link.send(LifeKnown(message.worker_id, Word.GONE, why))
                core.runtime.reactor.flush_dirty()
                core.runtime.reactor.drop(link, "it is known to be dead")  # it would never be removed from the tables
            else:
                link.peer = message
                former, self.incoming[message.worker_id] = self.incoming.get(message.worker_id), link
                if former is not None:
                    former.close("the peer has connected anew")  # the peer resends its unanswered requests
            return
        kind = type(message)
        if isinstance(message, ObjectResolved):
            asked = core.objects.resolving.get(link.tag.worker_id)
            if asked is not None:
                asked.discard(message.object_id)
            entry = core.runtime.entries.get(message.object_id)
            if entry is not None and entry.owner is not None:
                core.objects.take_value(message.object_id, message.value, payload)
        elif isinstance(message, BorrowersAdded):
            link.tag.outbox.answered()
            core.runtime.table.registered(link.tag.worker_id, message.object_ids, message.missing)
        elif isinstance(message, AddBorrowers):
            borrower = link.peer.worker_id
            missing = tuple(x for x in message.object_ids if not core.runtime.table.borrower_added(x, borrower))
            known = tuple(x for x in message.object_ids if x not in missing) if missing else message.object_ids
            link.send(BorrowersAdded(known, missing))
        elif isinstance(message, RemoveBorrowers):
            for object_id in message.object_ids:
                core.runtime.table.borrower_removed(object_id, link.peer.worker_id)
        elif isinstance(message, ResolveObjects):
            for object_id in message.object_ids:
                self._serve(link, object_id)
        elif isinstance(message, ObjectsLost):
            for object_id in message.object_ids:
                core.recovery.on_unreadable(object_id, message.node_id, message.why)
        elif isinstance(message, PeerPing):
            link.send(PeerPong(message.number))
        elif isinstance(message, PeerPong):
            core.objects.lending.answered(message)
        elif isinstance(message, ReturnsHeld):
            core.runtime.table.handed_off((message.task_id, message.attempt, message.index))
        elif isinstance(message, PinForever):
            for object_id in message.object_ids:
                core.runtime.table.pin_forever(object_id)
        elif isinstance(message, RecallTasks) and core.executor is not None:
            core.executor.recall(link.peer.worker_id, message.task_ids)
        elif isinstance(message, StreamRead) and core.executor is not None:
            core.executor.replies.generators.told(message)
        elif isinstance(message, CancelTask) and core.executor is not None:
            core.executor.cancels.take(message, link.peer.worker_id)
        elif isinstance(message, CancelObject):
            core.canceller.asked(message)
        elif isinstance(message, LifeKnown) and self.is_successor and not link.incoming:
            # The peer saw the former node die before it learned of this process. It will never release anything.
            core.liveness.from_raylet(LifeKnown(link.tag.worker_id, Word.GONE, "it takes this process for dead"))
        elif isinstance(message, AskClient):
            core.raylet._asked(link, message)
        elif isinstance(message, ClientAnswer):
            core.questions.on_answer(message, payload)
        else:
            core.runtime.reactor.drop(link, f"a peer sent an unexpected {kind.__name__}")
            return
        if core.runtime.table.effects:
            core.runtime.run_effects()

    def on_closed(self, link: Link, reason: str) -> None:
        liveness = self.core.liveness
        if link.incoming:
            peer: PeerHello | None = link.peer
            if peer is not None and self.incoming.get(peer.worker_id) is link:
                del self.incoming[peer.worker_id]
                liveness.lost(peer.worker_id, peer.endpoint, reason, peer.node_id)
        elif isinstance(link.tag, Line) and link.tag.link is link:
            line = link.tag
            line.link = None
            if link.error is not None:
                log.error("a peer refused this process: %s", link.error)
            liveness.lost(line.worker_id, line.endpoint, reason, again=lambda: self._connect_anew(line))
        self.core.runtime.run_effects()

    def _connect_anew(self, line: Line) -> None:
        if line.link is None and self.outgoing.get(line.worker_id) is line:
            line.connect_anew()
            self.core.runtime.reactor.flush_dirty()

    # --- values for borrowers ----------------------------------------------------------------------------------------

    def _serve(self, link: Link, object_id: bytes) -> None:
        entry = self.core.runtime.entries.get(object_id)
        if entry is None:
            link.send(ObjectResolved(object_id, Value(kinds.MISSING, 0)))
        elif entry.state is PENDING:
            answer = Callback(lambda oid, ready: self._answer(link, oid, ready))
            self.core.objects.hang(object_id, entry, answer)
        else:
            self._answer(link, object_id, entry)

    def _answer(self, link: Link, object_id: bytes, entry: Entry) -> None:
        value, payload = value_of(entry)
        link.send(ObjectResolved(object_id, value), payload)

    # --- references that arrive inside values ------------------------------------------------------------------------

    def ref_loader(self, outer_id: bytes | None) -> Callable[[bytes, bytes, str], Any]:
        """What deserialisation calls for each reference inside the value of `outer_id` (None: out of band)."""
        core = self.core
        lock, entries, make_ref = core.runtime.lock, core.runtime.entries, self.make_ref

        def load(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            with lock:
                entry = entries.get(object_id)
                if entry is not None and (entry.owner is None or entry.registration >= REGISTERED):
                    entry.local += 1  # no message needed: the common case, up to ten thousand times in one value
                    return make_ref(object_id, core)
                if outer_id is not None:
                    entry = core.runtime.table.note_from_outer(outer_id, object_id, owner, endpoint)
                    entry.local += 1
                else:
                    entry = core.runtime.table.add_borrowed(object_id, owner, endpoint)
                    entry.local += 1
                    core.runtime.table.register(object_id)
                core.runtime.tick_soon()
                core.runtime.flush()
            return make_ref(object_id, core)

        return load

    def task_ref_loader(self, token: Any) -> Callable[[bytes, bytes, str], Any]:
        """The same for references inside the arguments of a running task."""
        core = self.core

        def load(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            with core.runtime.lock:
                entry = core.runtime.table.note_task_ref(token, object_id, owner, endpoint)
                entry.local += 1
                core.runtime.tick_soon()
            return self.make_ref(object_id, core)

        return load


def value_of(entry: Entry) -> tuple[Value, bytes]:
    """A ready entry in wire form."""
    if entry.state is INLINE:
        data: Any = entry.value
        return Value(kinds.INLINE, len(data)), data
    if (location := location_of(entry)) is not None:
        return Value(kinds.IN_STORE, location.size, location.node_id), b""
    error: Any = entry.value
    if isinstance(error, BaseException):
        error = error_payload(error)
    return Value(kinds.ERROR, len(error)), error
