"""Links between drivers and workers, for all messages except tasks and actor calls.

Role: shell, under the runtime's lock. Messages to a process use one `PeerChannel`, so that they arrive in order, and
replies come back on it. A channel outlives its link. If the link breaks and the peer is alive (`liveness.py`), the next
link starts by resending possibly lost messages (`owner/references/outbox.py`) and all unanswered requests.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire import messages as m
from ftray.base.wire.failure_detector import ProcessStatus
from ftray.base.wire.handshake import ROLE_PEER
from ftray.base.wire.messages import Message
from ftray.base.wire.owner_messages import LenderReport
from ftray.base.wire.peer_messages import Barrier, PeerQuery
from ftray.base.wire.pending import PendingRequests
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.base.wire.reactor import Link
from ftray.base.wire.router import Router
from ftray.exceptions import ProtocolError
from ftray.owner.references.outbox import Outbox
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import SENT

log = logging.getLogger("ftray.worker")

type Reply = Callable[[bytes | None], None]
"""Takes the answer to a query, under the runtime's lock. None stands for a refusal, or for a dead peer."""
_REQUESTS = frozenset((m.AddBorrowers, m.RemoveBorrowers, m.CancelTask, m.ClientQuery, LenderReport))
"""The messages whose handlers need the sender's greeting, which only an incoming link has."""
_REPLIES = frozenset((m.BorrowersAdded, m.ObjectResolved))
"""The messages whose handlers need the `PeerChannel`, which only an outgoing link has."""


class PeerChannel(msgspec.Struct, eq=False):
    """An ordered message channel to another process that survives reconnects."""

    worker_id: bytes
    endpoint: str
    outbox: Outbox[Message] = msgspec.field(default_factory=Outbox)
    link: Link | None = None
    """None while it is not known whether the other process lives."""

    def send(self, message: Message) -> None:
        """Sends a message. It arrives, possibly twice, unless the peer dies."""
        if self.link is not None:
            self.link.send(message)
        if type(message) is m.ResolveObjects:
            return  # `resolving` tracks the unanswered ones
        if self.outbox.add(message):
            self.ask(m.AddBorrowers(()))

    def ask(self, message: m.AddBorrowers) -> None:
        """Sends a request that `BorrowersAdded` answers. Without a link, it is sent on reconnect."""
        if self.link is not None:
            self.outbox.asked()
            self.link.send(message)

    @property
    def out(self) -> bool:
        """Whether output is queued."""
        return self.link is None or bool(self.link.out)


