"""The links and timers of a process on one epoll object, driven by whichever thread is waiting.

Role: shell. `Reactor` owns the non-blocking sockets, decodes frames, runs handlers under `lock`, flushes their output
and runs timers. Handlers are synchronous. A user thread blocked in `get` drives the reactor by calling `poll`, and so
reads its own reply. Otherwise a node's main thread drives it (`loop.py`), or the background thread of a driver or
worker (`background.py`). That thread waits on the *gate*, an epoll object that wraps the first. A user thread that
takes over closes the gate (0.4 us), so that its events do not wake the other.

Rules: handlers run under `lock` and never block. A `ProtocolError` closes only their own link, and any other exception
goes to `internal_error`. The one polling thread holds `reader`. A thread that queues output calls `flush_dirty` at the
end of each batch.

Rejected: a trio task per connection (a task switch and a cancel scope per message, and a result would cross threads
twice); selectors (an object per event).
"""

from __future__ import annotations

import errno
import heapq
import logging
import select
import socket
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any, Protocol

import msgspec

from ftray.base import system
from ftray.base.config import Config
from ftray.base.portability.platforms import READABLE, WRITABLE
from ftray.base.wire import tcp
from ftray.base.wire.busy_poll import BusyPoller
from ftray.base.wire.channels import advance, local_ports, with_tls
from ftray.base.wire.connector import Connector
from ftray.base.wire.endpoints import AF_UNIX, tcp_endpoint
from ftray.base.wire.endpoints import parse_endpoint as parse_endpoint
from ftray.base.wire.frames import PREFIX, FrameDecoder
from ftray.base.wire.handshake import (
    ACCEPTED,
    NONCE_BYTES,
    ROLE_CLIENT,
    ROLE_HEAD,
    ROLE_PEER,
    ROLE_TASK,
    ClientHandshake,
    NoProcessError,
    ServerHandshake,
)
from ftray.base.wire.internal_errors import Policy, fails_alone, log_error
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.messages import Message, decode, encode
from ftray.base.wire.tokens import is_viewer_token
from ftray.base.wire.unauthenticated import UnauthenticatedLinks
from ftray.exceptions import AuthenticationError, ProtocolError, ProtocolVersionError, TlsError

log = logging.getLogger("ftray.wire")

CANNOT_CONNECT = "cannot connect"
"""Starts the reason for which a link closes if it never connected."""
EPOLLIN = READABLE
EPOLLOUT = WRITABLE
ACCEPT_PAUSE_MS = 100
"""How long accepting pauses after the process runs out of descriptors."""
_BACKPRESSURED_ROLES = frozenset((ROLE_CLIENT, ROLE_PEER, ROLE_TASK))
"""Roles whose links are never closed for a large output backlog."""
RECEIVE_BYTES = 65536
"""Below malloc's mmap threshold: a larger buffer costs page faults on each receive."""
COPIED_BYTES_MAX = 1 << 20
"""Parts that are larger together are copied into the output only as the socket takes them."""
ALIGNED_BYTES_MIN = 16 << 20
ALIGNMENT_BYTES = 64
REST_READS_MAX = 64
TLS_WARNING_PAUSE_MS = 60_000
VIEWER_FRAME_BYTES_MAX = 16 << 20


class Handler(Protocol):
    """The callbacks of a link, always called under the reactor's lock."""

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None: ...

    def on_closed(self, link: Link, reason: str) -> None: ...


def wake(lock: system.Lock) -> None:
    """Wakes the thread that sleeps on a lock, or ends its next sleep."""
    try:
        lock.release()
    except RuntimeError:
        pass  # It has been woken already.


def _payload_buffer(size_bytes: int) -> bytearray:
    """The buffer for a large payload. A very large one is aligned, so that the arrays in it need no copy."""
    if size_bytes < ALIGNED_BYTES_MIN:
        return bytearray(size_bytes)
    import ctypes  # It takes milliseconds to import.

    # `bytearray(size)` would touch each page first, while the sender waits.
    signature = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)
    allocate = signature(("PyByteArray_FromStringAndSize", ctypes.pythonapi))
    buffer: bytearray = allocate(None, size_bytes + ALIGNMENT_BYTES)
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    del buffer[: -address % ALIGNMENT_BYTES]  # A bytearray drops bytes at either end without moving the rest.
    del buffer[size_bytes:]
    return buffer


class Errand(Protocol):
    """Work for which a thread interrupts its wait (`owner/shell/runtime/errands.py`)."""

    def suits_thread(self) -> bool: ...

    def run(self) -> None: ...


class Timer:
    """A pending `call_later`; `cancel` is idempotent."""

    __slots__ = ("fn",)

    def __init__(self, fn: Callable[[], None]) -> None:
        self.fn: Callable[[], None] | None = fn

    def cancel(self) -> None:
        self.fn = None


