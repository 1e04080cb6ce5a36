"""One port per machine: a node accepts the connections for its processes and passes the sockets to them.

Role: shell, both ends, under the reactor's lock. A remote peer connects to the node and names a process
(`handshake.py`). `Handover` passes the authenticated socket on with SCM_RIGHTS, over a unix connection that it keeps
for each process ever requested. `Arrivals` receives the socket and sends the handshake's last reply. The two processes
then communicate directly.

Rules: the node reports a missing process at once, and that proves its death. A process that is stopped, or busy in a
long call, accepts its connections later, as on its own socket. If too many are waiting, the excess ones are closed and
their peers redial.

Rejected: a port per process (some ten thousand to open in a firewall); forwarding (every byte would cross a kernel
twice more).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ftray import system
from ftray.wire.descriptors import receive_fds
from ftray.wire.handshake import NO_PROCESS, ROLE_HANDOVER
from ftray.wire.reactor import Handler, Link, Reactor
from ftray.wire.values import Message

SOCKETS_MAX = 16
"""Sockets received per read."""
BUSY = "the process takes no connections now"


class _Way:
    """The connection to one process of this node."""

    __slots__ = ("sock", "waiting")

    def __init__(self) -> None:
        self.sock: system.Socket | None = None
        """None until it is open."""
        self.waiting: list[Link] = []


class Handover:
    """The node's side. `socket_of(process)` returns the endpoint of a local process, or ''. `comes_back(process)`
    returns whether a successor is about to replace it.
    """

    def __init__(
        self, reactor: Reactor, socket_of: Callable[[bytes], str], comes_back: Callable[[bytes], bool] = lambda x: False
    ) -> None:
        self._reactor = reactor
        self._socket_of = socket_of
        self._comes_back = comes_back
        self._ways: dict[bytes, _Way] = {}

    def accept(self, link: Link) -> Handler:
        """Takes an authenticated connection for one of this node's processes."""
        self._reactor.call_later(0, partial(self._pass_on, link))  # the reactor is still accepting it
        return self

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """A peer must not send before the handshake's last reply."""
        self._reactor.drop(link, "it spoke before it was answered")

    def on_closed(self, link: Link, reason: str) -> None:
        """The connection to the process failed to open, or the peer left. Waiting peers redial."""
        for process, way in list(self._ways.items()):
            if way is link.tag:
                del self._ways[process]
                for waiting in way.waiting:
                    self._reactor.drop(waiting, BUSY)

    def gone(self, process: bytes) -> None:
        """Refuses the waiting connections of a local process that is dead or cannot take sockets."""
        way = self._ways.pop(process, None)
        if way is not None:
            if way.sock is not None:
                way.sock.close()
            for link in way.waiting:
                self._refuse(link)

    def close(self) -> None:
        """Called when the node shuts down."""
        for process in list(self._ways):
            self.gone(process)

    def _pass_on(self, link: Link) -> None:
        if link.closed:
            return
        endpoint = self._socket_of(link.process)
        if not endpoint:
            self._refuse(link)
            return
        way = self._ways.get(link.process)
        if way is None:
            way = self._ways[link.process] = _Way()
            try:
                opening = self._reactor.connect(endpoint, ROLE_HANDOVER, self, on_open=self._opened)
            except OSError:  # its backlog is full, or its death is not yet detected: the peer redials
                del self._ways[link.process]
                self._reactor.drop(link, BUSY)
                return
            opening.tag = way
        if way.sock is None:
            way.waiting.append(link)
        else:
            self._send(way.sock, link)

    def _opened(self, opening: Link) -> None:
        self._reactor.call_later(0, partial(self._ready, opening))

    def _ready(self, opening: Link) -> None:
        way = opening.tag
        if opening.closed or not isinstance(way, _Way):
            return
        self._reactor.detach(opening)
        way.sock = opening.sock
        waiting, way.waiting = way.waiting, []
        for link in waiting:
            if not link.closed:
                self._send(opening.sock, link)

    def _send(self, sock: system.Socket, link: Link) -> None:
        try:
            system.send_fds(sock, [bytes([link.role])], [link.fd])
        except BlockingIOError:
            self._reactor.drop(link, BUSY)
            return
        except OSError:
            self._refuse(link)
            return
        self._reactor.detach(link)
        link.closed = True
        link.sock.close()  # the process has its own descriptor

    def _refuse(self, link: Link) -> None:
        """Reports that there is no such process, unless a successor is coming. The peer then considers it dead."""
        if self._comes_back(link.process):
            self._reactor.drop(link, BUSY)
        elif not link.closed:
            try:
                link.sock.send(bytes([NO_PROCESS]))
            except OSError:
                pass
            self._reactor.drop(link, "the process is gone")


class Arrivals:
    """The driver's or worker's side. `accept` picks a connection's handler by role, as for `Reactor.listen`."""

    def __init__(self, reactor: Reactor, accept: Callable[[Link], Handler | None]) -> None:
        self._reactor = reactor
        self._accept = accept

    def accept(self, link: Link) -> Handler | None:
        """For `Reactor.listen`: accepts every connection to the process's own socket."""
        if link.role != ROLE_HANDOVER:
            return self._accept(link)
        self._reactor.call_later(0, partial(self._begin, link))
        return self

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """This link carries only sockets."""
        self._reactor.drop(link, "a node sent a message where it hands over sockets")

    def on_closed(self, link: Link, reason: str) -> None:
        """There is no state to release."""

    def _begin(self, link: Link) -> None:
        if not link.closed:
            self._reactor.detach(link)
            self._reactor.watch_socket(link.sock, partial(self._arrived, link.sock))

    def _arrived(self, sock: system.Socket) -> None:
        try:
            roles, fds = receive_fds(sock, SOCKETS_MAX)
        except BlockingIOError:
            return
        except OSError:
            roles, fds = b"", []
        if not roles:
            self._reactor.unwatch(sock.fileno())
        for role, fd in zip(roles, fds):
            self._reactor.adopt(system.Socket(fileno=fd), role, self._accept)
        for fd in fds[len(roles) :]:
            system.close(fd)  # no role came with it, so it would leak