class Peers:
    """Opens, accepts and reopens peer links, and routes their messages to the registered handlers."""

    def __init__(self, runtime: Runtime, liveness: Liveness) -> None:
        self._runtime = runtime
        self._liveness = liveness
        self.dead = liveness.dead
        self.outgoing: dict[bytes, PeerChannel] = {}
        self.incoming: dict[bytes, Link] = {}
        """The latest link from each identified process."""
        self.resolving: dict[bytes, set[bytes]] = {}
        """Owner -> objects requested from it and not yet answered."""
        self.absent = False
        """Peers are ignored: a successor replaces this process, or this one is about to become a successor."""
        self.task_channels: dict[bytes, Link] = {}
        """The open task channel to each leased worker, which is reused across leases."""
        self._pending: PendingRequests[bytes | None] = PendingRequests()
        self._served: dict[str, tuple[type[PeerQuery], Callable[[m.PeerHello, Any, Reply], object]]] = {}
        self.router = router = Router[Link]("a peer")
        router.register(m.PeerPing, self._on_ping)
        router.register(m.LivenessReply, self._on_declared_dead)
        router.register(m.ClientQuery, self._on_query)
        router.register_with_payload(m.ClientReply, self._on_reply)
        self.serve(Barrier, lambda peer, query, reply: reply(b""))

    def _on_ping(self, link: Link, ping: m.PeerPing) -> None:
        task = self._runtime.state.tasks.by_id.get(ping.object_id[:TASK_ID_BYTES])
        running = task is not None and task.state is SENT
        if task is not None and running and task.actor is None:
            running = not any(lease.blocked and task.task_id in lease.inflight for lease in task.cls.leases.values())
        if task is not None and not running:
            self._runtime.state.policy.order.on_awaited(task)
            self._runtime.dispatch()
        link.send(m.PeerPong(ping.number, running))

    def hello(self) -> m.PeerHello:
        runtime = self._runtime
        return m.PeerHello(
            runtime.worker_id,
            runtime.node_id,
            runtime.job_id,
            runtime.endpoint,
            system.getpid(),
            runtime.generation,
            runtime.is_driver,
        )

    def link_to(self, worker_id: bytes, endpoint: str) -> PeerChannel | None:
        """The channel to a process, created on first use; None if the process is dead."""
        channel = self.outgoing.get(worker_id)
        if channel is None and worker_id not in self.dead and not self.absent:
            channel = self.outgoing[worker_id] = PeerChannel(worker_id, endpoint)
            self._connect(channel)
        return channel

    def leave(self) -> None:
        """Closes all peer links for good, because a successor replaces this process."""
        self.absent = True
        channels = [channel.link for channel in self.outgoing.values()]
        for worker_id in self.outgoing:
            self._fail_queries(worker_id)
        self.outgoing.clear()
        incoming = list(self.incoming.values())
        self.incoming = {}
        for link in (*channels, *incoming):
            if link is not None:
                link.handler = None
                link.close("this process exits, and a successor replaces it")

    def tasks_at(self, worker_id: bytes) -> Iterable[TaskRecord]:
        """The attempts that are in flight to a worker."""
        link = self.task_channels.get(worker_id)
        return link.tag.inflight.values() if link is not None and link.tag is not None else ()

    def processes_on(self, node_id: bytes) -> set[bytes]:
        """The processes of a node with which this one has a link."""
        outgoing = {
            channel.worker_id
            for channel in self.outgoing.values()
            if parse_process_endpoint(channel.endpoint).node_id == node_id
        }
        return outgoing | {worker_id for worker_id, link in self.incoming.items() if link.peer.node_id == node_id}

    def close_dead(self, worker_id: bytes, why: str) -> str:
        """Handles a dead process's remaining messages and closes its links. Returns its endpoint, if known."""
        channel = self.outgoing.pop(worker_id, None)
        incoming = self.incoming.pop(worker_id, None)
        for link in (incoming, channel.link if channel is not None else None):
            if link is not None:
                self._runtime.reactor.read_rest(link)
                link.close(why)
        if channel is None:
            return ""
        self._fail_queries(worker_id)
        return channel.endpoint

    def restart(self, worker_id: bytes, endpoint: str, lent: LenderReport) -> None:
        """Replaces the links to a crashed process by a channel to its successor, if this process has business with it.
        No reference table effect may be pending."""
        incoming = self.incoming.get(worker_id)
        if incoming is not None and self._is_superseded(incoming.peer):
            self.incoming.pop(worker_id).close("its process has died")
        channel = self.outgoing.get(worker_id)
        has_lent = bool(lent.object_ids or lent.replies or lent.values)
        if channel is None and (has_lent or self._runtime.table.registering(worker_id)) and worker_id not in self.dead:
            channel = self.outgoing[worker_id] = PeerChannel(worker_id, endpoint)
        if channel is not None:
            if channel.link is not None:
                channel.link.close("its process has died")
            channel.link = None
            channel.endpoint = endpoint
            if has_lent:
                channel.outbox.add(lent)  # before the registrations, whose acknowledgement then covers it
            self.reconnect(channel)

    def has_crashed(self, worker_id: bytes) -> bool:
        return worker_id in self._liveness.generations

    def _is_superseded(self, peer: m.PeerHello) -> bool:
        return peer.generation < self._liveness.generations.get(peer.worker_id, 0)

    def drop_links(self, worker_id: bytes, node_id: bytes, why: str) -> None:
        """Treats the links to a process on a dead node as broken."""
        channel = self.outgoing.get(worker_id)
        incoming = self.incoming.get(worker_id)
        if incoming is not None and incoming.peer.node_id == node_id:
            self._runtime.reactor.drop(incoming, why)
        if channel is not None and channel.link is not None:
            self._runtime.reactor.drop(channel.link, why)

    def send(self, worker_id: bytes, endpoint: str, message: Message) -> None:
        """Sends a message on the channel to a process, unless that is dead."""
        channel = self.link_to(worker_id, endpoint)
        if channel is not None:
            channel.send(message)

    def decline(self, worker_id: bytes, endpoint: str, results: Iterable[tuple[bytes, int, int]]) -> None:
        """Tells a worker that the replies with these results (task, attempt, index) will not be read. Otherwise it, or
        its successor, would hold the references in them forever."""
        for result in results:
            self.send(worker_id, endpoint, m.ReturnsHeld(*result, declined=True))

    def recall(self, worker_id: bytes, endpoint: str, task_ids: tuple[bytes, ...]) -> None:
        self.send(worker_id, endpoint, m.RecallTasks(task_ids))

    def _connect(self, channel: PeerChannel) -> Link:
        channel.link = link = self._liveness.dial(channel.worker_id, channel.endpoint, ROLE_PEER, self)
        link.tag = channel
        link.send(self.hello())
        return link

    def reconnect(self, channel: PeerChannel) -> None:
        """Resends what may have been lost. No reference table effect may be pending: it would be sent twice."""
        if channel.link is not None or self.outgoing.get(channel.worker_id) is not channel:
            return
        link = self._connect(channel)
        unconfirmed = channel.outbox.to_resend()
        for message in unconfirmed:
            link.send(message)
        registering = self._runtime.table.registering(channel.worker_id)
        if unconfirmed or registering:
            channel.ask(m.AddBorrowers(tuple(registering), self._runtime.detached))
        if unanswered := self.resolving.get(channel.worker_id):
            link.send(m.ResolveObjects(tuple(sorted(unanswered))))
        for query in self._pending.to_resend(channel.worker_id):
            link.send(query)
        self._runtime.reactor.flush_dirty()

    # --- queries -----------------------------------------------------------------------------------------------------

    def serve[Q: PeerQuery](self, kind: type[Q], handler: Callable[[m.PeerHello, Q, Reply], object]) -> None:
        """The handler replies at once or later. It may get a query twice."""
        assert kind.what not in self._served, f"{kind.__name__} already has a handler"
        self._served[kind.what] = kind, handler

    def ask(self, channel: PeerChannel, query: PeerQuery, reply: Reply) -> None:
        """Sends a query, also on each later link until it is answered."""
        number = self._pending.add(channel.worker_id, reply, partial(_wire_form, query))
        if channel.link is not None:
            channel.link.send(_wire_form(query, number))

    def ask_and_wait(self, worker_id: bytes, endpoint: str, query: PeerQuery, timeout_s: float) -> Answer | None:
        """Sends a query, and blocks until its answer or the timeout. None if the peer is dead. Not under the lock."""
        answer = Answer()
        with self._runtime.lock:
            channel = self.link_to(worker_id, endpoint)
            if channel is None:
                return None
            self.ask(channel, query, answer.give)
            self._runtime.flush()
        block(self._runtime.reactor, answer.waiter, timeout_s)
        return answer

    def ask_self(self, query: PeerQuery, reply: Reply) -> None:
        self._served[query.what][1](self.hello(), query, reply)

    def ask_in_order(self, channel: PeerChannel, query: PeerQuery, reply: Reply) -> int:
        """Sends a query that keeps its place in the channel, and returns its number. A reply may be lost."""
        number = self._pending.add(channel.worker_id, reply)
        channel.send(_wire_form(query, number))
        return number

    def cancel_query(self, number: int) -> None:
        self._pending.cancel(number)

    def _fail_queries(self, worker_id: bytes) -> None:
        """Later, so that the callbacks find the death or the exit completely handled."""
        self._runtime.reactor.call_later(0.0, partial(self._pending.fail, worker_id, None))

    def _on_query(self, link: Link, message: m.ClientQuery) -> None:
        def reply(answer: bytes | None) -> None:
            link.send(m.ClientReply(message.request, "no result" if answer is None else ""), answer or b"")

        if message.what not in self._served:
            reply(None)
            return
        kind, handler = self._served[message.what]
        try:
            query = msgspec.convert(message.arguments, kind)
        except msgspec.ValidationError as error:
            raise ProtocolError(f"a malformed {kind.__name__}: {error}") from None
        handler(link.peer, query, reply)

    def _on_reply(self, link: Link, message: m.ClientReply, payload: bytes) -> None:
        if not link.incoming:
            self._pending.answer(link.tag.worker_id, message.request, None if message.error else payload)

    # --- incoming messages -------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        runtime = self._runtime
        if self.absent:
            runtime.reactor.drop(link, "a successor replaces this process")
        elif link.incoming and link.peer is None:
            self._on_first_message(link, message)
        elif type(message) in (_REPLIES if link.incoming else _REQUESTS):
            raise ProtocolError(f"{type(message).__name__} does not travel in this direction")
        else:
            self.router.dispatch(message, payload, link)
            if runtime.effects:
                runtime.run_effects()

    def _on_first_message(self, link: Link, message: Message) -> None:
        reactor = self._runtime.reactor
        if not isinstance(message, m.PeerHello):
            reactor.drop(link, "a peer must identify itself first")
        elif (why := self.dead.get(message.worker_id)) is not None:
            link.send(m.LivenessReply(message.worker_id, ProcessStatus.GONE, why))
            reactor.flush_dirty()
            reactor.drop(link, "it is known to be dead")  # it would never be removed from the tables
        elif self._is_superseded(message):
            reactor.drop(link, "a successor has replaced it")
        else:
            link.peer = message
            former = self.incoming.get(message.worker_id)
            self.incoming[message.worker_id] = link
            if former is not None:
                former.close("the peer has reconnected")  # the peer resends its unanswered requests

    def _on_declared_dead(self, link: Link, message: m.LivenessReply) -> None:
        if self._runtime.is_successor and not link.incoming:
            # The peer saw the former node die before it learned of this process. It will never release anything.
            self._liveness.on_raylet_report(
                m.LivenessReply(link.tag.worker_id, ProcessStatus.GONE, "it considers this process dead")
            )
        else:
            self._runtime.reactor.drop(link, "a peer sent an unexpected LivenessReply")

    def on_closed(self, link: Link, reason: str) -> None:
        liveness = self._liveness
        if link.incoming:
            peer: m.PeerHello | None = link.peer
            if peer is not None and self.incoming.get(peer.worker_id) is link:
                del self.incoming[peer.worker_id]
                liveness.lost(peer.worker_id, peer.endpoint, reason, peer.node_id)
        elif isinstance(link.tag, PeerChannel) and link.tag.link is link:
            channel = link.tag
            channel.link = None
            if link.error is not None:
                log.error("a peer refused this process: %s", link.error)
            liveness.lost(channel.worker_id, channel.endpoint, reason, again=lambda: self.reconnect(channel))
        self._runtime.run_effects()


def _wire_form(query: PeerQuery, number: int) -> m.ClientQuery:
    return m.ClientQuery(number, query.what, msgspec.structs.asdict(query))
