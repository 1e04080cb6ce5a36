"""Sockets and epoll objects that emulate the cuts, delay and loss published on the board (`board.py`).

Role: shell, in the processes of a cluster under test. `layer.py` supplies them through `ftray.base.system`. Only TCP is
affected.

- *cut*: writes are buffered and nothing is read, not even EOF. New connections hang. Connections with a
  `TCP_USER_TIMEOUT` break after that time.
- *late*, *lossy*: writes are delayed. TCP retransmits lost data, so loss is a delay too.

After the fault, buffered data arrives in order. A thread polls the board and sends the data that is due, because the
socket's user does not know about it and may block in epoll indefinitely. Object transfers read with `recv_into` and
wait in trio, so a cut stops them at the sender.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
import select
import socket
import threading
import time
import weakref
from collections import deque
from typing import Any, ClassVar

from ftray.chaos.board import Reader
from ftray.chaos.conditions import ANY_MEMBER, CLEAR, PathState
from ftray.chaos.harness_errors import guarded
from ftray.chaos.trace import clock_ms

IDLE_POLL_S = 0.02
"""How often a process without pending data polls the board."""
BUSY_POLL_S = 0.002
"""How often a process with pending data polls the board."""
RETRANSMIT_MS = 200.0


class FaultyNetwork:
    """A process's TCP sockets, and the thread that applies the board's conditions to them."""

    def __init__(self, board: Reader, member: str) -> None:
        self.board = board
        self.member = member
        self.socket_class = type("Socket", (FaultySocket,), {"network": self})
        self._closed = False
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self.lock = threading.RLock()
        self.rng = random.Random()
        self.sockets: weakref.WeakValueDictionary[int, FaultySocket] = weakref.WeakValueDictionary()
        """The open TCP sockets, by descriptor."""
        self._thread: threading.Thread | None = None

    def add(self, sock: FaultySocket) -> None:
        with self.lock:
            self.sockets[sock.fileno()] = sock
            if self._thread is None:
                self._thread = threading.Thread(target=guarded(self._run), name="chaos-layer", daemon=True)
                self._thread.start()

    def close(self) -> None:
        """Ends the thread."""
        self._closed = True
        if self._thread is not None:
            self._thread.join()

    def sendfile(self, target: int, source: int, offset: int, count: int) -> int:
        """`os.sendfile`, through the socket's buffer while a fault delays its data."""
        sock = self.sockets.get(target)
        if sock is not None and sock.is_delayed():
            return sock.send(os.pread(source, count, offset))
        return os.sendfile(target, source, offset, count)

    def _run(self) -> None:
        while not self._closed:
            with self.lock:
                pending = sum(sock.step() for sock in list(self.sockets.values()))
            time.sleep(BUSY_POLL_S if pending else IDLE_POLL_S)


class FaultyEpoll:
    """An epoll object that reports no events for muted sockets."""

    def __init__(self, network: FaultyNetwork) -> None:
        self._network = network
        self._epoll = epoll = select.epoll()
        self.fileno = epoll.fileno
        self.poll = epoll.poll
        self.close = epoll.close

    def register(self, file: Any, events: int) -> None:
        if self._update(file, events):
            self._epoll.register(file, events)

    def modify(self, file: Any, events: int) -> None:
        if self._update(file, events):
            self._epoll.modify(file, events)

    def unregister(self, file: Any) -> None:
        if self._update(file, None):
            self._epoll.unregister(file)

    def _update(self, file: Any, events: int | None) -> bool:
        """Passes the change to a TCP socket. Returns True for any other descriptor."""
        sock = self._network.sockets.get(file if isinstance(file, int) else file.fileno())
        if sock is not None:
            sock.set_events(self._epoll, events)
        return sock is None


