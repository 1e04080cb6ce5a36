"""The GCS server: handles commands, reads, watches and heartbeats from clients.

Role: shell. One object on a head node's reactor. It passes commands to the replica, serves reads and watches from its
state (`serving.py`), and runs the managers while the replica leads (`leader.py`).

Rules
- One reactor batch is one **turn**. Commands are proposed on arrival and executed with one sync; then the managers plan
  until they have nothing to commit; then reads are answered. So no reply is sent before its command is durable, and a
  client reads its own writes.
- A protocol error closes only that client's link. An internal error fails only its link or turn, and not the head: the
  same command or record would end one leader after another.
- A node declared dead gets `NodeFenced` on its current link, and whenever it makes contact again.
- The server never waits for a slow client: watcher backlogs are bounded, and oversized replies are refused.
- With several heads, clients go to the leader, which serves everything. Their writes are visible there at once, and
  raylets are linked to the head that runs the managers. A follower reports its role and the leader (or why there is
  none), again on each change. It serves watches and cached reads, and drops other requests.
- Reads are fresh unless marked as cached: the replica first confirms that it still leads, once per turn.

Rejected: a sync per command (at most 6,000 a second, against 50,000 batched); answering fresh reads on arrival (a
client would miss its own write); followers that reject clients (nothing was served without a leader, though any head
has enough state); spreading clients over all heads (each would see its own writes a hop later).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Protocol

from ftray.base.config import Config
from ftray.base.wire.group_messages import BundlesHeld
from ftray.base.wire.handshake import ROLE_GCS
from ftray.base.wire.head_messages import GcsFollower, GcsHeads, GcsPing
from ftray.base.wire.internal_errors import FailsAlone
from ftray.base.wire.messages import (
    GcsCommand,
    GcsHeartbeat,
    GcsHello,
    GcsRead,
    GcsUnwatch,
    GcsWatch,
    Message,
    NodeFenced,
)
from ftray.base.wire.reactor import Handler, Link, Reactor, Timer
from ftray.base.wire.tokens import VIEWER_REFUSAL
from ftray.exceptions import ProtocolError
from ftray.gcs import viewer_reads
from ftray.gcs.codec import encode_result
from ftray.gcs.leader import Leader
from ftray.gcs.replica import Replica, ReplicaClosedError
from ftray.gcs.serving import Client, ReadService
from ftray.gcs.state.commands import MarkNodeDead, decode_command
from ftray.gcs.state.errors import CommandError, GcsError
from ftray.gcs.state.requests import Request
from ftray.gcs.state.sessions import CLIENT_ID_BYTES_MAX
from ftray.gcs.state.tables import Change, Code, NodeRecord, NodeState, Result
from ftray.gcs.watchers import CATCH_UP_MS

log = logging.getLogger("ftray.gcs")

FLUSHES_MAX = 20
"""Maximum rounds of manager commands per turn; the rest runs after other work."""


class Heads(Protocol):
    """The server's view of the heads, if there are several (`raft_host.py`)."""

    def endpoints(self) -> tuple[str, ...]:
        """The endpoints of all heads."""

    def why_no_leader(self) -> str:
        """Describes which heads are reachable."""

    def beat(self) -> bool:
        """Sends heartbeats if this head is an idle leader. False if a full turn is needed instead."""

    def failed(self, error: Exception) -> None:
        """The replica has stopped."""


class GcsObserver:
    """Receives what a head knows beyond its tables, once it is passed to `GcsServer.observe`."""

    def on_leading(self, leader: Leader | None) -> None:
        """Gets the managers when this head starts to lead, and None when it stops."""

    def on_leader(self, endpoint: str) -> None:
        """This head, or another of several, leads; '' if none does. It may be repeated."""

    def on_suspect(self, node_id: bytes) -> None:
        """On the leader: the node's heartbeats are late."""

    def on_heartbeat(self, node_id: bytes) -> None:
        """On the leader: a live node has sent a heartbeat."""


