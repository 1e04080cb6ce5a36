"""TCP connections that emulate the cuts, delay and loss published on the board (`board.py`).

Role: shell, in the processes of a cluster under test. `layer.py` installs them.

- *cut*: writes are buffered and nothing is read, not even EOF. New connections hang. Connections on which ftray sets a
  kernel timeout break after that time.
- *late*, *lossy*: writes are delayed. TCP retransmits lost data, so loss is a delay too.

After the fault, buffered data arrives in order. A thread polls the board and sends the data that is due, because the
reactor does not know about it and a worker's main thread may block in the reactor indefinitely.
"""

from __future__ import annotations

import errno
import os
import random
import select
import socket
import threading
import time
import weakref
from collections import deque
from typing import Any

from ftray.chaos.board import Reader
from ftray.chaos.conditions import ANYBODY, CLEAR, Conditions, Way
from ftray.chaos.trace import clock_ms
from ftray.wire import tcp
from ftray.wire.reactor import Link

LOOK_S = 0.02
"""How often a process polls the board when no data is pending."""
BUSY_S = 0.002
AGAIN_MS = 200.0
"""TCP's retransmission timeout."""


class Layer:
    """A process's view of the board, and the thread that sends delayed data."""

    def __init__(self, folder: str, member: str) -> None:
        self.member = member
        self.board = Reader(folder)
        self.rng = random.Random()
        self.wires: weakref.WeakSet[Wire] = weakref.WeakSet()
        self._lock = threading.Lock()
        self._pid = 0
        self._thread: threading.Thread | None = None
        self._closed = False

    def add(self, wire: Wire) -> None:
        """Watches a connection."""
        with self._lock:
            self.wires.add(wire)
            if self._pid != os.getpid():  # a worker has been forked
                self._pid = os.getpid()
                self._thread = threading.Thread(target=self._run, name="chaos-layer", daemon=True)
                self._thread.start()

    def close(self) -> None:
        """Ends the thread."""
        self._closed = True
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while not self._closed:
            with self._lock:
                wires = list(self.wires)
            conditions = self.board.conditions()
            busy = False
            for wire in wires:
                busy |= wire.step(conditions)
            del wires
            time.sleep(BUSY_S if busy else LOOK_S)

    def holds(self, what: Any) -> bool:
        """Whether this process's member has that condition now."""
        return self.board.conditions().holds(what, self.member)


class Wire:
    """Wraps a link's TCP socket. Used under the reactor's lock, and by the layer's thread."""

    def __init__(self, layer: Layer, link: Link, sock: socket.socket, there: tuple[str, int]) -> None:
        self._layer = layer
        self._link = link
        self._sock = sock
        self._there = there
        """The address of the other end."""
        self._peer = ANYBODY
        self._lock = threading.RLock()
        self._kept: deque[tuple[float, bytes]] = deque()
        """Buffered writes, as (due time, bytes)."""
        self._cut_since: float | None = None
        self._broken = False
        self._closed = False
        self.deaf = False
        """The socket is unregistered from the reactor."""
        layer.add(self)

    # --- as a socket --------------------------------------------------------------------------------------------------

    @property
    def family(self) -> int:
        return self._sock.family

    def fileno(self) -> int:
        return self._sock.fileno()

    def setsockopt(self, *arguments: Any) -> None:
        self._sock.setsockopt(*arguments)

    def getsockopt(self, *arguments: Any) -> Any:
        return self._sock.getsockopt(*arguments)

    def send(self, data: bytes | bytearray) -> int:
        with self._lock:
            self._check()
            way = self._way(self._layer.board.conditions(), leaving=True)
            if way is CLEAR and not self._kept:
                return self._sock.send(data)
            late_ms = way.late_ms + (AGAIN_MS if way.lost and self._layer.rng.random() < way.lost else 0.0)
            self._kept.append((clock_ms() + late_ms, bytes(data)))
            return len(data)

    def recv(self, count: int) -> bytes:
        with self._lock:
            self._check()
            if self._way(self._layer.board.conditions(), leaving=False).cut:
                self.turn_deaf()
                raise BlockingIOError
            return self._sock.recv(count)

    def close(self) -> None:
        with self._lock:
            if self._kept and self._cut_since is None and not self._broken:
                try:
                    self._sock.send(b"".join(data for _, data in self._kept))
                except OSError:
                    pass
            self._closed = True
            self._sock.close()

    def bare(self) -> socket.socket:
        """The underlying socket."""
        return self._sock

    def _check(self) -> None:
        if self._broken:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))

    # --- faults -------------------------------------------------------------------------------------------------------

    def _way(self, conditions: Conditions, leaving: bool) -> Way:
        if not conditions:
            return CLEAR
        if not self._peer:
            self._peer = self._layer.board.member_at(self._there)
        own, other = self._layer.member, self._peer
        return conditions.way(own, other) if leaving else conditions.way(other, own)

    def step(self, conditions: Conditions) -> bool:
        """Applies the conditions and sends the data that is due. Returns whether more is pending."""
        with self._lock:
            if self._closed or self._broken:
                return False
            arriving, leaving = (self._way(conditions, leaving=each) for each in (False, True))
            if arriving.cut or leaving.cut:
                now = clock_ms()
                self._cut_since = self._cut_since or now
                # Neither end receives acknowledgements, so both time out.
                if self._link.role in tcp.REDIALLED_ROLES and now - self._cut_since > tcp.UNACKNOWLEDGED_MS:
                    self._break()
                    return False
            else:
                self._cut_since = None
            if self.deaf and not arriving.cut:
                self.hear_again()
            if leaving.cut:
                return False
            self._move()
            return bool(self._kept)

    def _move(self) -> None:
        now = clock_ms()
        while self._kept and self._kept[0][0] <= now:
            due, data = self._kept[0]
            try:
                sent = self._sock.send(data)
            except BlockingIOError:
                return
            except OSError:  # the reader will get the error
                self._kept.clear()
                return
            if sent < len(data):
                self._kept[0] = (due, data[sent:])
                return
            self._kept.popleft()

    def _break(self) -> None:
        self._broken = True
        try:
            self._sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass
        self.hear_again()

    def turn_deaf(self) -> None:
        """Unregisters the socket from the reactor, which would otherwise spin on it."""
        with self._lock:
            if not self.deaf:
                self.deaf = True
                try:
                    self._link.reactor._epoll.unregister(self._sock.fileno())
                except (OSError, ValueError):
                    pass

    def hear_again(self) -> None:
        with self._lock:
            if self.deaf and not self._closed:
                self.deaf = False
                events = select.EPOLLIN | (select.EPOLLOUT if self._link.writing else 0)
                try:
                    self._link.reactor._epoll.register(self._sock.fileno(), events)
                except (OSError, ValueError):
                    pass
