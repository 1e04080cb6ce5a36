"""Transfers object data between nodes, on dedicated connections.

Role: shell. Each fetch and each served connection is a cancellable trio task, with a deadline on every wait. The tasks
access shared memory and files, and report to the pull manager. `chunk_protocol.py` has the wire format, and
`store/broadcast.py` chooses the sources.

Nodes on one machine copy from memory to memory, which takes a fraction of a socket's time and costs the source nothing.
So they all copy from the source. Other machines forward their chunks to each other.

Rules
- The kernel copies from shared memory to the socket (`sendfile`), and from there to the destination (`recv_into`). This
  process reads the data only for TLS, or else for checksums.
- The kernel may read sent memory until the receiver has the data; only then may that space be reused.
- A connection carries one object after another, and is closed after any error.
- If the source is lost, received data is kept. Another node sends the rest, after checking that it has the same value.
- Memory is copied in bounded steps, and files are accessed in threads, so heartbeats are not delayed.

Rejected: object data on the links between raylets (100 MB would delay heartbeats and leases); a thread per transfer;
CRC-32 (1 GB/s with the usual zlib, while a socket does three).
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable

import msgspec
import trio

from ftray.base import system
from ftray.base.ids import NODE_ID_BYTES
from ftray.base.wire.channels import advance, local_ports, with_tls
from ftray.base.wire.handshake import NONCE_BYTES, ROLE_TRANSFER, ClientHandshake
from ftray.base.wire.reactor import Reactor
from ftray.exceptions import FtrayError
from ftray.raylet.base.services import Services
from ftray.raylet.objects import chunk_protocol
from ftray.raylet.objects.chunk_protocol import ABSENT, ANSWER, ELSEWHERE, OTHER, PRESENT, RECEIVED, SHARED, Request
from ftray.raylet.objects.partial_object import Fetch, PartialObject
from ftray.raylet.objects.socket_stream import Stream, connect, is_here, tune
from ftray.store.arena import Arena
from ftray.store.pull_queue import PULLS_PER_SOURCE
from ftray.store.same_machine import PLACE, ArenaAddress, Neighbour, pack_arena_address

log = logging.getLogger("ftray.raylet")


COPY_BYTES = 8 << 20
"""Bytes copied from memory to memory before yielding to other tasks."""
IDLE_S = 30.0
"""How long the server keeps an idle connection open."""


class Fetched(msgspec.Struct, frozen=True):
    """The result of a fetch. With an `error` the object is not here."""

    number: int
    checksum: int = 0
    """The file's checksum, if it is a file."""
    error: str = ""
    cancelled: bool = False
    """The transfer is no longer wanted, or must restart."""
    kept: bool = False
    """The transfer is only paused: the source is lost, and the received data is kept. `fetch` resumes it from another
    source; `cancel` abandons it."""
    unreachable: bool = False
    """The network is at fault, so the source may still have a good copy."""
    disk_errno: int = 0
    """The errno, if this node's disk failed to store the file."""


class Requested(msgspec.Struct, frozen=True):
    """Another node's request for an object, to be answered by `send`."""

    number: int
    object_id: bytes
    node_id: bytes
    near: bool = False
    """The requester is on this machine."""
    origin: bytes = b""
    """The node that redirected it here, unless that is this one."""
    tried: tuple[bytes, ...] = ()
    """The nodes that it was redirected to without success."""


class Sent(msgspec.Struct, frozen=True):
    """The source given to `send` is no longer being read."""

    number: int
    damaged: bool = False
    """The object's file was damaged."""


class Source(msgspec.Struct, frozen=True):
    """Where an object's bytes are: in memory at `offset`, or in a file, with their checksum."""

    size: int
    offset: int = 0
    path: str = ""
    checksum: int = 0
    place: int = 0
    """The requester's position among the nodes that fetch the object from here."""


class Incoming(msgspec.Struct, frozen=True):
    """The object is still arriving here, and is forwarded as it comes. `number` identifies its fetch."""

    number: int


