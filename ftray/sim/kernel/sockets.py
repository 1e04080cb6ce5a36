"""Unix and TCP sockets of the simulated kernel, with descriptor passing.

Role: part of the simulated kernel. `Endpoint` is the kernel's side of a socket, and `Socket` the object that programs
hold. Data on unix sockets arrives at once; `network.py` carries that of TCP.

Rules, as on Linux: a sender blocks when its peer has too much unread. Closing a socket with unread data resets the
connection. Data that has arrived can be read before the error. `tests/unit/sim/test_kernel.py` runs one set of
contract tests on this kernel and on the real one.
"""

from __future__ import annotations

import errno
import os
import socket
from array import array
from collections import deque
from collections.abc import Sequence
from select import POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP
from typing import Any
from zlib import crc32

from ftray.sim.kernel.descriptors import Description, os_error
from ftray.sim.kernel.processes import Machine, is_real
from ftray.sim.kernel.scheduler import maybe_preempt, running

UNIX_BUFFER_BYTES = 208 << 10
ATOMIC_BYTES = 128
"""A write of at most this size is never partial: handshakes rely on an empty buffer taking it."""
TRACED_BYTES = 512
Passed = tuple[Description | int, ...]
"""Descriptors in a message: simulated files, or real descriptors."""
FIN = 0
RESET = errno.ECONNRESET
"""The codes that end a stream, in place of data."""


class Endpoint(Description):
    """One end of a connection, or a listening socket."""

    def __init__(self, machine: Machine, family: int, kind: int) -> None:
        super().__init__()
        self.machine = machine
        self.family = family
        self.kind = kind
        self.address: Any = None
        self.options: dict[tuple[int, int], int] = {}
        self.backlog: deque[Endpoint] | None = None
        self.peer: Endpoint | None = None
        self.connecting = False
        self.gone = False
        """Closed, reset or timed out: it answers each packet with a reset."""
        self.error = 0
        self.read_closed = self.write_closed = False
        self.inbox: deque[tuple[bytes, Passed]] = deque()
        self.unread_bytes = 0
        """Sent from here, and not yet read by the peer."""
        self.buffer_bytes = UNIX_BUFFER_BYTES if family == socket.AF_UNIX else machine.network.buffer_bytes
        self.stalled = False
        """Whether a fault keeps the socket from being writable."""

    def events(self) -> int:
        if self.backlog is not None:
            return POLLIN if self.backlog else 0
        events = POLLIN if self.inbox else 0
        if self.read_closed:
            events |= POLLIN | POLLRDHUP
            if self.write_closed:
                events |= POLLHUP | POLLOUT | (POLLERR if self.error else 0)
        if self.unread_bytes < self.buffer_bytes and not (self.connecting or self.stalled):
            events |= POLLOUT
        return events

    def send(self, data: Any, passed: Passed = ()) -> int:
        """Takes as much as there is room for. The socket must be writable."""
        if self.write_closed or self.peer is None:
            if self.family == socket.AF_UNIX:  # A pending error is left for a read.
                raise os_error(errno.EPIPE)
            error, self.error = self.error, 0
            raise os_error(error or errno.EPIPE)
        network = self.machine.network
        size = len(data)
        if size > ATOMIC_BYTES and self.kind == socket.SOCK_STREAM:
            size = min(size, self.buffer_bytes - self.unread_bytes)
        size = network.accepted_bytes(self, size)
        chunk = bytes(data) if size == len(data) else bytes(memoryview(data)[:size])
        self.unread_bytes += size
        network.sim.count(b"%d %d" % (size, crc32(chunk[:TRACED_BYTES])))
        if self.family == socket.AF_UNIX:
            self.peer.receive(chunk, passed)
        else:
            network.transmit(self, chunk)
        return size

    def receive(self, data: bytes, passed: Passed = ()) -> None:
        if data:
            self.inbox.append((data, passed))
            self.changed()

    def receive_end(self, code: int) -> None:
        """Handles `FIN`, or an error that ends the connection."""
        if code == RESET and self.read_closed and self.family != socket.AF_UNIX:
            code = errno.EPIPE  # After a FIN, a reset is an error for writes only.
        self.read_closed = True
        if code:
            self.error = code
            self.gone = True
            self.write_closed = True
            self.connecting = False
        self.changed()

    def take(self, count: int) -> tuple[bytes, Passed]:
        """Reads what has arrived. The socket must be readable."""
        inbox = self.inbox
        if not inbox:
            if self.error not in (0, errno.EPIPE):
                error, self.error = self.error, 0
                raise os_error(error)
            return b"", ()
        data, passed = inbox.popleft()
        while inbox and not passed and len(data) < count and self.kind == socket.SOCK_STREAM:
            more, passed = inbox.popleft()
            data += more
        if len(data) > count and self.kind == socket.SOCK_STREAM:  # The rest of a packet is discarded.
            inbox.appendleft((data[count:], ()))
            data = data[:count]
        peer = self.peer
        assert peer is not None
        was_full = peer.unread_bytes >= peer.buffer_bytes
        peer.unread_bytes -= len(data)
        if was_full:
            peer.changed()
        return data[:count], passed

    def write(self, data: bytes) -> int:
        return self.send(data)

    def send_end(self, code: int) -> None:
        if self.peer is None or self.gone:
            return
        if self.family == socket.AF_UNIX:
            self.peer.receive_end(code)
        else:
            self.machine.network.transmit(self, code)

    def on_close(self) -> None:
        if self.family != socket.AF_UNIX and self.address and self.machine.bound.get(self.address[1]) is self:
            del self.machine.bound[self.address[1]]
        backlog, self.backlog = self.backlog, None
        for waiting in backlog or ():
            waiting.abandon(RESET)
        self.abandon(RESET if self.inbox else FIN)

    def abandon(self, code: int) -> None:
        if self.family == socket.AF_UNIX and self.peer is not None:
            self.peer.write_closed = True
        self.send_end(code)
        self.gone = True
        self.connecting = False
        while self.inbox:
            _discard(self.inbox.popleft()[1])

    def accept_from(self, client: Endpoint) -> Endpoint:
        """Makes the server's end of a connection to this listening socket."""
        assert self.backlog is not None
        server = Endpoint(self.machine, self.family, self.kind)
        server.address = self.address if self.family == socket.AF_UNIX else (self.machine.address, self.address[1])
        server.peer = client
        client.peer = server
        self.backlog.append(server)
        self.changed()
        return server