class Alarm:
    """A timer that can be set again and again, and calls `fn` once for all that has come before. Set it under the
    reactor's lock."""

    __slots__ = ("_due_ms", "_fn", "_reactor", "_timer")

    def __init__(self, reactor: Reactor, fn: Callable[[], None]) -> None:
        self._reactor = reactor
        self._fn = fn
        self._timer: Timer | None = None
        self._due_ms = inf

    def set(self, delay_ms: float = 0) -> None:
        """Does nothing if the alarm is set already. Without a delay, it rings at the end of this loop iteration."""
        if self._timer is None:
            self._timer = self._reactor.call_later(delay_ms, self._ring)

    def set_at(self, due_ms: float) -> None:
        """Does nothing if `due_ms` is infinite, or if an earlier call has given a time that is no later."""
        if due_ms < self._due_ms:
            if self._timer is not None:
                self._timer.cancel()
            self._due_ms = due_ms
            self._timer = self._reactor.call_later(max(0.0, due_ms - self._reactor.now_ms()), self._ring)

    def _ring(self) -> None:
        self._timer = None
        self._due_ms = inf
        self._fn()


class Link:
    """One connection. `send` queues; the reactor flushes. `peer` and `tag` are the handler's to use."""

    __slots__ = (
        "accept_handler", "closed", "decoder", "dirty", "endpoint", "error", "fd", "handler", "handshake",
        "incoming", "on_drained", "on_failed", "on_open", "out", "peer", "process", "python_minor", "reached",
        "reactor", "refused", "role", "sock", "tag", "watchdog", "writing", "token", "is_viewer", "ahead",
    )  # fmt: skip

    def __init__(self, reactor: Reactor, sock: system.Socket | None, handler: Handler | None, role: int) -> None:
        self.reactor = reactor
        self.sock: Any = sock
        """None while there is no connection."""
        self.fd = -1 if sock is None else sock.fileno()
        self.handler = handler
        self.role = role
        self.peer: Any = None
        self.tag: Any = None
        self.incoming = False
        self.token = b""
        """The token that the peer of an incoming link has proved to this process."""
        self.is_viewer = False
        self.endpoint = ""
        """Where an outgoing link leads."""
        self.process = b""
        """The target process, if the connection goes to a node that passes it on (`handover.py`)."""
        self.reached = False
        """The peer's kernel accepted the connection, which it also does for a stopped process."""
        self.python_minor = 0
        """The listener's Python minor version, on an open link."""
        self.refused = False
        """The last attempt to connect proved that nothing listens there: a TCP reset, a dead unix socket, or a node
        that has no such process. ICMP errors and timeouts prove nothing."""
        self.error: Exception | None = None
        """Why the handshake or a message was refused, for `on_closed`."""
        self.handshake: ClientHandshake | ServerHandshake | None = None
        self.on_open: Callable[[Link], None] | None = None
        self.on_failed: Callable[[Link, str, bool], None] | None = None
        """See `Reactor.dial`; None once the link was open."""
        self.on_drained: Callable[[Link], None] | None = None
        """Called when output that the socket did not take at once has been sent."""
        self.accept_handler: Callable[[Link], Handler | None] | None = None
        self.watchdog: Timer | None = None
        """Ends a handshake that takes too long."""
        self.decoder = FrameDecoder(reactor.config.frame_bytes_max, _payload_buffer)
        self.out = bytearray()
        self.ahead: deque[Any] = deque()
        """What `write_parts` has queued before `out`, which is not empty meanwhile. The first is a bytearray."""
        self.dirty = False
        self.writing = False
        self.closed = False

    def send(self, message: Message, payload: bytes | bytearray | memoryview = b"") -> None:
        """Queues a message. A closed link drops it; `on_closed` reports the closure."""
        if self.closed:
            return
        header = encode(message)
        out = self.out
        out += PREFIX.pack(len(header), len(payload))
        out += header
        if payload:
            out += payload
        if not self.dirty:
            self.dirty = True
            self.reactor.dirty.append(self)

    def write_parts(self, parts: Sequence[bytes]) -> None:
        """Queues the parts of a frame, which must not change any more. The caller has the link flushed."""
        if sum(map(len, parts)) <= COPIED_BYTES_MAX:
            self.out += b"".join(parts)
            return
        self.ahead.append(self.out.copy())
        for part in parts:
            view = memoryview(part)
            self.ahead += (view[at : at + COPIED_BYTES_MAX] for at in range(0, len(part), COPIED_BYTES_MAX))
        self.out[:] = self.ahead.pop()

    def _next_output(self) -> bytearray:
        ahead = self.ahead
        front: bytearray = ahead.popleft()
        while ahead and len(front) < COPIED_BYTES_MAX:
            front += ahead.popleft()
        if front:
            ahead.appendleft(front)
        return front or self.out

    def flush(self) -> None:
        """Writes as much as the socket takes; the rest waits until it is writable."""
        self.dirty = False
        out = self.out
        if not out or self.closed:
            return
        if self.writing or self.handshake is not None:
            self._check_backlog()  # a peer that reads nothing at all never makes the socket writable
            return
        if self.ahead:
            out = self._next_output()
        try:
            sent = self.sock.send(out)
        except BlockingIOError:
            sent = 0
        except BrokenPipeError, ConnectionResetError:
            self.out.clear()  # The peer's last messages may be unread: the link closes when reading reaches their end.
            self.ahead.clear()
            return
        except OSError as error:
            self.reactor.drop(self, f"write failed: {error}")
            return
        if sent == len(out) and out is self.out:
            out.clear()
            return
        del out[:sent]
        self.writing = True
        self.reactor.rearm(self)
        self._check_backlog()

    def _check_backlog(self) -> None:
        """Disconnects a slow reader if that only costs it a reconnect. Drivers, workers and their raylet may be stopped
        indefinitely, so their senders apply backpressure instead.
        """
        backlog = len(self.out)
        may_drop = self.role == ROLE_HEAD or (self.incoming and self.role not in _BACKPRESSURED_ROLES)
        if may_drop and backlog > self.reactor.config.output_backlog_bytes_max:
            self.reactor.drop(self, f"the peer reads too slowly: {backlog} bytes are queued")

    @property
    def hung_up(self) -> bool:
        """Whether the peer has closed its end. There may be more to read."""
        if self.closed or self.sock is None:
            return self not in self.reactor.connecting
        poller = system.poll()
        poller.register(self.fd, select.POLLRDHUP)
        return bool(poller.poll(0))

    def stop_reading(self) -> None:
        """Discards all that the peer has sent or will send, so that it never blocks on this link. For a unix socket
        whose reactor is not driven any more; the peer does not see the link close."""
        try:
            self.sock.shutdown(socket.SHUT_RD)
            while self.sock.recv(RECEIVE_BYTES):
                pass
        except OSError:
            pass  # the peer is gone

    def close(self, reason: str) -> None:
        """Flushes what can be written at once, then closes. The handler's `on_closed` is not called."""
        if not self.closed:
            self.handler = None
            self.flush()
            self.reactor.drop(self, reason)

    def frames(self, data: bytes) -> None:
        """Hands the complete frames in `data` to the handler."""
        for header, payload in self.decoder.feed(data):
            handler = self.handler
            if handler is None:
                return
            try:
                message = decode(header)
            except Exception as error:  # besides msgspec's errors: invalid UTF-8, excessive nesting, ...
                raise ProtocolError(f"undecodable message: {error}") from None
            if not self.is_viewer or self._admit_from_viewer(message):
                handler.on_message(self, message, payload)

    def _admit_from_viewer(self, message: Message) -> bool:
        """Answers a refused query. Raises ProtocolError."""
        try:
            from ftray.base.wire.viewers import refusal_of  # It imports the declarations of all queries.
        except OSError as error:
            raise ProtocolError(f"the rules for viewers cannot be loaded: {error}") from None
        if (refusal := refusal_of(message)) is not None:
            self.send(refusal)
        return refusal is None