class GcsServer(FailsAlone):
    """Serves GCS clients from one replica. Everything runs under `reactor.lock`."""

    def __init__(self, reactor: Reactor, replica: Replica, config: Config, heads: Heads | None = None) -> None:
        self.reactor = reactor
        self.replica = replica
        self.config = config
        self.heads = heads
        self._observers: list[GcsObserver] = []
        limit = lambda: self.config.output_backlog_bytes_max  # noqa: E731  (the cluster's settings may come later)
        self.serving = ReadService(reactor, replica, limit, heads is not None, self._when_confirmed)
        self.watchers = self.serving.watchers
        self.loads: dict[bytes, dict[str, float]] = {}
        """The available resources that each live node last reported."""
        self._links: dict[Link, None] = {}
        self._nodes: dict[bytes, Link] = {}
        self._reads: list[tuple[Link, GcsRead | None]] = []
        """Reads to confirm. None stands for `ReadService.on_confirmed`."""
        self._leader: Leader | None = None
        self._iteration_due = self._iterating = False
        self._tick_timer: Timer | None = None
        self._tick_due_ms = 0.0
        self._closed = False
        self._confirmed: list[tuple[Link, GcsRead | None]] = []
        """Reads that may be answered at the end of this turn."""
        self._announced_leader: str | None = ""
        """The leader last announced to clients, or why there is none. None forces an announcement."""
        self._announced_heads: tuple[str, ...] = ()
        self._unsubscribers = (replica.on_change(self._on_changes), replica.on_reset(self._on_reset))
        self.wake()

    def observe(self, observer: GcsObserver) -> None:
        self._observers.append(observer)

    def accept(self, link: Link) -> Handler | None:
        """For `Reactor.listen`: serves links with the role of a GCS client."""
        if link.role != ROLE_GCS or self._closed:
            return None
        self._links[link] = None
        return self

    def close(self) -> None:
        """Stops serving and closes the links, but not the replica. Idempotent."""
        if self._closed:
            return
        self._closed = True
        for end in self._unsubscribers:
            end()
        self._end_leader()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        for link in list(self._links):
            link.close("the GCS is stopping")
            self.serving.forget(link, link.peer)
        self._links.clear()
        self._nodes.clear()

    def status(self) -> dict[str, Any]:
        """For the CLI: the leader, the client count, why each pending actor waits, and `ReadService.status`."""
        state = self.replica.state
        leader = self._leader
        actors = {} if leader is None else _reasons(state.store.actors, leader.actors.pending_reason)
        groups = {} if leader is None else _reasons(state.store.placement_groups, leader.groups.pending_reason)
        return {
            "leads": self.replica.is_leader,
            "leader": self.replica.leader_hint,
            "revision": state.revision,
            "clients": len(self._links),
            "connected_nodes": sorted(node_id.hex() for node_id in self._nodes),
            "available": {node_id.hex(): dict(load) for node_id, load in self.loads.items()},
            "silent_nodes": [] if leader is None else sorted(node_id.hex() for node_id in leader.health.suspects()),
            "pending_actors": actors,
            "pending_placement_groups": groups,
            **self.serving.status(),
        }

    # --- messages -----------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        client = link.peer
        if client is None:
            self._on_hello(link, message)
            return
        match message:
            case GcsRead() if link.is_viewer and not viewer_reads.may_read(message):
                self._reply(link, message.request, Result(Code.INVALID, VIEWER_REFUSAL, self.replica.state.revision))
            case GcsWatch():
                self.serving.watch(link, client, message)
            case GcsUnwatch():
                self.serving.unwatch(link, client, message)
            case GcsRead() if message.cached and message.named is None and self.heads is not None:
                self.serving.read_cached(link, client, message)
            case GcsCommand() | GcsRead() | GcsHeartbeat() | BundlesHeld() if not self._serves_everything:
                pass  # the client has been redirected, and resends everything to the leader
            case GcsCommand():
                self._on_command(link, client, message, payload)
            case GcsRead():
                self._when_confirmed(link, message)
            case GcsHeartbeat():
                self._on_heartbeat(link, client, message)
            case GcsPing() if message.wanted is not None:
                if self._leader is not None:
                    link.send(self._leader.describe_loads(message.wanted, self.loads))
            case GcsPing():
                link.send(message)
            case BundlesHeld():
                self._update_leadership()  # the managers may not exist yet
                if self._leader is not None and client.node_id:
                    self._leader.on_bundles_held(client.node_id, message)
            case _:
                raise ProtocolError(f"{type(message).__name__} is not a message to the GCS")

    def _on_hello(self, link: Link, message: Message) -> None:
        if not isinstance(message, GcsHello) or not message.client_id:
            raise ProtocolError("a link to the GCS must begin with GcsHello and a client id")
        if len(message.client_id) > CLIENT_ID_BYTES_MAX:
            raise ProtocolError(f"a client id of {len(message.client_id)} bytes, more than {CLIENT_ID_BYTES_MAX}")
        link.peer = Client(link, message.client_id, message.node_id)
        link.peer.is_unknown_node = bool(message.node_id) and self.replica.state.node(message.node_id) is None
        if self.heads is not None:
            link.send(self._role())
            if not self.replica.is_leader:
                return
        if link.peer.node_id:
            former = self._nodes.get(message.node_id)
            self._nodes[message.node_id] = link
            if former is not None:
                former.close("the node has reconnected")
                self._forget(former)
            if self._leader is not None:
                self._leader.on_node_connected(message.node_id)

    @property
    def _serves_everything(self) -> bool:
        return self.heads is None or self.replica.is_leader

    def _role(self) -> GcsHeads | GcsFollower:
        """The message that tells clients whether this head leads, and if not, which does."""
        heads = self.heads
        state = self.replica.state
        assert heads is not None
        if self.replica.is_leader:
            return GcsHeads(heads.endpoints())
        leader = self._known_leader()
        reason = "this head does not lead the cluster" if leader else heads.why_no_leader()
        return GcsFollower(leader, reason, state.revision if self.serving.has_caught_up(0) else -1, heads.endpoints())

    def _known_leader(self) -> str:
        """The head that leads; '' if none is known."""
        own = str(getattr(self.replica, "endpoint", ""))
        hint = self.replica.leader_hint
        if self.replica.is_leader:
            return own
        return "" if hint == own else hint

    def _on_command(self, link: Link, client: Client, message: GcsCommand, payload: bytes | bytearray) -> None:
        reply = partial(self._reply, link, message.request)
        if client.node_id and not client.leaves:
            client.leaves = _is_own_death(payload, client.node_id)
        if self.replica.is_leader:
            try:
                self.replica.propose(Request(client.client_id, message.sequence, bytes(payload)), reply)
                self.wake()
                return
            except ReplicaClosedError:
                pass
        reply(Result(Code.NOT_LEADER, "this head does not lead the cluster", self.replica.state.revision))

    def _reply(self, link: Link, request: int, result: Result) -> None:
        hint = self.replica.leader_hint if result.code is Code.NOT_LEADER else ""
        link.send(*encode_result(request, result, hint))

    # --- nodes --------------------------------------------------------------------------------------------------------

    def _on_heartbeat(self, link: Link, client: Client, message: GcsHeartbeat) -> None:
        if message.node_id != client.node_id:
            raise ProtocolError("a heartbeat for a node that this link does not belong to")
        leader = self._leader
        if leader is None or leader.on_heartbeat(client.node_id, message.available, message.avoided):
            for observer in self._observers:
                observer.on_heartbeat(client.node_id)
            if self.loads.get(client.node_id) != message.available:
                self.loads[client.node_id] = message.available
                self.wake()  # work that waits for resources may fit now
            return
        node = self.replica.state.node(client.node_id)
        if node is not None and node.state is NodeState.DEAD:
            self._fence(link, node)

    def _on_suspect(self, node_id: bytes) -> None:
        for observer in self._observers:
            observer.on_suspect(node_id)

    def announce_stop(self) -> None:
        """Tells the nodes that are connected to this head that the cluster stops for good."""
        for link in self._links:  # This head may already have lost its majority.
            if link.peer is not None and link.peer.node_id:
                link.send(NodeFenced("the cluster was stopped", cluster_stops=True))

    def _fence(self, link: Link, node: NodeRecord) -> None:
        cause = node.cause.reason if node.cause is not None else ""
        link.send(NodeFenced(f"node {node.node_id.hex()} was declared dead: {cause or 'no reason is known'}"))
        link.close("its node was declared dead")
        self._forget(link)

    def on_closed(self, link: Link, reason: str) -> None:
        self._forget(link)

    def _forget(self, link: Link) -> None:
        """The link is closed."""
        self._links.pop(link, None)
        client = link.peer
        self.serving.forget(link, client)
        if client is None:
            return
        if client.node_id and self._nodes.get(client.node_id) is link:
            del self._nodes[client.node_id]
            if self._leader is not None and not self._closed:
                self._leader.on_node_closed(client.node_id)

    # --- turns --------------------------------------------------------------------------------------------------------

    def _when_confirmed(self, link: Link, read: GcsRead | None) -> None:
        self._reads.append((link, read))
        self.wake()

    def wake(self) -> None:
        """Schedules a turn at the end of this reactor batch."""
        if not self._iteration_due and not self._closed:
            self._iteration_due = True
            self.reactor.call_later(0, self._iterate)

    def _iterate(self) -> None:
        self._iteration_due = False
        if self._closed:
            return
        self._iterating = True
        try:
            self._run_iteration()
        finally:
            self._iterating = False
            self._schedule_tick()  # not earlier: new input is due at once, and is handled by the end of the turn

    def _run_iteration(self) -> None:
        self._update_leadership()
        if self._reads:
            self._confirm_reads()
        self._flush()
        self._update_leadership()
        for _ in range(FLUSHES_MAX):
            if self._leader is None or not self._leader.plan():
                break
            self._flush()
            self._update_leadership()
        else:
            self.wake()
        self.serving.answer_deferred()
        reads, self._confirmed = self._confirmed, []
        for link, read in reads:
            if read is not None:
                self.serving.answer(link, read)
            elif not link.closed:
                self.serving.on_confirmed(link)
        if self.heads is not None:
            self._notify_clients()

    def _confirm_reads(self) -> None:
        reads, self._reads = self._reads, []
        try:
            self.replica.confirm(partial(self._reads_confirmed, reads))
        except ReplicaClosedError:
            self._reads_confirmed(reads, False)

    def _reads_confirmed(self, reads: list[tuple[Link, GcsRead | None]], fresh: bool) -> None:
        if fresh or self.heads is None:  # a single replica still serves reads after its disk has failed
            self._confirmed += reads
            if not self._iterating:
                self.wake()
            return
        role = self._role()
        for link in dict.fromkeys(link for link, _ in reads):
            link.send(role)
        for link, read in reads:
            if read is not None and read.cached and not link.closed:  # the record may reach a follower too
                self.serving.read_cached(link, link.peer, read)
        self._announced_leader = None  # if it still leads, clients are notified and retry

    def _notify_clients(self) -> None:
        """Notifies clients when the leader, the membership, or the reason for having no leader changes."""
        heads = self.heads
        leads = self.replica.is_leader
        leader = self._known_leader()
        assert heads is not None
        known = leader or heads.why_no_leader()  # clients stay connected, so they need updates of the reason too
        changed = known != self._announced_leader
        if not changed and not (leads and heads.endpoints() != self._announced_heads):
            return
        self._announced_leader, self._announced_heads = known, heads.endpoints()
        if changed:
            for observer in self._observers:
                observer.on_leader(leader)
        if changed and leads:
            self.serving.forget_waits()  # clients resend their reads: a leader can report absent keys
        role = self._role()
        for link in self._links:
            if link.peer is not None:
                link.send(role)
                if leads and link.peer.watcher.unconfirmed_keys:
                    self._when_confirmed(link, None)

    def _flush(self) -> None:
        try:
            self.replica.flush()
        except GcsError as error:
            if self.heads is not None:  # a full disk does not raise here
                self.heads.failed(error)
                return
            # The clients have their replies. A full disk may recover; a failed disk has closed the replica.
            log.error("commands could not be made durable: %s", error)
        except Exception as error:  # a bug: close the links so that clients retry instead of hanging
            self.reactor.internal_error("the GCS replica", error, self)
            if self.heads is not None:
                self.heads.failed(error)
            for link in list(self._links):
                link.close("the GCS failed")
                self._forget(link)

    def _update_leadership(self) -> None:
        leads = self.replica.is_leader
        self.watchers.follows = not leads
        if leads and self._leader is None:
            if self.heads is not None:  # raylets that are already connected
                self._nodes |= {link.peer.node_id: link for link in self._links if link.peer and link.peer.node_id}
            self._leader = Leader(
                self.reactor,
                self.replica,
                self.config,
                self._send_to_node,
                self.wake,
                self._on_suspect,
                self._nodes.__contains__,
            )
            for node_id in self._nodes:
                self._leader.on_node_connected(node_id)
            if self.heads is not None:
                self._notify_clients()  # before the managers send anything: raylets drop a follower's requests
            for observer in self._observers:
                observer.on_leading(self._leader)
        elif not leads:
            self._end_leader()
            if self.heads is not None:
                self._nodes.clear()  # they go to the next leader
                self.loads.clear()

    def _end_leader(self) -> None:
        leader, self._leader = self._leader, None
        if leader is not None:
            leader.end()
            for observer in self._observers:
                observer.on_leading(None)

    def _tick(self) -> None:
        self._tick_timer = None
        if self._closed:
            return
        if self.serving.has_caught_up(0):
            self.watchers.catch_up(self.replica.state)
        if self._iteration_due:
            return
        if self._leader is not None and self._is_idle(self._leader) and self.heads is not None and self.heads.beat():
            self._schedule_tick()
        else:
            self._iterate()  # timers come last in a batch, so this is its end

    def _is_idle(self, leader: Leader) -> bool:
        """Whether no pending work needs a turn."""
        return not self._reads and not self.watchers.has_lagging and self.reactor.now_ms() < leader.next_wake_ms()

    def _schedule_tick(self) -> None:
        if self._closed:
            return
        now_ms = self.reactor.now_ms()
        due_ms = min(now_ms + self.config.node_late_ms / 5.0, self.replica.next_wake_ms())
        if self._leader is not None:
            due_ms = min(due_ms, self._leader.next_wake_ms())
        if self.watchers.has_lagging:
            due_ms = min(due_ms, now_ms + CATCH_UP_MS)
        if self._tick_timer is not None:
            if self._tick_due_ms <= due_ms:
                return  # an early tick costs less than a new timer in each turn
            self._tick_timer.cancel()
        self._tick_due_ms = due_ms
        self._tick_timer = self.reactor.call_later(max(1.0, due_ms - now_ms), self._tick)

    def _send_to_node(self, node_id: bytes, message: Message, payload: bytes) -> None:
        link = self._nodes.get(node_id)
        if link is not None:
            link.send(message, payload)

    # --- the state ----------------------------------------------------------------------------------------------------

    def _on_changes(self, changes: Sequence[Change]) -> None:
        self.serving.publish(changes)
        if self._leader is not None:
            self._leader.on_changes(changes)
        for change in changes:
            if isinstance(change.record, NodeRecord) and change.record.state is NodeState.DEAD:
                self.loads.pop(change.key, None)
                link_of_node = self._nodes.pop(change.key, None)
                if link_of_node is not None and not link_of_node.peer.leaves:
                    self._fence(link_of_node, change.record)

    def _on_reset(self) -> None:
        """The state was replaced, as on a follower. Discards everything derived from the old one."""
        self._end_leader()
        self.serving.reset()


def _reasons(ids: Iterable[bytes], reason_of: Callable[[bytes], str]) -> dict[str, str]:
    return {each.hex(): reason for each in ids if (reason := reason_of(each))}


def _is_own_death(payload: bytes | bytearray, node_id: bytes) -> bool:
    """Whether the command marks the sending raylet's own node as dead."""
    if node_id not in payload:
        return False
    try:
        command = decode_command(bytes(payload))
    except CommandError:
        return False
    return isinstance(command, MarkNodeDead) and command.node_id == node_id