def _discard(passed: Passed) -> None:
    for each in passed:
        os.close(each) if isinstance(each, int) else each.release()


class Socket:
    """A simulated `socket.socket`, for IPv4 and unix sockets. Datagram sockets can only look up a route."""

    def __init__(
        self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0, fileno: int | None = None
    ) -> None:
        self._process = process = running.thread.process
        if fileno is None:
            if family not in (socket.AF_INET, socket.AF_UNIX):
                raise os_error(errno.EAFNOSUPPORT)
            made = Endpoint(process.machine, family, type & ~(socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC))
            made.blocking = not type & socket.SOCK_NONBLOCK
            fileno = process.install(made)
        end = process.lookup(fileno)
        if not isinstance(end, Endpoint):
            raise os_error(errno.ENOTSOCK)
        self._fd = fileno
        self._end = end
        self.family = end.family
        self.type = end.kind
        self._timeout_s: float | None = None

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    @property
    def endpoint(self) -> Endpoint:
        """The kernel's side, for tools that watch the network."""
        return self._end

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._process.close(fd)

    def _open(self) -> Endpoint:
        if self._fd < 0:
            raise os_error(errno.EBADF)
        return self._end

    # --- options ------------------------------------------------------------------------------------------------------

    def setblocking(self, blocking: bool) -> None:
        self.settimeout(None if blocking else 0.0)

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s
        self._open().blocking = timeout_s != 0.0

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self._open().options[level, option] = value

    def getsockopt(self, level: int, option: int, length: int = 0) -> int | bytes:
        end = self._open()
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            error, end.error = end.error, 0
            return error
        return b"" if length else end.options.get((level, option), 0)

    def getsockname(self) -> Any:
        return self._open().address

    def getpeername(self) -> Any:
        end = self._open()
        if end.peer is None or end.gone:
            raise os_error(errno.ENOTCONN)
        return end.peer.address

    # --- connections --------------------------------------------------------------------------------------------------

    def bind(self, address: Any) -> None:
        end = self._open()
        key = address
        if self.family != socket.AF_UNIX:
            key = address[1] or next(end.machine.ports)
            address = address[0], key
        if key in end.machine.bound:
            raise os_error(errno.EADDRINUSE)
        end.address = address
        end.machine.bound[key] = end

    def listen(self, backlog: int = 128) -> None:
        self._open().backlog = deque()

    def accept(self) -> tuple[Socket, Any]:
        end = self._open()
        end.await_events(POLLIN, self._timeout_s)
        assert end.backlog is not None
        server = end.backlog.popleft()
        assert server.peer is not None
        return Socket(fileno=self._process.install(server)), server.peer.address

    def connect(self, address: Any) -> None:
        if code := self.connect_ex(address):
            raise os_error(code)

    def connect_ex(self, address: Any) -> int:
        end = self._open()
        machine = end.machine
        if self.family == socket.AF_UNIX:
            listener = machine.bound.get(address)
            if listener is None or listener.backlog is None:
                return errno.ENOENT if listener is None else errno.ECONNREFUSED
            listener.accept_from(end)
            return 0
        end.address = machine.address, next(machine.ports)
        if self.type == socket.SOCK_DGRAM:
            return 0
        machine.network.connect(end, *address)
        if not end.blocking:
            return errno.EINPROGRESS
        end.await_events(POLLOUT, self._timeout_s)
        error, end.error = end.error, 0
        return error

    def shutdown(self, how: int) -> None:
        end = self._open()
        if how != socket.SHUT_WR:
            end.receive_end(FIN)
            if self.family == socket.AF_UNIX and end.peer is not None:
                end.peer.write_closed = True
                end.peer.changed()
        if how != socket.SHUT_RD and not end.write_closed:
            end.write_closed = True
            end.send_end(FIN)

    # --- data ---------------------------------------------------------------------------------------------------------

    def send(self, data: Any, passed: Passed = ()) -> int:
        maybe_preempt()
        end = self._open()
        end.await_events(POLLOUT, self._timeout_s)
        return end.send(data, passed)

    def sendall(self, data: Any) -> None:
        view = memoryview(data)
        while view:
            view = view[self.send(view) :]

    def recv(self, count: int) -> bytes:
        end = self._open()
        end.await_events(POLLIN, self._timeout_s)
        data, passed = end.take(count)
        _discard(passed)
        return data

    def recv_into(self, view: memoryview) -> int:
        data = self.recv(len(view))
        view[: len(data)] = data
        return len(data)

    def recvmsg(self, count: int, room: int = 0, flags: int = 0) -> tuple[bytes, list[Any], int, None]:
        end = self._open()
        if flags & socket.MSG_DONTWAIT and not end.events() & POLLIN:
            raise os_error(errno.EAGAIN)
        end.await_events(POLLIN, self._timeout_s)
        data, passed = end.take(count)
        fds = array("i")
        for each in passed:
            if isinstance(each, int):
                fds.append(each)
            else:
                fds.append(self._process.install(each))
                each.release()
        return data, [(socket.SOL_SOCKET, socket.SCM_RIGHTS, fds.tobytes())] if fds else [], 0, None


def socketpair(family: int = socket.AF_UNIX, type: int = socket.SOCK_STREAM) -> tuple[Socket, Socket]:
    one = Socket(family, type)
    other = Socket(family, type)
    one._end.peer = other._end
    other._end.peer = one._end
    return one, other


def send_fds(sock: Socket, buffers: Sequence[bytes], fds: Sequence[int]) -> int:
    """The simulated `socket.send_fds`."""
    end = sock._open()
    end.await_events(POLLOUT, sock._timeout_s)
    if end.write_closed:
        raise os_error(errno.EPIPE)
    passed = tuple(os.dup(fd) if is_real(fd) else sock._process.lookup(fd) for fd in fds)
    for each in passed:
        if not isinstance(each, int):
            each.references += 1
    return end.send(b"".join(buffers), passed)