class Reactor:
    """Multiplexes links, listeners, other descriptors and timers.

    `accept_handler(link)` picks the handler of an authenticated incoming link by its role. With a `tls_dir`, all TCP
    links use those certificates. Without `opened`, it has no descriptors until `open` is called. `policy` takes
    internal errors.
    """

    def __init__(
        self,
        config: Config,
        token: bytes,
        cluster_id: bytes,
        lock: Any = None,
        name: str = "",
        tls_dir: str = "",
        opened: bool = True,
        policy: Policy = log_error,
    ) -> None:
        self._policy = policy
        self.tls_dir = tls_dir
        self.session_dir = ""
        """The folder of the node whose certificate this process shows, if it has no `tls_dir`."""
        self._tls_quiet_until_ms = -inf
        self.config = config
        self.keyring = Keyring(token)
        self.cluster_id = cluster_id
        self.name = name
        self.lock = lock if lock is not None else system.RLock()
        self.reader = system.Lock()
        self.reading_thread: int | None = None
        """The thread that holds `reader`. A finaliser that interrupts it must not wait for that thread to read."""
        self.followers: dict[int, system.Lock] = {}
        """The locks on which threads sleep that would read, by thread. Whoever releases `reader` wakes one."""
        self.errand: Errand | None = None
        self.links: dict[int, Link] = {}
        self.connecting: dict[Link, tuple[Connector, Timer]] = {}
        """Links that wait for their TCP connection."""
        self.connector: Callable[[str, int, float, bool], Connector] = Connector
        """Opens the TCP connections. A command outside the cluster has more ways than the direct one."""
        self._stalls = tcp.StallMonitor(self.call_later)
        self.unauthenticated = UnauthenticatedLinks()
        self.dirty: list[Link] = []
        self.handler_errors: list[str] = []
        """The internal errors that the process has survived."""
        self.refused = 0
        """The number of links closed for bad input (garbage, wrong token, ...)."""
        self.on_earlier_timer: Callable[[], None] | None = None
        self.closed = False
        """Tells a waiting thread that another thread closed the reactor."""
        self._listeners: dict[int, tuple[system.Socket, Callable[[Link], Handler | None]]] = {}
        self._accept_failing = False
        """Accepting fails for lack of resources, and this has been logged."""
        self._callbacks: dict[int, Callable[[], None]] = {}
        self._owned: dict[int, system.Socket] = {}
        self._timers: list[tuple[float, int, Timer]] = []
        self._timer_count = 0
        if opened:
            self.open()

    @property
    def token(self) -> bytes:
        """The token in use. A rotation replaces it, so do not keep it."""
        return self.keyring.read().in_use

    def open(self) -> None:
        """Creates the descriptors. Raises OSError."""
        self._epoll = system.epoll()
        self._gate = system.epoll()
        self._gate.register(self._epoll.fileno(), EPOLLIN)
        self.poll_events = self._epoll.poll
        self.busy_poller = BusyPoller(self.poll_events)

    def internal_error(self, what: str, error: Exception, source: object = None, alone: bool = False) -> None:
        """Takes an unexpected exception of a handler or callback, the `source`. The policy may end the process, unless
        the work fails `alone` or the source is a `FailsAlone`."""
        self.handler_errors.append(repr(error))
        (log_error if alone or fails_alone(source) else self._policy)(f"{self.name}: {what}", error)

    # --- waiting -----------------------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """The gate: readable when there are events and no other thread is reading."""
        return self._gate.fileno()

    def events_fileno(self) -> int:
        """Readable when there are events, whether or not the gate is open."""
        return self._epoll.fileno()

    def close_gate(self) -> None:
        self._gate.modify(self._epoll.fileno(), 0)

    def open_gate(self) -> None:
        if not self.closed:
            self._gate.modify(self._epoll.fileno(), EPOLLIN)

    def wake_follower(self) -> None:
        """Lets the latest follower try to become the reader. Needs no lock."""
        try:
            _, lock = self.followers.popitem()
        except KeyError:
            return
        wake(lock)

    def poll(self, timeout_s: float) -> bool:
        """Waits for events, handles them, runs due timers. The caller holds `reader` and not `lock`.

        Returns whether anything happened.
        """
        events = (timeout_s < 0 and self.busy_poller.spin()) or self.poll_events(timeout_s, 64)
        if events or self._timers:
            with self.lock:
                self.handle(events)
        return bool(events)

    def handle(self, events: list[tuple[int, int]]) -> None:
        """Handles events of the epoll object, under the lock."""
        links = self.links
        for fd, event in events:
            link = links.get(fd)
            if link is None:
                self._on_other_event(fd)
                continue
            if event & EPOLLOUT:
                link.writing = False
                if link.handshake is None:
                    link.flush()
                if link.closed or link.fd != fd:
                    continue
                if not link.writing:
                    self.rearm(link)
                    if link.on_drained is not None and not link.out:
                        self._notify_drained(link)
            if event & ~EPOLLOUT:
                self._receive(link)
        timers = self._timers
        if timers and (timers[0][0] <= system.monotonic() or timers[0][2].fn is None):
            self.run_timers()
        if self.dirty:
            self.flush_dirty()

    def _notify_drained(self, link: Link) -> None:
        assert link.on_drained is not None
        handler = link.handler
        try:
            link.on_drained(link)
        except Exception as error:
            self.internal_error("on_drained", error, handler)
            self.drop(link, f"internal error: {error!r}")

    def flush_dirty(self) -> None:
        """Flushes all links that have output, under the lock."""
        dirty = self.dirty
        while dirty:
            dirty.pop().flush()

    # --- links -------------------------------------------------------------------------------------------------------

    def listen(self, endpoint: str, accept_handler: Callable[[Link], Handler | None], backlog: int = 1024) -> str:
        """Listens; returns the endpoint with the real port. Raises OSError."""
        family, address = parse_endpoint(endpoint)
        sock = system.Socket(family, socket.SOCK_STREAM)
        try:
            if family != AF_UNIX:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(address)
            sock.listen(backlog)
            sock.setblocking(False)
        except OSError:
            sock.close()
            raise
        self._listeners[sock.fileno()] = (sock, accept_handler)
        self._epoll.register(sock.fileno(), EPOLLIN)
        return endpoint if family == AF_UNIX else tcp_endpoint(*sock.getsockname()[:2])

    def connect(
        self, endpoint: str, role: int, handler: Handler, on_open: Callable[[Link], None] | None = None
    ) -> Link:
        """Starts to connect. Messages are queued until the handshake completes.

        Host names are resolved in the background. Raises OSError when a unix socket refuses or descriptors have run
        out, ValueError for a malformed endpoint. Other failures are reported to `on_closed`.
        """
        link = Link(self, None, handler, role)
        link.on_open = on_open
        self._connect(link, endpoint)
        return link

    def dial(
        self,
        endpoint: str,
        role: int,
        handler: Handler,
        on_failed: Callable[[Link, str, bool], None],
        process: bytes = b"",
    ) -> Link:
        """Like `connect`, but queued messages survive connections that fail before the peer has answered.

        `process` names a process of the listening node. `on_failed(link, reason, refused)` is called for each failure,
        in a later loop iteration, and must call `dial_again` (now or later) or `drop`; `refused` is `Link.refused`. An
        unreachable host is retried for `handshake_timeout_ms` before that counts as a failure. A malformed endpoint,
        which may come from a peer or a record, refuses.
        """
        link = Link(self, None, handler, role)
        link.on_failed = on_failed
        self.dial_again(link, endpoint, process)
        return link

    def dial_again(self, link: Link, endpoint: str, process: bytes = b"") -> None:
        """Tries to connect a link that has no connection."""
        if link.closed or link.sock is not None or link in self.connecting:
            return
        link.process = process
        try:
            self._connect(link, endpoint)
        except OSError as error:
            self._on_connect_failed(link, error)
        except ValueError as error:
            self._on_connect_failed(link, ConnectionRefusedError(str(error)))

    def redirect(self, link: Link, endpoint: str, process: bytes) -> None:
        """Gives up a dialled link's unanswered connection, if that goes elsewhere, and tries this endpoint."""
        if link.handshake is not None and not link.closed and (link.endpoint, link.process) != (endpoint, process):
            self._close_socket(link)
            self.dial_again(link, endpoint, process)

    def _connect(self, link: Link, endpoint: str) -> None:
        """Starts to connect a link. Raises OSError, ValueError."""
        link.refused = False
        link.endpoint = endpoint
        link.handshake = self._client_handshake(link)
        family, address = parse_endpoint(endpoint)
        if family != AF_UNIX:
            host, port = address
            connector = self.connector(host, port, self.config.handshake_timeout_ms / 1000, link.on_failed is not None)
            advance = partial(self._advance, link)
            self.watch(connector.fileno(), advance)
            self.connecting[link] = connector, self.call_later(0, advance)
            return
        sock = system.Socket(family, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            sock.connect(address)  # immediate, or refused (also when the queue of the listener is full)
            self._start_handshake(link, sock)
        except OSError:
            sock.close()
            raise

    def _client_handshake(self, link: Link) -> ClientHandshake:
        return ClientHandshake(self.keyring.read, link.role, self.cluster_id, self.draw(NONCE_BYTES), link.process)

    def _advance(self, link: Link) -> None:
        connector, timer = self.connecting[link]
        timer.cancel()
        try:
            sock = connector.advance()
            if sock is None:
                timer = self.call_later(connector.wait_s * 1000, partial(self._advance, link))
                self.connecting[link] = connector, timer
                return
            self._stop_connecting(link)
            self._configure(sock, link.role)
            self._start_handshake(link, with_tls(sock, self.tls_dir) if self.tls_dir else sock)
        except OSError as error:
            self._on_connect_failed(link, error)

    def _on_tls_failed(self, link: Link, error: Exception) -> None:
        """A link that is being dialled keeps its messages and backs off, since the certificates may be renewed."""
        self.refused += 1
        reason = str(error)
        if not link.incoming and isinstance(error, TlsError):
            reason = f"no secure connection to {link.endpoint.removeprefix('tcp:')}: {error}"
            error = TlsError(reason)
            if self.name != "admin" and self.now_ms() >= self._tls_quiet_until_ms:  # An admin client raises it.
                self._tls_quiet_until_ms = self.now_ms() + TLS_WARNING_PAUSE_MS
                log.warning("%s", reason)
        if link.on_failed is None:
            self.drop(link, reason, error)
        else:
            self._on_connection_lost(link, reason)

    def _stop_connecting(self, link: Link) -> None:
        if link in self.connecting:
            connector, timer = self.connecting.pop(link)
            timer.cancel()
            self.unwatch(connector.fileno())
            connector.close()

    def _on_connect_failed(self, link: Link, error: OSError) -> None:
        error.__traceback__ = None  # Its frames would keep alive the references of the task that drives the reactor.
        link.refused = isinstance(error, ConnectionRefusedError | FileNotFoundError)
        self._on_connection_lost(link, f"{CANNOT_CONNECT}: {error.strerror or error}")

    def _configure(self, sock: system.Socket, role: int) -> None:
        if sock.family != AF_UNIX:
            tcp.configure(sock, role)
            if role in tcp.DURABLE_ROLES:
                self._stalls.add(sock)

    def _start_handshake(self, link: Link, sock: system.Socket) -> None:
        assert isinstance(link.handshake, ClientHandshake)
        self._epoll.register(sock.fileno(), EPOLLIN)
        link.sock, link.fd, link.reached = sock, sock.fileno(), True
        self.links[link.fd] = link
        if link.on_failed is None:
            self._watch_handshake(link)
        try:
            sock.send(link.handshake.greet(local_ports(sock, server_side=False)))
        except TlsError as error:
            self._on_tls_failed(link, error)
        except OSError:
            pass  # already closed: the next poll notifies the handler

    def _watch_handshake(self, link: Link) -> None:
        def on_timeout() -> None:
            if link.handshake is not None and not link.closed:
                self._receive(link)  # this process may be the one that stalled
            if link.handshake is not None and not link.closed:
                self.refused += 1
                self.drop(link, f"no complete handshake within {self.config.handshake_timeout_ms} ms")

        link.watchdog = self.call_later(self.config.handshake_timeout_ms, on_timeout)

    def _accept(self, sock: system.Socket, accept_handler: Callable[[Link], Handler | None]) -> None:
        for _ in range(64):
            try:
                conn, _address = sock.accept()
            except BlockingIOError:
                return
            except OSError as error:  # out of descriptors, or the peer is gone: the listener stays
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    # The connection stays in the queue and the listener readable: without a pause this would spin.
                    self._pause_accepting(sock)
                    if self._accept_failing:
                        return
                    self._accept_failing = True
                log.warning("%s: accept failed, retrying: %s", self.name, error)
                return
            self._accept_failing = False
            self.authenticate(conn, accept_handler)

    def authenticate(
        self, conn: system.Socket, accept_handler: Callable[[Link], Handler | None], begins_with_tls: bool = False
    ) -> None:
        """Takes over an accepted connection whose handshake has not begun."""
        sock = conn
        ports = None
        try:
            if conn.family != AF_UNIX:
                conn.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if begins_with_tls or self.tls_dir:
                    sock = with_tls(conn, self.tls_dir, self.session_dir)
                elif self.config.encrypt_links:
                    ports = local_ports(conn, server_side=True)
            link = self._incoming(conn, sock, 0)
        except OSError as error:
            self._reject(conn, error)
            return
        link.handshake = ServerHandshake(self.keyring.read, self.cluster_id, self.draw(NONCE_BYTES), ports)
        link.accept_handler = accept_handler
        self._watch_handshake(link)
        if (oldest := self.unauthenticated.add(link)) is not None:
            self.drop(oldest, "too many unauthenticated connections")

    def _incoming(self, conn: system.Socket, sock: Any, role: int) -> Link:
        """Makes the link of an accepted connection, on `sock`. Raises OSError."""
        conn.setblocking(False)
        link = Link(self, sock, None, role)
        link.incoming = True
        self._epoll.register(link.fd, EPOLLIN)
        self.links[link.fd] = link
        return link

    def _reject(self, conn: system.Socket, error: Exception) -> None:
        log.warning("%s: cannot take a connection: %s", self.name, error)
        conn.close()

    def _pause_accepting(self, listener: system.Socket) -> None:
        def resume() -> None:
            if listener.fileno() in self._listeners:
                self._epoll.modify(listener.fileno(), EPOLLIN)

        self._epoll.modify(listener.fileno(), 0)
        self.call_later(ACCEPT_PAUSE_MS, resume)

    def rearm(self, link: Link) -> None:
        self._epoll.modify(link.fd, EPOLLIN | EPOLLOUT if link.writing else EPOLLIN)

    def _receive(self, link: Link) -> None:
        try:
            filled = link.decoder.is_hungry and link.decoder.fill(link.sock.recv_into)
            data = b"" if filled else link.sock.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except (TlsError, ProtocolError) as error:
            self._on_tls_failed(link, error)
            return
        except OSError as error:
            self._on_connection_lost(link, f"read failed: {error}")
            return
        if not (data or filled):
            cut = " in the middle of a frame" if link.decoder.pending_bytes or link.handshake is not None else ""
            self._on_connection_lost(link, "closed by the peer" + cut)
            return
        self.received(link, data)

    def read_rest(self, link: Link) -> None:
        """Handles a dead peer's remaining messages, under the lock. Bounded: another process may be sending."""
        for _ in range(REST_READS_MAX):
            if link.closed or link.sock is None:
                return
            self._receive(link)

    def received(self, link: Link, data: bytes) -> None:
        """Handles bytes that arrived on a link, under the lock."""
        handler = link.handler
        try:
            if link.handshake is not None:
                data = self._continue_handshake(link, data)
                if not data:
                    return
            link.frames(data)
        except TlsError as error:
            self._on_tls_failed(link, error)
        except (ProtocolError, ProtocolVersionError, AuthenticationError) as error:
            self.refused += 1
            if refusal := getattr(link.handshake, "refusal", b""):
                try:
                    link.sock.send(refusal)
                except OSError:
                    pass
            self.drop(link, str(error), error)
        except msgspec.MsgspecError as error:
            self.refused += 1
            self.drop(link, f"undecodable payload: {error}")
        except MemoryError:
            log.warning("%s: a link is closed, because there is no memory for its message", self.name)
            self.drop(link, "out of memory")
        except Exception as error:
            self.internal_error("a message handler", error, link.handler or handler)
            self.drop(link, f"internal error: {error!r}")

    def _continue_handshake(self, link: Link, data: bytes) -> bytes:
        handshake = link.handshake
        assert handshake is not None
        try:
            link.sock = advance(handshake, link.sock, data, self.tls_dir, self.session_dir)
        except NoProcessError as error:
            link.refused = True
            self._on_connection_lost(link, str(error))
            return b""
        except TlsError, ProtocolError, ProtocolVersionError, AuthenticationError:
            raise
        except OSError as error:
            self._on_connection_lost(link, f"write failed: {error}")
            return b""
        if not handshake.done:
            return b""
        link.handshake = link.on_failed = None
        if link.watchdog is not None:
            link.watchdog.cancel()
            link.watchdog = None
        if isinstance(handshake, ServerHandshake):
            self.unauthenticated.on_authenticated(link)
            link.role = handshake.role
            link.process = handshake.process
            link.token = handshake.token
            if is_viewer_token(link.token):
                link.is_viewer = True
                link.decoder = FrameDecoder(VIEWER_FRAME_BYTES_MAX)
            self._configure(link.sock, link.role)
            link.handler = link.accept_handler(link) if link.accept_handler is not None else None
            if link.handler is None:
                self.refused += 1
                self.drop(link, f"no handler for role {link.role}")
                return b""
        else:
            link.python_minor = handshake.python_minor
            on_open, link.on_open = link.on_open, None
            if on_open is not None:
                on_open(link)
        link.flush()
        return handshake.rest

    def _on_connection_lost(self, link: Link, reason: str) -> None:
        """Handles a lost connection: closes the link, unless it is still being dialled."""
        if link.on_failed is None:
            self.drop(link, reason)
            return
        self._close_socket(link)

        def notify() -> None:
            if link.on_failed is not None and link.sock is None and not link.closed and link not in self.connecting:
                link.on_failed(link, reason, link.refused)

        self.call_later(0, notify)

    def _close_socket(self, link: Link) -> None:
        self._stop_connecting(link)
        sock, link.sock = link.sock, None
        if self.links.get(link.fd) is link:
            del self.links[link.fd]
            try:
                self._epoll.unregister(link.fd)
            except OSError:
                pass
        link.fd = -1
        link.writing = False
        if sock is not None:
            if link.role in tcp.DURABLE_ROLES and sock.family != AF_UNIX:
                tcp.allow_timeout(sock)
            try:
                sock.close()
            except OSError:
                pass  # user code has closed the descriptor

    def drop(self, link: Link, reason: str, error: Exception | None = None) -> None:
        """Closes a link and notifies its handler."""
        if link.closed:
            return
        link.closed = True
        if link.watchdog is not None:
            link.watchdog.cancel()
            link.watchdog = None
        self._close_socket(link)
        link.out.clear()
        link.ahead.clear()
        handler, link.handler = link.handler, None
        if handler is not None:
            link.error = error
            try:
                handler.on_closed(link, reason)
            except Exception as failure:
                self.internal_error("on_closed", failure, handler)
        elif link.incoming and (line := self.unauthenticated.on_closed(link, reason, self.now_ms())):
            log.info("%s: incoming link closed: %s", self.name, line)

    def detach(self, link: Link) -> None:
        """Removes a link, for another reactor to `attach`."""
        self.links.pop(link.fd, None)
        self._epoll.unregister(link.fd)

    def attach(self, link: Link, handler: Handler) -> None:
        """Takes over a link from another reactor."""
        link.reactor = self
        link.handler = handler
        self.links[link.fd] = link
        self._epoll.register(link.fd, EPOLLIN | EPOLLOUT if link.writing else EPOLLIN)

    def adopt(self, sock: system.Socket, role: int, accept_handler: Callable[[Link], Handler | None]) -> None:
        """Takes over a connection that another process accepted and authenticated, and completes its handshake."""
        try:
            self._configure(sock, role)
            link = self._incoming(sock, sock, role)
        except OSError as error:
            self._reject(sock, error)
            return
        link.handler = accept_handler(link)
        if link.handler is None:
            self.drop(link, f"no handler for role {role}")
            return
        try:
            sock.send(bytes([ACCEPTED]))
        except OSError as error:
            self.drop(link, f"write failed: {error}")

    # --- other descriptors -------------------------------------------------------------------------------------------

    def watch(self, fd: int, callback: Callable[[], None]) -> None:
        """Calls `callback` under the lock whenever `fd` is readable (level-triggered)."""
        self._callbacks[fd] = callback
        self._epoll.register(fd, EPOLLIN)

    def watch_socket(self, sock: system.Socket, callback: Callable[[], None]) -> None:
        """Works like `watch`, and takes the socket over: `unwatch` and `close` close it."""
        self._owned[sock.fileno()] = sock
        self.watch(sock.fileno(), callback)

    def has_socket(self, fd: int) -> bool:
        return fd in self.links or fd in self._listeners or fd in self._callbacks

    def is_watching(self, fd: int) -> bool:
        return fd in self._callbacks

    def unwatch(self, fd: int) -> None:
        if self._callbacks.pop(fd, None) is not None:
            self._epoll.unregister(fd)
        if fd in self._owned:
            self._owned.pop(fd).close()

    def _on_other_event(self, fd: int) -> None:
        callback = self._callbacks.get(fd)
        listener = self._listeners.get(fd)
        try:
            if callback is not None:
                callback()
            elif listener is not None:
                self._accept(*listener)
        except Exception as error:
            self.internal_error("a callback", error, callback)

    def draw(self, count: int) -> bytes:
        """Random bytes for the ids and nonces of all components on this reactor."""
        return system.urandom(count)

    # --- timers ------------------------------------------------------------------------------------------------------

    def now_ms(self) -> float:
        return system.monotonic() * 1000.0

    def call_later(self, delay_ms: float, fn: Callable[[], None]) -> Timer:
        """Calls `fn` under the lock, not before `delay_ms` from now."""
        timer = Timer(fn)
        due = system.monotonic() + delay_ms / 1000.0
        earlier = not self._timers or due < self._timers[0][0]
        self._timer_count += 1
        heapq.heappush(self._timers, (due, self._timer_count, timer))
        if earlier and self.on_earlier_timer is not None:
            self.on_earlier_timer()
        return timer

    def next_timer_s(self) -> float:
        """Seconds until the next timer is due (a cancelled one counts), infinity when there is none. Needs no lock."""
        try:
            due = self._timers[0][0]
        except IndexError:
            return inf
        left_s = due - system.monotonic()
        return left_s if left_s > 0.0 else 0.0

    def run_timers(self) -> None:
        """Runs the timers that are due, under the lock."""
        now = system.monotonic()
        timers = self._timers
        while timers and (timers[0][0] <= now or timers[0][2].fn is None):  # cancelled timers must cause no wakeup
            _, _, timer = heapq.heappop(timers)
            fn = timer.fn
            if fn is not None:
                timer.cancel()
                try:
                    fn()
                except Exception as error:
                    self.internal_error("a timer", error, fn)
        if self.dirty:
            self.flush_dirty()

    def abandon(self) -> None:
        """In a forked child: closes the child's copies of all descriptors without sending anything."""
        for link in self.links.values():
            link.closed = True
            link.sock.close()
        for link, (connector, _) in self.connecting.items():
            link.closed = True
            connector.close()
        self.connecting.clear()
        for sock, _ in self._listeners.values():
            sock.close()
        while self._owned:
            self._owned.popitem()[1].close()
        self.links.clear()
        self.closed = True
        self._gate.close()
        self._epoll.close()

    # --- end ---------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Closes all sockets without notifying handlers."""
        for link in [*self.links.values(), *self.connecting]:
            link.handler = None
            if link.handshake is None:
                link.writing = False
                link.flush()
            self.drop(link, "shutting down")
        for sock, _ in self._listeners.values():
            sock.close()
        while self._owned:
            self._owned.popitem()[1].close()
        self._listeners.clear()
        self._callbacks.clear()
        self._timers.clear()
        self.closed = True
        while self.followers:
            self.wake_follower()
        self._gate.close()
        self._epoll.close()
