"""One port per machine: a node accepts the connections for its processes and passes the sockets to them.

Role: shell, both ends, under the reactor's lock. A remote peer connects to the node and names a process
(`handshake.py`). `Handover` passes the authenticated socket on with SCM_RIGHTS, over a unix connection that it keeps
for each process ever requested. `Arrivals` receives the socket and sends the handshake's last reply. The two processes
then communicate directly.

A TLS session cannot be passed on. The node still authenticates the peer, and gives its verdict inside that session, so
only members reach a process and nobody else can report one missing. After HANDED_OVER the peer begins a new session,
with the process, on the same connection.

Rules: the node reports a missing process at once, and that proves its death. A process that is stopped, or busy in a
long call, accepts its connections later, as on its own socket. If too many are waiting, the excess ones are closed and
their peers redial.

Rejected: a port per process (some ten thousand to open in a firewall); forwarding (every byte would cross a kernel
twice more).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial

import msgspec

from ftray.base import system
from ftray.base.wire.channels import is_encrypted
from ftray.base.wire.descriptors import receive_fds
from ftray.base.wire.handshake import ACCEPTED, HANDED_OVER, NO_PROCESS, ROLE_HANDOVER
from ftray.base.wire.reactor import Handler, Link, Reactor
from ftray.base.wire.values import Message

SOCKETS_MAX = 16
"""Sockets received per read."""
_BEGINS_ANEW = 0
"""Stands in place of the role of an encrypted connection, whose handshake the process repeats."""
BUSY = "the process is not accepting connections"


class _Channel(msgspec.Struct, eq=False):
    """The connection to one process of this node."""

    sock: system.Socket | None = None
    """None until it is open."""
    waiting: list[Link] = []


class Handover:
    """The node's side. `socket_of(process)` returns the endpoint of a local process, or ''. `awaits_successor(process)`
    returns whether a successor is about to replace it.
    """

    def __init__(
        self, reactor: Reactor, socket_of: Callable[[bytes], str], awaits_successor: Callable[[bytes], bool]
    ) -> None:
        self._reactor = reactor
        self._socket_of = socket_of
        self._awaits_successor = awaits_successor
        self._channels: dict[bytes, _Channel] = {}

    def accept(self, link: Link) -> Handler:
        """Takes an authenticated connection for one of this node's processes."""
        self._reactor.call_later(0, partial(self._hand_over, link))  # the reactor is still accepting it
        return self

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """A peer must not send before the handshake's last reply."""
        self._reactor.drop(link, "the peer sent a message before the handshake completed")

    def on_closed(self, link: Link, reason: str) -> None:
        """The connection to the process failed to open, or the peer left. Waiting peers redial."""
        for process, channel in list(self._channels.items()):
            if channel is link.tag:
                del self._channels[process]
                for waiting in channel.waiting:
                    self._reactor.drop(waiting, BUSY)

    def gone(self, process: bytes) -> None:
        """Refuses the waiting connections of a local process that is dead or cannot take sockets."""
        channel = self._channels.pop(process, None)
        if channel is not None:
            if channel.sock is not None:
                channel.sock.close()
            for link in channel.waiting:
                self._refuse(link)

    def close(self) -> None:
        """Called when the node shuts down."""
        for process in list(self._channels):
            self.gone(process)

    def _hand_over(self, link: Link) -> None:
        if link.closed:
            return
        endpoint = self._socket_of(link.process)
        if not endpoint:
            self._refuse(link)
            return
        channel = self._channels.get(link.process)
        if channel is None:
            try:
                opening = self._reactor.connect(endpoint, ROLE_HANDOVER, self, on_open=self._on_open)
            except OSError, ValueError:  # its backlog is full, or its death is not yet detected: the peer redials
                self._reactor.drop(link, BUSY)
                return
            channel = opening.tag = self._channels[link.process] = _Channel()
        if channel.sock is None:
            channel.waiting.append(link)
        else:
            self._send(channel.sock, link)

    def _on_open(self, opening: Link) -> None:
        self._reactor.call_later(0, partial(self._on_ready, opening))

    def _on_ready(self, opening: Link) -> None:
        channel = opening.tag
        if opening.closed or not isinstance(channel, _Channel):
            return
        self._reactor.detach(opening)
        channel.sock = opening.sock
        waiting, channel.waiting = channel.waiting, []
        for link in waiting:
            if not link.closed:
                self._send(opening.sock, link)

    def _send(self, sock: system.Socket, link: Link) -> None:
        begins_anew = is_encrypted(link.sock)
        try:
            system.send_fds(sock, [bytes([_BEGINS_ANEW if begins_anew else link.role])], [link.fd])
        except BlockingIOError:
            self._reactor.drop(link, BUSY)
            return
        except OSError:
            self._refuse(link)
            return
        if begins_anew:
            with contextlib.suppress(OSError):  # The process notices too.
                link.sock.send(bytes([HANDED_OVER]))
        self._reactor.detach(link)
        link.closed = True
        link.sock.close()  # the process has its own descriptor

    def _refuse(self, link: Link) -> None:
        """Reports that there is no such process, unless a successor is coming. The peer then considers it dead."""
        if self._awaits_successor(link.process):
            self._reactor.drop(link, BUSY)
        elif not link.closed:
            with contextlib.suppress(OSError):
                link.sock.send(bytes([NO_PROCESS]))
            self._reactor.drop(link, "the process has exited")


class Arrivals:
    """The driver's or worker's side. `accept` picks a connection's handler by role, as for `Reactor.listen`.
    `process` is this process's id."""

    def __init__(self, reactor: Reactor, accept: Callable[[Link], Handler | None], process: bytes = b"") -> None:
        self._process = process
        self._reactor = reactor
        self._accept = accept

    def accept(self, link: Link) -> Handler | None:
        """For `Reactor.listen`: accepts every connection to the process's own socket."""
        if link.role != ROLE_HANDOVER:
            return self._accept(link)
        self._reactor.call_later(0, partial(self._start_receiving, link))
        return self

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """This link carries only sockets."""
        self._reactor.drop(link, "unexpected message on a socket handover link")

    def on_closed(self, link: Link, reason: str) -> None:
        """There is no state to release."""

    def _accept_secured(self, link: Link) -> Handler | None:
        """Ends the second handshake. All processes have the same certificate, so the peer names this one again."""
        handler = self._accept(link) if link.process == self._process else None
        if handler is not None:
            link.out[:0] = bytes([ACCEPTED])
        return handler

    def _start_receiving(self, link: Link) -> None:
        if not link.closed:
            self._reactor.detach(link)
            self._reactor.watch_socket(link.sock, partial(self._on_readable, link.sock))

    def _on_readable(self, sock: system.Socket) -> None:
        try:
            roles, fds = receive_fds(sock, SOCKETS_MAX)
        except BlockingIOError:
            return
        except OSError:
            roles = b""
            fds = []
        if not roles:
            self._reactor.unwatch(sock.fileno())
        for role, fd in zip(roles, fds):
            if role == _BEGINS_ANEW:
                self._reactor.authenticate(system.Socket(fileno=fd), self._accept_secured, begins_with_tls=True)
            else:
                self._reactor.adopt(system.Socket(fileno=fd), role, self._accept)
        for fd in fds[len(roles) :]:
            system.close(fd)  # no role came with it, so it would leak