class FaultySocket(socket.socket):
    """A socket under the faults of its process's member. `FaultyNetwork.socket_class` is the class to instantiate."""

    network: ClassVar[FaultyNetwork]

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._tcp = self.family != socket.AF_UNIX and self.type == socket.SOCK_STREAM
        self._peer = ANY_MEMBER
        self._unpublished = False
        """An outgoing connection whose address is not yet on the board."""
        self._buffer: deque[tuple[float, memoryview]] = deque()
        """Delayed writes, with their due times."""
        self._events: dict[select.epoll, int] = {}
        self._muted = False
        """The socket is removed from its epoll objects, whose users would otherwise spin on it."""
        self._syn_lost = self._timed_out = False
        self._timeout_ms = 0
        self._cut_since: float | None = None
        if self._tcp:
            self.network.add(self)

    # --- the socket interface -----------------------------------------------------------------------------------------

    def listen(self, *backlog: int) -> None:
        super().listen(*backlog)
        if self._tcp:
            self._publish()

    def accept(self) -> tuple[socket.socket, Any]:
        accepted, address = super().accept()
        return type(self)(fileno=accepted.detach()), address

    def connect_ex(self, address: Any) -> int:
        if self._tcp:
            self._peer = self.network.board.member_at(address[:2])
            self._unpublished = True
            if any(path.cut for path in self._paths()):
                self._syn_lost = self._muted = True
                return errno.EINPROGRESS
        return super().connect_ex(address)

    def getpeername(self) -> Any:
        """Hides that the peer is on this machine, so that objects are not copied through shared memory."""
        address = super().getpeername()
        return ("peer.invalid", *address[1:]) if self._tcp else address

    def setsockopt(self, level: int, option: int, *value: Any) -> None:
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
            self._timeout_ms = value[0]
        super().setsockopt(level, option, *value)

    def send(self, data: Any, flags: int = 0) -> int:
        with self.network.lock:
            self._check_timeout()
            if self._unpublished:
                self._publish()
            if not self.is_delayed():
                return super().send(data, flags)
            path = self._paths()[0]
            copy = memoryview(bytes(data))
            delay_ms = path.delay_ms + (RETRANSMIT_MS if self.network.rng.random() < path.lost else 0.0)
            self._buffer.append((clock_ms() + delay_ms, copy))
            return len(copy)

    def recv(self, count: int, flags: int = 0) -> bytes:
        with self.network.lock:
            self._check_timeout()
            if self._paths()[1].cut and not self.getblocking():
                self._set_muted(True)
                raise BlockingIOError
        return super().recv(count, flags)

    def close(self) -> None:
        with self.network.lock:
            if self.network.sockets.get(self.fileno()) is self:  # not in a forked child
                del self.network.sockets[self.fileno()]
                if not self._paths()[0].cut:
                    self._flush(float("inf"))
            super().close()

    # --- faults -------------------------------------------------------------------------------------------------------

    def is_delayed(self) -> bool:
        """Whether a write has to go through the buffer."""
        return bool(self._buffer) or self._paths()[0] != CLEAR

    def set_events(self, epoll: select.epoll, events: int | None) -> None:
        """Registers the socket with an epoll object, or unregisters it if `events` is None."""
        with self.network.lock:
            if self._events.pop(epoll, None) is not None and not self._muted:
                epoll.unregister(self)
            if events is not None:
                if not self._muted:
                    epoll.register(self, events)
                self._events[epoll] = events

    def step(self) -> bool:
        """Applies the conditions and sends the data that is due. Returns whether more is pending."""
        if self._syn_lost or self._timed_out:
            return False
        leaving, arriving = self._paths()
        now = clock_ms()
        self._cut_since = (self._cut_since or now) if leaving.cut or arriving.cut else None
        # In a one-way cut neither end receives acknowledgements, so both time out.
        if self._cut_since is not None and 0 < self._timeout_ms < now - self._cut_since:
            self._timed_out = True
            self._buffer.clear()
            with contextlib.suppress(OSError):
                self.shutdown(socket.SHUT_RDWR)
        if self._timed_out or not arriving.cut:
            self._set_muted(False)
        if not leaving.cut:
            self._flush(now)
        return bool(self._buffer) and not leaving.cut

    def _publish(self) -> None:
        self._unpublished = False
        self.network.board.register(self.getsockname()[:2], self.network.member)

    def _check_timeout(self) -> None:
        if self._timed_out:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))

    def _paths(self) -> tuple[PathState, PathState]:
        """The effects on outgoing and on incoming data."""
        board = self.network.board
        member = self.network.member
        if not self._tcp or not (conditions := board.conditions()):
            return CLEAR, CLEAR
        if not self._peer:
            with contextlib.suppress(OSError):  # not connected
                self._peer = board.member_at(super().getpeername()[:2])
        return conditions.path(member, self._peer), conditions.path(self._peer, member)

    def _flush(self, now: float) -> None:
        while self._buffer and self._buffer[0][0] <= now:
            due, data = self._buffer[0]
            try:
                sent = super().send(data)
            except BlockingIOError:
                return
            except OSError:  # the reader will get the error
                self._buffer.clear()
                return
            if sent < len(data):
                self._buffer[0] = due, data[sent:]
                return
            self._buffer.popleft()

    def _set_muted(self, muted: bool) -> None:
        if muted == self._muted:
            return
        self._muted = muted
        for epoll, events in self._events.items():
            with contextlib.suppress(OSError, ValueError):  # the epoll object is closed
                if muted:
                    epoll.unregister(self)
                else:
                    epoll.register(self, events)
