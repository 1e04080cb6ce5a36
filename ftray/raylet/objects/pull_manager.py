"""The pull manager: fetches remote objects for local clients, and serves local objects to other nodes.

Role: shell between the store (`store_service.py`), the pull order (`store/pull_queue.py`) and the transfer tasks
(`transfers.py`). Under the reactor's lock. Fetching and sending are ordinary store clients with their own pins.

    PinObjects ──► missing here ──► queued ──► space in the store ──► transfer ──► sealed ──► pinned for the client

Rules
- Space for the whole object is allocated before the transfer. If memory has none, it goes to a file.
- A fetched object is an evictable copy, since the primary stays in place. It is held until all waiters have pinned it.
  So are a request's copies that were already here, since fetching the others would evict them. Each hold is a pin of
  its own: an object may be freed and fetched again while it is held, so a count by id would miss a generation.
- In a broadcast of a large object, each machine forwards chunks while the rest arrives (`store/broadcast.py`). If a
  sender dies, the transfer resumes from any node with a complete copy.
- A node remembers which nodes fetched an object from it, and forwards the owner's free to them. So the owner need not
  track copies.
- Nothing is fetched from a dead or suspect node. A failed pull is reported with its cause; the owner decides whether
  the object is lost, reconstructed or worth waiting for.

Rejected: a table of all copies at the owner (one message per copy, although lookups are rare).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from ftray.base import system
from ftray.base.dicts import drop_group
from ftray.base.ids import short, short_object
from ftray.base.wire import messages as m
from ftray.base.wire.messages import LeaseDemand, Message
from ftray.base.wire.node_messages import CopiesFreed, PromoteCopies
from ftray.base.wire.reactor import Handler, Link, Reactor
from ftray.base.wire.store_messages import (
    EVERYWHERE,
    EXISTS,
    IN_FILE,
    NO_COPY,
    UNREACHABLE,
    ObjectsPrefetched,
    PrefetchObjects,
    RemoteLocation,
    ReplicateObjects,
)
from ftray.exceptions import ProtocolError
from ftray.raylet.base.clients import Client
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.base.traces import Traces
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.objects.copy_search import Copy
from ftray.raylet.objects.partial_object import Fetch
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import PullFailure, StoreService
from ftray.raylet.objects.transfers import Fetched, Incoming, Redirect, Requested, Sent, Source, Transfers
from ftray.store.broadcast import BROADCAST_BYTES, Requesters
from ftray.store.pull_queue import AHEAD, ARGUMENT, GET, Pull, PullQueue
from ftray.store.spill_io import FULL_ERRORS

log = logging.getLogger("ftray.raylet")

STORE_SHARE = 4
"""Pulls in progress may take the store size divided by this."""
SENT_MAX = 10_000
"""At this many sent objects on record, those no longer in the store are pruned."""


class InternalClient:
    """An internal store client, whose replies go to `on_reply`. It has no unused pins to release under pressure."""

    job_id = b""
    driver = False

    def __init__(self, name: bytes, store: StoreService, on_reply: Callable[[Any], None]) -> None:
        self.worker_id = name
        self.pid = system.getpid()
        self.link: Any = self
        self._store = store
        self._on_reply = on_reply

    def send(self, message: Message) -> None:
        if isinstance(message, m.StorePressure):
            self._store.release(self.link, m.ReleaseObjects((), message.request))
        else:
            self._on_reply(message)


class _Request(msgspec.Struct, eq=False):
    """A wait for objects that are not all local. `done` is called when each has arrived or is lost."""

    client: Client
    done: Callable[[dict[bytes, PullFailure]], None]
    missing: dict[bytes, None] = {}
    fetched: list[bytes] = []
    """Copies that are here, and are held until the others have arrived."""
    lost: dict[bytes, PullFailure] = {}


class _Receiving(msgspec.Struct, eq=False):
    """An object being received into memory, which `readers` nodes read meanwhile. `held`: it is complete, and the
    last of them releases the pin of its creation."""

    fetch: Fetch
    readers: int = 0
    held: bool = False


class _Sending(msgspec.Struct, eq=False):
    """An object being sent to another node. `arriving`: it is still being received here."""

    object_id: bytes
    requesters: Requesters
    near: bool
    arriving: _Receiving | None = None

    def __post_init__(self) -> None:
        self.requesters.sends += not self.near


def check_positions(positions: Collection[int], object_ids: tuple[bytes, ...]) -> None:
    if min(positions) < 0 or max(positions) >= len(object_ids):
        raise ProtocolError("a message has a location for an object that it does not list")


class PullManager:
    """This node's incoming and outgoing object transfers. `demand` gets a lease demand whose arguments are here.
    `on_taken_over(object_id, owner)` is called when a fetched copy has become a primary one."""

    def __init__(
        self,
        reactor: Reactor,
        node_id: bytes,
        status: NodeStatus,
        traces: Traces,
        peers: PeerNodes,
        store: StoreService,
        copies: RemoteCopies,
        transfers: Transfers,
        demand: Callable[[Client, LeaseDemand], None],
        on_taken_over: Callable[[bytes, bytes], None],
    ) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._status = status
        self._traces = traces
        self._peers = peers
        self._store = store
        self._copies = copies
        self._demand = demand
        self._queue = PullQueue(store.arena.size_bytes // STORE_SHARE)
        self._places: dict[bytes, RemoteLocation] = {}
        self._requests: dict[bytes, dict[_Request, None]] = {}
        """The pending requests, by client."""
        self._fetching: dict[int, bytes] = {}
        """Pull number -> the object that awaits space or is being fetched."""
        self._numbers: dict[bytes, int] = {}
        self._disk_failed_ms: dict[bytes, float] = {}
        """By object, when writing its file first failed."""
        self._on_taken_over = on_taken_over
        self.deferred_demands: dict[tuple[bytes, int], _Request] = {}
        """Lease demands that wait for arguments, by client and class."""
        self._number = 0
        self._starting = False
        self._fetcher: Any = InternalClient(b"fetched", store, self._on_created)
        self._sender: Any = InternalClient(b"sent", store, self._on_pinned)
        self._requested: dict[int, Requested] = {}
        self._sending: dict[int, _Sending] = {}
        self._requesters: dict[bytes, Requesters] = {}
        """Object -> the nodes that have requested it here."""
        self._requesters_max = SENT_MAX
        self._arriving: dict[bytes, _Receiving] = {}
        self.transfers = transfers

    def usage(self) -> dict[str, int]:
        """For the CLI: the numbers of outgoing and incoming objects, and the bytes sent."""
        return {
            "sending": len(self._sending),
            "fetching": len(self._fetching),
            "sent_bytes_total": self.transfers.sent_bytes_total,
        }

    # --- local clients -----------------------------------------------------------------------------------------------

    def pin(self, client: Client, message: m.PinObjects) -> None:
        """Pins objects for a client, fetching remote ones first."""
        if not message.elsewhere:
            self._store.pin(client, message)
            return
        check_positions(message.elsewhere, message.object_ids)
        wanted = {message.object_ids[position]: place for position, place in message.elsewhere.items()}
        request = _Request(client, lambda lost: self._store.pin(client, message, lost))
        if not self._wait(request, wanted, ARGUMENT if message.arguments else GET):
            self._store.pin(client, message)

    def fetch_arguments(self, client: Client, message: LeaseDemand) -> bool:
        """Fetches a lease demand's arguments, and defers the demand until they arrive. False if there is no wait. A
        later demand for the same class replaces it."""
        key = (client.worker_id, message.class_id)
        former = self.deferred_demands.pop(key, None)
        waits = False
        # Arguments that exceed the store would not stay until the task starts: its worker fetches them.
        if message.want and sum(place.size for place in message.arguments.values()) <= self._store.arena.size_bytes:

            def done(lost: dict[bytes, PullFailure]) -> None:
                del self.deferred_demands[key]
                self._demand(client, replace(message, arguments={}))

            request = _Request(client, done)
            waits = self._wait(request, message.arguments, ARGUMENT)
            if waits:
                self.deferred_demands[key] = request
        if former is not None:
            self._cancel(former)
        return waits

    def prefetch(self, client: Client, message: PrefetchObjects) -> None:
        """Prefetches objects to this node for a local or remote client."""

        def done(lost: dict[bytes, PullFailure]) -> None:
            reasons = {object_id: failure.why for object_id, failure in lost.items()}
            unreachable = tuple(object_id for object_id, failure in lost.items() if failure.code == UNREACHABLE)
            client.link.send(ObjectsPrefetched(message.request, reasons, unreachable=unreachable))

        if not self._wait(_Request(client, done), message.objects, AHEAD):
            done({})

    def fetch_second_copies(self, client: Client, message: ReplicateObjects) -> None:
        """Fetches second copies for a local owner, unless that would cause spilling."""
        share = self._reactor.config.spill_threshold_percent / 100 - self._store.used_share
        if sum(place.size for place in message.objects.values()) <= share * self._store.arena.size_bytes:
            self._wait(_Request(client, lambda lost: None), message.objects, AHEAD)

    def _wait(self, request: _Request, wanted: Mapping[bytes, RemoteLocation], urgency: int) -> bool:
        """Starts pulls for the missing objects. False if none is missing."""
        request.missing = {object_id: None for object_id in wanted if not self._store.has(object_id)}
        if not request.missing:
            return False
        self._requests.setdefault(request.client.worker_id, {})[request] = None
        request.fetched = [object_id for object_id in wanted if self._hold(object_id)]
        for object_id in tuple(request.missing):
            place = self._places.setdefault(object_id, wanted[object_id])
            self._queue.want(object_id, place.node_id, place.size, urgency, request)
        self._reactor.call_later(0, self._start_pulls)  # not before the caller knows that it waits
        return True

    def take_over(self, objects: Mapping[bytes, RemoteLocation], done: Callable[[bytes, str], None]) -> None:
        """Fetches objects and makes their copies here primary, unless they are freed meanwhile. `done` gets each id
        with an error or ''."""

        def taken(object_id: bytes, lost: dict[bytes, PullFailure]) -> None:
            why = lost[object_id].why if lost else "that node is draining" if self._status.draining else ""
            done(object_id, why if why or self._store.promote(object_id) else "it was freed")
            self._on_taken_over(object_id, objects[object_id].owner)

        for object_id, place in objects.items():
            request = _Request(self._fetcher, partial(taken, object_id))
            if not self._wait(request, {object_id: place}, AHEAD):
                taken(object_id, {})

    def needed_nodes(self) -> list[bytes]:
        """The sources of the pulls in progress, whose silence must be noticed."""
        return [self._places[object_id].node_id for object_id in self._fetching.values()]

    def requesters_of(self, object_id: bytes) -> Collection[bytes]:
        """Nodes that may have a copy from here."""
        requesters = self._requesters.get(object_id)
        return requesters.everybody() if requesters is not None else ()

    def on_client_gone(self, client: Client) -> None:
        """Cancels a dead client's pulls, unless others want them too."""
        for request in list(self._requests.get(client.worker_id, ())):
            self._cancel(request)
        drop_group(self.deferred_demands, client.worker_id)

    def _cancel(self, request: _Request) -> None:
        if self._forget(request):
            for object_id in request.missing:
                if self._queue.give_up(object_id, request):
                    self.transfers.cancel(self._numbers.get(object_id, 0))
            self._release_holds(request)

    def _forget(self, request: _Request) -> bool:
        requests = self._requests.get(request.client.worker_id, {})
        if request not in requests:
            return False
        del requests[request]
        if not requests:
            del self._requests[request.client.worker_id]
        return True

    def free(self, client: Client, message: m.FreeObjects) -> None:
        """Frees objects for their local owner."""
        object_ids: Collection[bytes] = message.object_ids
        by_node: dict[bytes, list[bytes]] = {}
        others = self._peers.alive
        for position, node_id in message.nodes.items():
            by_node.setdefault(node_id, []).append(message.object_ids[position])
        if everywhere := by_node.pop(EVERYWHERE, None):
            object_ids = dict.fromkeys((*object_ids, *self._store.with_other_values(everywhere)))
            for node_id in others:
                self._peers.send(node_id, CopiesFreed(client.worker_id, tuple(everywhere), all_values=True))
        self._trace_freed(object_ids)
        self._free_here(client.worker_id, object_ids)
        self._copies.drop([x for node_id, ids in by_node.items() if node_id not in others for x in ids])
        self._forward_free(client.worker_id, by_node, object_ids)

    def on_freed(self, message: CopiesFreed) -> None:
        """Frees objects of a remote owner, as reported by a peer."""
        owner = message.owner
        if message.only_primary:
            self._free_here(owner, message.object_ids, only_primary=True)
            return
        object_ids = self._store.with_other_values(message.object_ids) if message.all_values else message.object_ids
        self._trace_freed(object_ids)
        self._free_here(owner, object_ids)
        self._forward_free(owner, {}, object_ids)

    def _free_here(self, owner: bytes, object_ids: Collection[bytes], only_primary: bool = False) -> None:
        """Frees objects on this node, and ends their take-overs, which would leave a primary that nothing frees."""
        if pulls := self._queue.pulls:
            for object_id in [x for x in object_ids if x in pulls]:
                for request in list(pulls[object_id].wanted_by) if object_id in pulls else ():
                    if isinstance(request, _Request) and request.client is self._fetcher:
                        self._cancel(request)
                        request.done({object_id: PullFailure(NO_COPY, "it was freed")})
        self._store.free(owner, object_ids, only_primary)

    def _trace_freed(self, object_ids: Iterable[bytes]) -> None:
        if self._traces.jobs:
            for object_id in object_ids:
                self._traces.freed(object_id)

    def _forward_free(self, owner: bytes, by_node: dict[bytes, list[bytes]], object_ids: Iterable[bytes]) -> None:
        if self._requesters:
            for object_id in object_ids:
                requesters = self._requesters.pop(object_id, None)
                for node_id in sorted(requesters.everybody()) if requesters is not None else ():
                    by_node.setdefault(node_id, []).append(object_id)
        for node_id, ids in by_node.items():
            self._peers.send(node_id, CopiesFreed(owner, tuple(ids)))

    def find(self, client: Client, message: m.FindCopies) -> None:
        """Finds any copy of objects that their owner cannot read at the known location, and makes it primary."""
        own = self._node_id
        store = self._store
        found = {i: own for i, x in enumerate(message.object_ids) if store.promote(x)}
        sizes = {position: store.table.size_of(message.object_ids[position]) for position in found}
        left = {x: position for position, x in enumerate(message.object_ids) if position not in found}

        def searched(where: dict[bytes, Copy], unanswered: tuple[bytes, ...]) -> None:
            by_node: dict[bytes, list[bytes]] = {}
            for object_id, (node_id, size) in where.items():
                found[left[object_id]] = node_id
                sizes[left[object_id]] = size
                by_node.setdefault(node_id, []).append(object_id)
            for node_id, ids in by_node.items():
                self._peers.send(node_id, PromoteCopies(tuple(ids)))
            client.link.send(m.CopiesFound(message.request, found, unanswered, sizes))

        if left:
            self._copies.find(tuple(left), searched, message.origins)
        else:
            searched({}, ())

    # --- fetching ----------------------------------------------------------------------------------------------------

    def _start_pulls(self) -> None:
        if self._starting:
            return  # pulls from an unreachable node end at once, and thousands of them must not recurse
        self._starting = True
        try:
            while pulls := self._queue.begin():
                for pull in pulls:
                    self._allocate(pull)
        finally:
            self._starting = False

    def _allocate(self, pull: Pull, waited_ms: float = 0.0) -> None:
        object_id = pull.object_id
        place = self._places[object_id]
        self._number += 1
        self._fetching[self._number] = object_id
        self._numbers[object_id] = self._number
        if self._peers.reachable(place.node_id) is None:  # nothing is evicted or spilled for it
            self._end(self._number, None if self._store.has(object_id) else self._unreachable(place.node_id))
            return
        self._store.create(
            self._fetcher,
            m.CreateObject(self._number, object_id, place.size, place.owner, waited_ms, place.owner_node),
            primary=False,
        )

    def _on_created(self, message: m.ObjectCreated) -> None:
        """Handles the store's reply to an allocation."""
        number = message.request
        object_id = self._fetching[number]
        place = self._places[object_id]
        if message.offset == EXISTS:
            self._end(number, None)
        elif message.offset < 0 and message.offset != IN_FILE:
            self._end(number, PullFailure(message.offset, message.error))
        elif not self._queue.pulls[object_id].wanted_by:
            self._failed(number, PullFailure(NO_COPY, "the fetch was cancelled"))
        else:
            other = self._peers.reachable(place.node_id)
            if other is None:
                self._failed(number, self._unreachable(place.node_id))
                return
            self._trace(object_id, "object_wanted", place)
            fetch = Fetch(
                number, other.address, object_id, place.size, max(message.offset, 0), message.path, place.node_id
            )
            if not message.path:
                self._arriving[object_id] = _Receiving(fetch)
            self.transfers.fetch(fetch)

    def _unreachable(self, node_id: bytes) -> PullFailure:
        return PullFailure(UNREACHABLE, self._peers.dead.get(node_id, f"node {short(node_id)} is unreachable"))

    def address_of(self, node_id: bytes) -> str | None:
        other = self._peers.reachable(node_id)
        return other.address if other is not None else None

    def _on_fetched(self, done: Fetched) -> None:
        object_id = self._fetching[done.number]
        if done.cancelled and self._queue.pulls[object_id].wanted_by:
            self._restart(done.number)
        elif done.disk_errno:
            self._restart(done.number, done.error, done.disk_errno in FULL_ERRORS)
        elif done.kept:
            self._copies.find((object_id,), lambda found, unanswered: self._resume(done.number, found))
        elif done.error:
            node_id = self._places[object_id].node_id
            failure = PullFailure(UNREACHABLE if done.unreachable else NO_COPY, done.error)
            self._failed(done.number, failure if self._peers.reachable(node_id) else self._unreachable(node_id))
        else:
            self._store.seal(self._fetcher, m.SealObject(object_id, done.checksum))
            self._trace(object_id, "object_fetched", self._places[object_id])
            arriving = self._stop_forwarding(done.number)
            if arriving is not None and arriving.readers:
                arriving.held = True
            self._end(done.number, None, held=arriving is None or not arriving.held)

    def _resume(self, number: int, found: Mapping[bytes, Copy]) -> None:
        """Resumes a pull whose source is lost, from the node in `found`."""
        object_id = self._fetching.get(number)
        if object_id is None:
            return  # cancelled meanwhile
        other = self._peers.reachable(found[object_id].node_id) if object_id in found else None
        if other is None:
            self.transfers.cancel(number)
            return
        place = self._places[object_id]
        self._places[object_id] = RemoteLocation(other.node_id, place.size, place.owner, place.owner_node)
        self.transfers.fetch(self._arriving[object_id].fetch._replace(address=other.address, node_id=other.node_id))

    def _stop_forwarding(self, number: int) -> _Receiving | None:
        """Stops offering a finished fetch to other nodes."""
        self.transfers.forget(number)
        return self._arriving.pop(self._fetching[number], None)

    def _restart(self, number: int, disk_error: str = "", disk_full: bool = False) -> None:
        """Restarts a pull that was cancelled and is wanted again, received another value, or could not write its file.
        After a `disk_error` the store waits for free space as it does for any writer, and then refuses."""
        self._stop_forwarding(number)
        object_id = self._fetching.pop(number)
        self._store.abort(self._fetcher, m.AbortObject(object_id, disk_error, disk_full))
        waited_ms = 0.0
        now_ms = self._reactor.now_ms()
        if disk_error:
            waited_ms = max(now_ms - self._disk_failed_ms.setdefault(object_id, now_ms), 1.0)
        self._allocate(self._queue.pulls[object_id], waited_ms)

    def _failed(self, number: int, failure: PullFailure) -> None:
        self._stop_forwarding(number)
        self._store.abort(self._fetcher, m.AbortObject(self._fetching[number]))
        self._end(number, failure)

    def _end(self, number: int, failure: PullFailure | None, held: bool = False) -> None:
        """Ends a pull, and answers the requests that waited only for it. `held`: the pin of its creation is released
        once they have their own."""
        object_id = self._fetching.pop(number)
        del self._numbers[object_id]
        self._disk_failed_ms.pop(object_id, None)
        place = self._places.pop(object_id)
        if failure is not None and failure.code != UNREACHABLE:
            log.info("cannot fetch %s from node %s: %s", short_object(object_id), short(place.node_id), failure.why)
        for request in self._queue.done(object_id):
            assert isinstance(request, _Request)
            request.missing.pop(object_id, None)
            if failure is not None:
                request.lost[object_id] = failure
            if not request.missing:
                self._answer(request)
            elif self._hold(object_id):
                request.fetched.append(object_id)
        if held:
            self._release_hold(object_id)
        self._store.drop_if_ownerless(object_id)
        self._start_pulls()

    def _trace(self, object_id: bytes, event: str, place: RemoteLocation) -> None:
        """Records a trace event for each waiting job that is traced."""
        traces = self._traces
        if traces.jobs:
            for job_id in {request.client.job_id for request in self._queue.pulls[object_id].wanted_by}:  # type: ignore[attr-defined]
                traces.holds(job_id, object_id)
                facts = {"from_node": place.node_id.hex()[:12], "bytes": place.size}
                traces.note(job_id, event, object=short_object(object_id), **facts)

    def _hold(self, object_id: bytes) -> bool:
        """Keeps a copy that is here from being evicted, until `_release_hold`. False if there is none."""
        return self._store.has(object_id) and self._store.hold_copy(self._fetcher, object_id)

    def _release_hold(self, object_id: bytes) -> None:
        self._store.release(self._fetcher, m.ReleaseObjects((object_id,)))

    def _release_holds(self, request: _Request) -> None:
        while request.fetched:
            self._release_hold(request.fetched.pop())

    def _answer(self, request: _Request) -> None:
        if self._forget(request):
            request.done(request.lost)
            self._release_holds(request)

    # --- sending -----------------------------------------------------------------------------------------------------

    def accept(self, link: Link) -> Handler:
        """Accepts an authenticated transfer connection."""
        self._reactor.call_later(0, partial(self._serve, link))
        return self

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """A protocol error: the peer must wait until a transfer task has the connection."""
        self._reactor.drop(link, "it sent data before the handshake was answered")

    def on_closed(self, link: Link, reason: str) -> None:
        """The link has no state."""

    def _serve(self, link: Link) -> None:
        if not link.closed:
            self._reactor.detach(link)
            self.transfers.serve(link.sock)

    def on_transfer_event(self, event: Fetched | Requested | Sent) -> None:
        if isinstance(event, Fetched):
            self._on_fetched(event)
        elif isinstance(event, Requested):
            self._on_requested(event)
        else:
            self._on_sent(event)

    def _on_requested(self, request: Requested) -> None:
        object_id = request.object_id
        arriving = self._arriving.get(object_id) if request.origin else None
        if arriving is not None:
            requesters = self._requesters_of(object_id)
            requesters.copied.add(request.node_id)
            arriving.readers += 1
            self._sending[request.number] = _Sending(object_id, requesters, False, arriving)
            self.transfers.send(request.number, Incoming(arriving.fetch.number))
        elif request.origin and not self._store.has(object_id):
            self.transfers.send(request.number, None)  # it should use the origin instead of waiting here
        else:
            self._requested[request.number] = request
            self._store.pin(self._sender, m.PinObjects(request.number, (object_id,)))

    def _on_sent(self, sent: Sent) -> None:
        sending = self._sending.pop(sent.number)
        object_id = sending.object_id
        sending.requesters.sends -= not sending.near
        arriving = sending.arriving
        if arriving is None:
            self._store.release(self._sender, m.ReleaseObjects((object_id,)))
        else:
            arriving.readers -= 1
            if arriving.held and not arriving.readers:
                self._release_hold(object_id)
        if sent.damaged:
            self._store.damaged(object_id, "its spilled copy was damaged")

    def _requesters_of(self, object_id: bytes) -> Requesters:
        requesters = self._requesters.get(object_id)
        if requesters is None:
            if len(self._requesters) >= self._requesters_max:
                self._requesters = {
                    x: each for x, each in self._requesters.items() if self._store.has(x) or x in self._arriving
                }
                self._requesters_max = max(SENT_MAX, 2 * len(self._requesters))
            requesters = self._requesters[object_id] = Requesters()
        return requesters

    def _on_pinned(self, message: m.ObjectsPinned) -> None:
        """Handles the store's reply to a pin for sending."""
        request = self._requested.pop(message.request)
        object_id = request.object_id
        offset, size = message.places[0]
        if offset == -1:
            self.transfers.send(request.number, None)
            return
        requesters = self._requesters_of(object_id)
        place = 0
        if request.near or request.origin or size < BROADCAST_BYTES:
            requesters.copied.add(request.node_id)
        else:
            place = requesters.enter(request.node_id)
            instead = requesters.instead(request.node_id, request.tried, lambda x: self.address_of(x) is not None)
            if instead is not None:
                self._store.release(self._sender, m.ReleaseObjects((object_id,)))
                self.transfers.send(request.number, Redirect(size, instead, place))
                return
        self._sending[request.number] = _Sending(object_id, requesters, request.near)
        path, checksum = message.files.get(0, ("", 0))
        self.transfers.send(request.number, Source(size, max(offset, 0), path, checksum, place))
