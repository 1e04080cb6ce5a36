"""A GCS client's connections: the link that serves it, and probes that look for the leader.

Role: shell, a part of `GcsClient`, under the reactor's lock. `leader_search.py` decides where and when to connect.

Rules
- The client searches while it has no link, or its head is a follower or silent. It keeps the link meanwhile: a follower
  serves watches and cached reads, and a silent head may only be slow. A timeout that is too short therefore costs an
  extra connection, never the service.
- A probe that reaches the leader replaces the link in one step. One that reaches a follower stays open for a while,
  because heads announce changes of the leader. It replaces a link that is silent, or behind what the client has seen.
- A head that stays silent is also dialled again: after an outage, a new connection is faster than TCP's backoff.
- A driver or worker with no request and no watch does not ping: a cluster has far more of them than nodes.
- An alias that leads to a follower is dialled again, since a load balancer may then choose another head.

Rejected: closing a silent link before another one works (on a slow or lossy network no connection lasts long enough).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from ftray.base.wire.handshake import ROLE_GCS
from ftray.base.wire.head_messages import GcsFollower, GcsHeads, GcsHello, GcsPing
from ftray.base.wire.messages import Message
from ftray.base.wire.reactor import Link, Reactor, Timer
from ftray.gcs.leader_search import NEVER_MS, LeaderSearch, LinkTimeouts

IDLE_PINGS = 4
"""A client with no pending request, or no other head to try, pings less often by this factor."""


class LinkCallbacks(Protocol):
    """The callbacks that the links need from the client."""

    seen: int

    def on_leader_found(self, link: Link, was_follower: bool) -> None:
        """This head is the leader. `was_follower`: it was a follower on this link and has received requests already."""

    def on_leader_lost(self) -> None:
        """The leader is lost."""

    def on_opened(self, link: Link) -> None:
        """A new, unused link has replaced the previous one."""

    def on_answer(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """A message that is not about the heads."""

    def on_all_heads(self, endpoints: Sequence[str]) -> None:
        """The endpoints of all heads, leader first."""

    def needs_link(self) -> bool:
        """Whether to reconnect when the link is lost."""

    def waits(self) -> bool:
        """Whether a reply is pending, so silence must be detected quickly."""


class _Probe:
    """A connection that does not serve the client yet."""

    __slots__ = ("greeted", "link", "open", "reached_ms", "role", "started_ms")

    def __init__(self, link: Link, now_ms: float) -> None:
        self.link = link
        self.started_ms = now_ms
        self.reached_ms = NEVER_MS
        """When the probe was first seen to have reached the head's machine. Until then the reactor retries it."""
        self.open = self.greeted = False
        self.role: GcsHeads | GcsFollower | None = None