class Redirect(msgspec.Struct, frozen=True):
    """A redirect to another node that has part of the object, or soon will."""

    size: int
    node_id: bytes
    place: int


class Transfers:
    """This node's transfer tasks. The pull manager calls the public methods under the reactor's lock.

    `on_event` is called under the lock, but never from within a public method. `address_of` knows reachable nodes.
    `serve_slices` answers a request for slices, and returns how many bytes it has sent.
    """

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        arena: Arena,
        node_id: bytes,
        on_event: Callable[[Fetched | Requested | Sent], None],
        address_of: Callable[[bytes], str | None],
        serve_slices: Callable[[Stream], Awaitable[int]],
    ) -> None:
        self._on_event = on_event
        self._address_of = address_of
        self._serve_slices = serve_slices
        self._exchanges: list[tuple[str, trio.CancelScope]] = []
        self._reactor = reactor
        self._services = services
        self._arena = arena
        self._node_id = node_id
        self.sent_bytes_total = 0
        """Bytes sent over the network in completed transfers."""
        self._scopes: dict[int, trio.CancelScope] = {}
        """Running fetches by number."""
        self._arriving: dict[int, PartialObject] = {}
        """Fetches by number, until `forget`."""
        self._answers: dict[int, trio.MemorySendChannel[Source | PartialObject | Redirect | None]] = {}
        """A channel for each request that the pull manager has not answered."""
        self._request_count = 0
        self._progress: set[str] = set()
        self._idle: dict[str, list[Stream]] = {}
        """Idle open connections, by address."""
        self._neighbours: dict[str, Neighbour] = {}
        """The memory of nodes on this machine, by address."""

    def take_progress(self) -> set[str]:
        """The addresses from which fetches have received bytes since the last call."""
        progress, self._progress = self._progress, set()
        return progress

    def fetch(self, fetch: Fetch) -> None:
        """Starts or resumes a fetch. A `Fetched` follows."""
        arriving = self._arriving.get(fetch.number)
        if arriving is None:
            arriving = self._arriving[fetch.number] = PartialObject(fetch, self._arena, self._services)
        elif arriving.whole is None:
            arriving.resume_from(fetch)
        else:
            return  # It was cancelled meanwhile, which is reported.
        self._scopes[fetch.number] = self._services.start(self._fetch, arriving)

    def cancel(self, number: int) -> None:
        """Cancels a running or paused fetch; its `Fetched` follows once all writes have stopped."""
        arriving = self._arriving.get(number)
        if number in self._scopes:
            self._scopes[number].cancel()
        elif arriving is not None and arriving.whole is None:
            arriving.end(whole=False)
            self._reactor.call_later(0, lambda: self._on_event(_cancelled(number)))

    def forget(self, number: int) -> None:
        """Forgets a finished fetch, which `Incoming` will no longer name."""
        self._arriving.pop(number, None)

    def abandon_node(self, address: str) -> None:
        """Cancels fetches from a node whose connections may never close, and releases its connections and memory."""
        self._unmap(address)
        for stream in self._idle.pop(address, ()):
            stream.sock.close()
        for source, scope in (*(arriving.asked for arriving in self._arriving.values()), *self._exchanges):
            if source == address:
                scope.cancel()

    def serve(self, sock: system.Socket) -> None:
        """Takes over an authenticated connection from another node."""
        self._services.start(self._serve, sock)

    def send(self, number: int, source: Source | Incoming | Redirect | None) -> None:
        """Answers an `Requested`; None if the object is not here. A `Sent` follows each `Source` and `Incoming`."""
        self._answers.pop(number).send_nowait(self._arriving[source.number] if isinstance(source, Incoming) else source)

    def close(self) -> None:
        """Releases idle connections and mapped memory, after the tasks have ended."""
        for address in [*self._idle, *self._neighbours]:
            self.abandon_node(address)

    def _report(self, event: Fetched | Requested | Sent) -> None:
        if not self._services.stopping:
            with self._services.locked():
                self._on_event(event)

    # --- fetching ----------------------------------------------------------------------------------------------------

    async def _fetch(self, arriving: PartialObject) -> None:
        number = arriving.fetch.number
        done = _cancelled(number)
        try:
            done = await self._fetch_from_sources(arriving)
        except Exception as error:
            if not isinstance(error, MemoryError):
                self._reactor.internal_error("a fetch", error)
            done = Fetched(number, error=repr(error))
        finally:
            await arriving.close_file(keep=not done.error)
            if self._scopes.pop(number).cancel_called and done.kept:
                done = _cancelled(number)
            if not done.kept:
                arriving.end(whole=not done.error)
            self._report(done)

    async def _fetch_from_sources(self, arriving: PartialObject) -> Fetched:
        """Tries the plan's sources in turn until the object is complete."""
        fetch = arriving.fetch
        plan = arriving.plan
        had = plan.have
        while True:
            address = fetch.address if plan.asks == plan.origin else self._address_of(plan.asks)
            try:
                if await self._ask(address, arriving):
                    return Fetched(fetch.number, arriving.checksum)
            except _UnusableDataError as error:
                return Fetched(fetch.number, error=str(error), cancelled=error.restart)
            except chunk_protocol.DiskError as error:
                return Fetched(fetch.number, error=str(error), disk_errno=error.errno or errno.EIO)
            except (OSError, FtrayError) as error:
                if not plan.lost(for_good=isinstance(error, _NoCopyError)):
                    kept = plan.have > had and not fetch.path
                    unreachable = not isinstance(error, _NoCopyError)
                    return Fetched(fetch.number, error=str(error), kept=kept, unreachable=unreachable)
                log.info("object %s: %s; trying another source", fetch.object_id.hex(), error)

    async def _ask(self, address: str | None, arriving: PartialObject) -> bool:
        """True if the object is complete, False if redirected. Raises OSError, FtrayError."""
        if address is None:
            raise _NoCopyError("the node that has a part of it is not known here")
        with trio.CancelScope() as scope:
            arriving.asked = address, scope
            idle = self._idle.get(address)
            if idle:
                try:
                    return await self._fetch_over(idle.pop(), address, arriving)
                except _UnansweredError:
                    pass  # the other end had closed it meanwhile
            return await self._fetch_over(await self._connect(address), address, arriving)
        raise _NoCopyError("its node is dead")

    async def _fetch_over(self, stream: Stream, address: str, arriving: PartialObject) -> bool:
        fetch = arriving.fetch
        plan = arriving.plan
        whole = False
        try:
            digest = await arriving.digest(plan.have)
            try:
                what, size, place = await chunk_protocol.send_request(
                    stream, Request(fetch.object_id, plan.have, digest, plan.origin, plan.place, tuple(plan.tried))
                )
            except OSError as error:
                raise _UnansweredError(str(error)) from error
            if what == ABSENT:
                whole = True
                raise _NoCopyError("it has no copy")
            if size != fetch.size:
                raise _NoCopyError(f"it has {size:,} bytes instead of {fetch.size:,}")
            if what == OTHER:
                raise _UnusableDataError("the object was replaced by another value", restart=True)
            if what == ELSEWHERE:
                node_id = await stream.receive_exactly(NODE_ID_BYTES)
                whole = True
                try:
                    plan.on_redirect(node_id, place)
                except ValueError as error:
                    raise OSError(str(error)) from None
                return False
            plan.set_position(place)
            if what == SHARED:
                shared = ArenaAddress(*PLACE.unpack(await stream.receive_exactly(PLACE.size)))
                if await self._copy(stream, shared, address, arriving):
                    whole = True
                    return True
                await stream.send_all(b"\0")
            await arriving.receive(stream)
            damaged = not (await stream.receive_exactly(1))[0]
            await stream.send_all(RECEIVED)
            whole = True
            if damaged:
                raise _UnusableDataError("the spill file on its node is damaged")
            return True
        finally:
            self._put_back(stream, address, whole)

    async def exchange[T](self, address: str, talk: Callable[[Stream], Awaitable[T]]) -> T:
        """Has a conversation that may be repeated on a connection to that node. Raises OSError, FtrayError."""
        with trio.CancelScope() as scope:
            self._exchanges.append((address, scope))
            try:
                if idle := self._idle.get(address):
                    with contextlib.suppress(OSError):  # The other end may have closed it meanwhile.
                        return await self._exchange_over(idle.pop(), address, talk)
                return await self._exchange_over(await self._connect(address), address, talk)
            finally:
                self._exchanges.remove((address, scope))
        raise OSError("its node is dead or unreachable")

    async def _exchange_over[T](self, stream: Stream, address: str, talk: Callable[[Stream], Awaitable[T]]) -> T:
        whole = False
        try:
            outcome, whole = await talk(stream), True
            return outcome
        finally:
            self._put_back(stream, address, whole)

    def _put_back(self, stream: Stream, address: str, is_usable: bool) -> None:
        idle = self._idle.setdefault(address, [])
        if is_usable and len(idle) < PULLS_PER_SOURCE:
            idle.append(stream)
        else:
            stream.sock.close()

    async def _copy(self, stream: Stream, place: ArenaAddress, address: str, arriving: PartialObject) -> bool:
        """Copies from the other node's shared memory. False if that is not accessible.

        The last step counts only once that node has confirmed that it still has its pin. If it has given up or ended,
        the memory may have changed, which the next source finds by the digest."""
        if arriving.fetch.path:
            return False
        neighbour = self._neighbours.get(address)
        if neighbour is None or neighbour.identity != place.identity:
            self._unmap(address)
            try:
                neighbour = self._neighbours[address] = Neighbour(place)
            except OSError:  # another container, or another user's
                return False
        plan = arriving.plan
        while not plan.whole:
            count = min(COPY_BYTES, plan.size - plan.have)
            neighbour.read_into(arriving.next_view(count), place.offset + plan.have)
            if plan.have + count == plan.size:
                break
            arriving.add_received(count)
            await trio.lowlevel.checkpoint()
        await stream.send_all(b"\1")
        await stream.receive_exactly(len(RECEIVED))
        if not plan.whole:
            arriving.add_received(plan.size - plan.have)
        return True

    def _unmap(self, address: str) -> None:
        neighbour = self._neighbours.pop(address, None)
        if neighbour is not None:
            neighbour.close()

    async def _connect(self, address: str) -> Stream:
        """A new connection, authenticated. Raises OSError, FtrayError."""
        sock = await connect(address)
        reactor = self._reactor
        try:
            tune(sock)
            stream = Stream(with_tls(sock, reactor.tls_dir) if reactor.tls_dir else sock)
            nonce = reactor.draw(NONCE_BYTES)
            handshake = ClientHandshake(reactor.keyring.read, ROLE_TRANSFER, reactor.cluster_id, nonce)
            await stream.send_all(handshake.greet(local_ports(sock, server_side=False)))
            while not handshake.done:
                stream.sock = advance(handshake, stream.sock, await stream.receive_exactly(1), reactor.tls_dir)
            await stream.send_all(self._node_id)
        except BaseException:
            sock.close()
            raise
        return Stream(stream.sock, lambda: self._progress.add(address))

    # --- serving -----------------------------------------------------------------------------------------------------

    async def _serve(self, sock: system.Socket) -> None:
        """Serves requests until the other end closes the connection."""
        stream = Stream(sock)
        try:
            tune(sock)
            node_id = await stream.receive_exactly(NODE_ID_BYTES)
            while True:
                with trio.move_on_after(IDLE_S) as idle:
                    await stream.wait_for_input()
                if idle.cancelled_caught:
                    return
                request = await chunk_protocol.receive_request(stream)
                if request.start == chunk_protocol.SLICES:
                    sent_bytes = await self._serve_slices(stream)
                    self.sent_bytes_total += sent_bytes
                else:
                    await self._answer(stream, request, node_id)
        except OSError, FtrayError, MemoryError:
            pass  # the requester sees the failure
        finally:
            sock.close()

    async def _answer(self, stream: Stream, request: Request, node_id: bytes) -> None:
        self._request_count += 1
        number = self._request_count
        near = is_here(stream.sock)
        self._answers[number], answers = trio.open_memory_channel[Source | PartialObject | Redirect | None](1)
        origin = b"" if request.origin == self._node_id else request.origin
        self._report(Requested(number, request.object_id, node_id, near, origin, request.tried))
        source: Source | PartialObject | Redirect | None = None
        whole = True
        try:
            source = await answers.receive()
            if source is None:
                await stream.send_all(ANSWER.pack(ABSENT, 0, 0))
            elif isinstance(source, Redirect):
                await stream.send_all(ANSWER.pack(ELSEWHERE, source.size, source.place) + source.node_id)
            elif isinstance(source, PartialObject):
                await self._feed(stream, source, request)
            elif request.start > source.size:
                await stream.send_all(ANSWER.pack(OTHER, source.size, 0))
            elif source.path:
                whole = await self._send_file(stream, source, request)
            else:
                await self._send_memory(stream, source, request, near)
        except chunk_protocol.DiskError as error:
            # The other node only sees a closed connection, and would retry for ever unless this copy is dropped.
            whole = error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
            raise
        finally:
            if isinstance(source, Source | PartialObject):
                self._report(Sent(number, not whole))

    async def _send_memory(self, stream: Stream, source: Source, request: Request, near: bool) -> None:
        if request.start:
            view = self._arena.write_view(source.offset, request.start, fresh=True)
            if await chunk_protocol.digest_of(view) != request.digest:
                await stream.send_all(ANSWER.pack(OTHER, source.size, 0))
                return
        if near:
            shared = ANSWER.pack(SHARED, source.size, source.place) + pack_arena_address(self._arena.fd, source.offset)
            await stream.send_all(shared)
            if (await stream.receive_exactly(1))[0]:
                await stream.send_all(RECEIVED)
                return
        else:
            await stream.send_all(ANSWER.pack(PRESENT, source.size, source.place))
        await chunk_protocol.send_memory(stream, self._arena, source.offset, request.start, source.size)
        await self._sent(stream, source.size - request.start)

    async def _feed(self, stream: Stream, arriving: PartialObject, request: Request) -> None:
        """Forwards an object that is still arriving."""
        start = request.start
        size = arriving.fetch.size
        if not arriving.may_serve(start, request.origin, request.place):
            await stream.send_all(ANSWER.pack(ABSENT, 0, 0))
        elif start and await arriving.digest(start) != request.digest:
            await stream.send_all(ANSWER.pack(OTHER, size, 0))
        else:
            await stream.send_all(ANSWER.pack(PRESENT, size, 0))
            await arriving.feed(stream, start)
            await self._sent(stream, size - start)

    async def _send_file(self, stream: Stream, source: Source, request: Request) -> bool:
        """Sends a spill file. Returns whether its checksum matched."""
        spilled = chunk_protocol.SpilledObject(self._services, source.path, source.size)
        await spilled.open()
        try:
            if request.start and await spilled.digest(request.start) != request.digest:
                await stream.send_all(ANSWER.pack(OTHER, source.size, 0))
                return True
            await stream.send_all(ANSWER.pack(PRESENT, source.size, source.place))
            await spilled.send(stream)
            whole = spilled.checksum.intdigest() == source.checksum
            await self._sent(stream, source.size - request.start, whole)
            return whole
        finally:
            spilled.close()

    async def _sent(self, stream: Stream, count: int, whole: bool = True) -> None:
        self.sent_bytes_total += count  # first: the receiver may report completion at once
        await stream.send_all(bytes([whole]))
        await stream.receive_exactly(len(RECEIVED))


class _UnansweredError(OSError):
    """The connection ended before any reply about the object."""


class _NoCopyError(OSError):
    """Retrying that node is pointless."""


class _UnusableDataError(Exception):
    """The received data is unusable. `restart`: a restart may succeed."""

    def __init__(self, why: str, restart: bool = False) -> None:
        super().__init__(why)
        self.restart = restart


def _cancelled(number: int) -> Fetched:
    return Fetched(number, error="the fetch was cancelled", cancelled=True)