class HeadLinks:
    """Keeps a client connected to the best head that it can reach."""

    def __init__(
        self, reactor: Reactor, endpoints: Sequence[str], client_id: bytes, node_id: bytes, owner: LinkCallbacks
    ) -> None:
        self._reactor = reactor
        self._client_id = client_id
        self._node_id = node_id
        self._owner = owner
        self.search = LeaderSearch(endpoints)
        self._timeouts = LinkTimeouts()
        # The client shares these three collections, so they are never replaced.
        self.failures: dict[str, str] = {}
        """Why each endpoint that was tried did not answer, or does not lead, since a leader last answered."""
        self.errors: dict[str, Exception] = {}
        """The error that closed the last link to each endpoint, if there was one."""
        self.closed_endpoints: set[str] = set()
        """The endpoints at which the last attempt to connect proved that nothing listens."""
        self.several = False
        """There are several heads."""
        self.own_endpoint = ""
        """The head in this process. It cannot be frozen while the client runs, so it is not pinged."""
        self.link: Link | None = None
        self.leads = False
        """The link's head is the leader. Assumed until the head reports otherwise."""
        self._closed = False
        self._linked_ms = 0.0
        self._follower_since_ms = 0.0
        self._revision = -1
        """The revision of the link's head, if it is a follower."""
        self.named_leader: str | None = None
        """The leader that the link's head named last; None before it has sent its role."""
        self._probes: dict[str, _Probe] = {}
        self._search_timer: Timer | None = None
        self._ping_timer: Timer | None = None
        self._ping_sent_ms: float | None = None
        self._received = False
        """A message has arrived since the last check for silence."""
        self._buffered_bytes = (0, 0)
        """The link's partial input and unsent output at that check."""
        self._silent_since_ms = NEVER_MS
        self._idle = False
        self._dormant = False
        """Pings have stopped until the next request or watch."""

    @property
    def open(self) -> bool:
        return self.link is not None

    @property
    def is_local(self) -> bool:
        """Whether the link is to the head in this process."""
        return self.link is not None and self.link.peer == self.own_endpoint

    def ready(self) -> bool:
        """Whether there is a link. If not, this starts to connect, and `on_opened` follows."""
        if self.link is None and self._search_timer is None and not self._probes:
            self._search()
        elif self._dormant:
            self._dormant = False
            self._ping_timer = self._reactor.call_later(0, self._check_silence)  # once the request has been sent
        return self.link is not None

    def close(self) -> None:
        self._closed = True
        self._stop_search()
        self._unlink("the client is closed")

    def answered(self, revision: int) -> None:
        """The head has answered a request at this revision."""
        self._revision = revision
        if self.failures and self.leads:
            self.failures.clear()
            self.errors.clear()
            self.closed_endpoints.clear()
            self.search.on_leader_found()

    def rename(self, client_id: bytes) -> None:
        """Reconnects under a new client id."""
        self._client_id = client_id
        self._stop_search()
        if self.link is not None:
            self._reactor.drop(self.link, "this client has a new id")

    def redirect(self, link: Link, hint: str) -> None:
        """The head has refused a command because it does not lead. Moves to the one that it names, or to the next."""
        self.search.on_follower(hint, ())
        self.on_closed(link, f"it is not the leader (its leader is {hint or 'nobody'})")

    # --- events -------------------------------------------------------------------------------------------------------

    def on_closed(self, link: Link, reason: str) -> None:
        self._fail(link.peer, reason, link.error)
        if link.refused:
            self.closed_endpoints.add(link.peer)
        if link is self.link:
            served = self.leads
            self._unlink(reason)
            if served:
                self._owner.on_leader_lost()
        else:
            self._probes.pop(link.peer, None)
        self._search()

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if link is not self.link:
            self._on_probe_message(self._probes[link.peer], message)
            return
        self._received = True
        self._silent_since_ms = NEVER_MS
        if type(message) is GcsHeads:
            self._on_leader(link, message, was_follower=True)
        elif type(message) is GcsFollower:
            self._on_follower(link, message)
            self._search()
        elif type(message) is not GcsPing:
            self._owner.on_answer(link, message, payload)
        elif self._ping_sent_ms is not None:
            now_ms = self._reactor.now_ms()
            self._timeouts.on_pong(now_ms - self._ping_sent_ms, now_ms - self._linked_ms)
            self._ping_sent_ms = None
        if self._probes and self.leads and link is self.link:
            self._stop_search()

    def _on_leader(self, link: Link, message: GcsHeads, was_follower: bool) -> None:
        self._stop_search()
        self._set_several()
        if message.endpoints:
            self.search.on_leader(link.peer, message.endpoints)
            self._owner.on_all_heads(self.search.endpoints)
        led, self.leads, self.named_leader = self.leads, True, link.peer
        self.answered(self._owner.seen)
        if not led:
            self._owner.on_leader_found(link, was_follower)

    def _on_follower(self, link: Link, message: GcsFollower) -> None:
        self._set_several()
        self.search.on_follower(message.leader, message.endpoints)
        if self.named_leader not in (None, message.leader):
            self.search.on_elected(message.leader)
        self.named_leader = message.leader
        self._revision = message.revision
        self.failures[link.peer] = f"{message.reason}; {message.leader} does" if message.leader else message.reason
        if self.leads:
            self.leads, self._follower_since_ms = False, self._reactor.now_ms()
            self._owner.on_leader_lost()

    def _on_probe_open(self, link: Link) -> None:
        probe = self._probes[link.peer]
        probe.open = True
        self._timeouts.on_handshake(self._reactor.now_ms() - probe.started_ms)
        self._search()

    def _on_probe_message(self, probe: _Probe, message: Message) -> None:
        if type(message) is GcsHeads:
            probe.role = message
            self._adopt(probe)
        elif type(message) is GcsFollower:
            probe.role = message
            self.search.on_follower(message.leader, message.endpoints)
            self.failures[probe.link.peer] = message.reason
            self._search()

    # --- the link -----------------------------------------------------------------------------------------------------

    def _adopt(self, probe: _Probe) -> None:
        """Makes an open probe the link."""
        link = probe.link
        served = self.leads
        del self._probes[link.peer]
        if self._is_replaceable(self._reactor.now_ms()):
            self._timeouts.on_replaced()
        self._unlink("another connection replaces it")
        self.link, self._linked_ms = link, self._reactor.now_ms()
        self._follower_since_ms = self._linked_ms
        self._greet(probe)
        self._check_silence()
        self._owner.on_opened(link)
        if served:
            self._owner.on_leader_lost()
        if link is not self.link:
            return  # A callback has closed the client.
        if isinstance(probe.role, GcsHeads):
            self._on_leader(link, probe.role, was_follower=False)
        elif probe.role is not None:
            self._on_follower(link, probe.role)
        else:
            self.leads = True
            self._owner.on_leader_found(link, False)

    def _unlink(self, reason: str) -> None:
        link, self.link = self.link, None
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        self._ping_timer = self._ping_sent_ms = self.named_leader = None
        self.leads = self._idle = self._dormant = False
        self._silent_since_ms = NEVER_MS
        if link is not None:
            link.close(reason)

    def _set_several(self) -> None:
        self.several = True
        if self._ping_timer is None:
            self._check_silence()

    def _check_silence(self) -> None:
        """Pings the head, and starts a search if the last ping is overdue: a frozen process keeps its connections."""
        link = self.link
        now_ms = self._reactor.now_ms()
        self._ping_timer = None
        self._dormant = False
        if link is None or self.is_local or not (self.several or (self._node_id and link.peer.startswith("tcp:"))):
            return
        if self._idle and self._ping_sent_ms is None and not self._owner.needs_link():
            self._idle = False
            self._dormant = True
            return
        # A large message in transit delays the pong, but shows that the head is there.
        (received, unsent), self._buffered_bytes = self._buffered_bytes, (link.decoder.pending_bytes, len(link.out))
        alive = self._received or self._buffered_bytes[0] > received or 0 < self._buffered_bytes[1] < unsent
        self._received = False
        self._idle = self.several and not (self._node_id or self._owner.waits())
        period_ms = self._timeouts.silence_ms * (IDLE_PINGS if self._idle or not self.several else 1)
        self._ping_timer = self._reactor.call_later(period_ms, self._check_silence)
        if self._ping_sent_ms is None:
            self._ping_sent_ms = now_ms
            link.send(GcsPing())
        elif alive:
            self._silent_since_ms = NEVER_MS
        else:
            self._silent_since_ms = min(self._silent_since_ms, now_ms)
            self.failures[link.peer] = f"it has not responded for {now_ms - self._ping_sent_ms:.0f} ms"
            self._search()

    def wait_for_answer(self) -> None:
        """A request was sent, so silence has to be noticed sooner."""
        if self._idle and self._ping_timer is not None:
            self._idle = False
            self._ping_timer.cancel()
            self._ping_timer = self._reactor.call_later(self._timeouts.silence_ms, self._check_silence)

    @property
    def silent(self) -> bool:
        """Whether the link's head has left a ping unanswered, and sent nothing since."""
        return self._silent_since_ms < NEVER_MS

    def _is_replaceable(self, now_ms: float) -> bool:
        return now_ms - self._silent_since_ms >= self._timeouts.replace_ms

    # --- the search ---------------------------------------------------------------------------------------------------

    @property
    def _searching(self) -> bool:
        if self.link is None:
            return not self._closed and bool(self._node_id or self._probes or self._owner.needs_link())
        return self.silent or not self.leads

    def _search(self) -> None:
        """Advances the probes and starts those that are due."""
        now_ms = self._reactor.now_ms()
        for endpoint in list(self._probes):
            if self._searching and endpoint in self._probes:
                self._advance(self._probes[endpoint], now_ms)
        self._cancel_search_timer()
        while self._searching:
            due_ms, endpoint = self._next_attempt(now_ms)
            if due_ms > now_ms:
                delay_ms = min(max(1.0, due_ms - now_ms), self._timeouts.no_leader_ms)
                self._search_timer = self._reactor.call_later(delay_ms, self._search)
                return
            self._dial(endpoint, now_ms)

    def _next_attempt(self, now_ms: float) -> tuple[float, str]:
        in_use = list(self._probes)
        waits_ms = [each.started_ms + self._timeouts.silence_ms for each in self._probes.values() if not each.open]
        if self.link is not None:
            may_be_balanced = not self.leads and self.search.is_alias(self.link.peer)
            if not (may_be_balanced or self._is_replaceable(now_ms)):
                in_use.append(self.link.peer)
            if not self.silent:
                waits_ms.append(self._follower_since_ms + self._timeouts.no_leader_ms)
        return self.search.next_attempt(in_use, max(waits_ms, default=now_ms))

    def _dial(self, endpoint: str, now_ms: float) -> None:
        self.several = self.several or sum(each.startswith("tcp:") for each in self.search.endpoints) > 1
        try:
            link = self._reactor.connect(endpoint, ROLE_GCS, self, on_open=self._on_probe_open)
        except (OSError, ValueError) as error:
            self._fail(endpoint, str(error), error)
            return
        link.peer = endpoint
        self._probes[endpoint] = _Probe(link, now_ms)

    def _advance(self, probe: _Probe, now_ms: float) -> None:
        endpoint = probe.link.peer
        role = probe.role
        if probe.open:
            if self._is_better(probe, now_ms):
                self._adopt(probe)
                return
            self._greet(probe)
        if probe.link.reached:
            probe.reached_ms = min(probe.reached_ms, now_ms)
        expired = now_ms - probe.reached_ms >= self._timeouts.probe_ms
        if isinstance(role, GcsFollower) and (expired or (role.leader and self.search.is_alias(endpoint))):
            self._drop_probe(endpoint, role.reason)
        elif expired:
            self._timeouts.on_probe_timeout()
            self._drop_probe(endpoint, f"it has not responded for {now_ms - probe.started_ms:.0f} ms")

    def _is_better(self, probe: _Probe, now_ms: float) -> bool:
        """Whether an open probe that has not found the leader should still replace the link."""
        role = probe.role
        if self.link is None:
            return True
        if not isinstance(role, GcsFollower):
            return probe.link.peer == self.link.peer and self._is_replaceable(now_ms)
        if self.silent:
            return not self.leads or not role.leader or self._is_replaceable(now_ms)
        return self._revision < max(self._owner.seen, 0) <= role.revision

    def _greet(self, probe: _Probe) -> None:
        if not probe.greeted:
            probe.greeted = True
            probe.link.send(GcsHello(self._client_id, self._node_id))

    def _drop_probe(self, endpoint: str, reason: str) -> None:
        self._probes.pop(endpoint).link.close(reason)
        self._fail(endpoint, reason, None)

    def _fail(self, endpoint: str, reason: str, error: Exception | None) -> None:
        self.search.on_failed(endpoint, self._reactor.now_ms())
        self.failures[endpoint] = reason
        self.errors.pop(endpoint, None)
        self.closed_endpoints.discard(endpoint)
        if error is not None:
            self.errors[endpoint] = error.with_traceback(None)  # which would keep the frames of a waiting task

    def _cancel_search_timer(self) -> None:
        if self._search_timer is not None:
            self._search_timer.cancel()
            self._search_timer = None

    def _stop_search(self) -> None:
        self._cancel_search_timer()
        while self._probes:
            self._probes.popitem()[1].link.close("the leader search has ended")
