"""Moves the messages of one stream over its current socket.

Role: shell around `stream.py`, the same in a client and its proxy. Any thread may send. One thread calls `turn` in a
loop, and only that one touches the socket. What is sent while it waits for the interpreter leaves in one write.

Rejected: the reactor's links (they copy each large value whole, and their output ends with their connection).
"""

from __future__ import annotations

import contextlib
import selectors
import socket
from collections import deque
from typing import Any

from ftray.base import system
from ftray.operations.client.transport.messages import Frame, FrameReader, Message, frame_start
from ftray.operations.client.transport.stream import SILENCE_MS, Buffer, Phase, Stream

RECEIVE_BYTES = 256 << 10
SLEEP_MAX_S = 3_600.0


def now_ms() -> float:
    return system.monotonic() * 1000.0


class Channel:
    """`lock` guards the stream, and is reentrant. A socket may be a `TlsSocket` or another wrapper like it."""

    def __init__(self, lock: Any, reader: FrameReader, grace_ms: float) -> None:
        self.lock = lock
        self.reader = reader
        self.stream = Stream(now_ms(), grace_ms)
        self.failure = ""
        """Why the last connection has ended."""
        self._socket: Any = None
        self._arrivals: deque[Any] = deque()
        self._output = memoryview(b"")
        self._input = memoryview(bytearray(RECEIVE_BYTES))
        self._may_have_input = False
        """A wrapper can hold input that the selector does not see, so a socket is read until it would block."""
        self._is_woken = False
        self._wakeups, self._waker = socket.socketpair()
        self._waker.setblocking(False)
        # These two keep no state in the kernel, which a forked child would share.
        self._selector: selectors.BaseSelector = getattr(selectors, "PollSelector", selectors.SelectSelector)()
        self._selector.register(self._wakeups, selectors.EVENT_READ)

    def send(self, message: Message, *payload: Buffer) -> None:
        """Queues a message, whose payload may be given in parts. It never waits."""
        start = frame_start(message, sum(map(len, payload)))
        with self.lock:
            self.stream.write(start)
            for part in payload:
                self.stream.write(part)
        if not self._is_woken:
            self.wake()

    def attach(self, sock: Any) -> None:
        """Continues on this connection, in place of the current one. Any thread may call it."""
        self._arrivals.append(sock)
        self.wake()

    @property
    def needs_connection(self) -> bool:
        return self._socket is None and not self._arrivals

    def wake(self) -> None:
        """Ends the wait of the current or next `turn`. It takes no lock, so signal handlers may call it."""
        self._is_woken = True
        with contextlib.suppress(OSError):  # It is full of wakeups, or closed.
            self._waker.send(b"\0")

    def turn(self, timeout_s: float) -> list[Frame]:
        """Sends, waits at most this long for something to do, and returns the messages that have arrived.

        Raises ProtocolError if the peer breaks the protocol. A failed connection only changes the stream's phase.
        """
        self._is_woken = False
        while self._arrivals:
            self._adopt(self._arrivals.popleft())
        was_attached = self._socket is not None
        has_sent = was_attached and self._write()
        has_failed = was_attached and self._socket is None
        self._wait(0.0 if has_sent or has_failed or self._may_have_input else timeout_s)
        # The time is read first: after a pause of this process, the peer's heartbeats may still be in the socket.
        checked_ms = now_ms()
        frames = self._read() if self._socket is not None else []
        if not self._arrivals:
            with self.lock:
                self.stream.tick(checked_ms)
        if self._socket is not None and self.stream.phase is Phase.DETACHED:
            self._drop(f"nothing has arrived for {SILENCE_MS / 1000:g} s")
        return frames

    def _adopt(self, sock: Any) -> None:
        if self._socket is not None:
            self._drop("a newer connection has replaced it")
        sock.setblocking(False)
        self._socket = sock
        self._may_have_input = True
        self._selector.register(sock.fileno(), selectors.EVENT_READ)
        with self.lock:
            self.stream.attach(now_ms())

    def _write(self) -> bool:
        if not self._output:
            with self.lock:
                self._output = memoryview(self.stream.output(now_ms()))
            if not self._output:
                return False
        try:
            self._output = self._output[self._socket.send(self._output) :]
        except BlockingIOError:
            return False
        except OSError as error:
            self._drop(str(error))
        return True

    def _wait(self, timeout_s: float) -> None:
        if timeout_s <= 0:
            return
        if self._socket is not None:
            writes = selectors.EVENT_WRITE if self._output else 0
            self._selector.modify(self._socket.fileno(), selectors.EVENT_READ | writes)
        due_s = (self.stream.deadline_ms(may_send=not self._output) - now_ms()) / 1000.0
        for key, _ in self._selector.select(min(timeout_s, due_s, SLEEP_MAX_S)):
            if key.fileobj is self._wakeups:
                self._wakeups.recv(4096)

    def _read(self) -> list[Frame]:
        self._may_have_input = False
        try:
            count = self._socket.recv_into(self._input)
        except BlockingIOError:
            return []
        except OSError as error:
            self._drop(str(error))
            return []
        if not count:
            self._drop("the other end has closed it")
            return []
        self._may_have_input = True
        with self.lock:
            pieces = self.stream.receive(self._input[:count], now_ms())
        return [frame for piece in pieces for frame in self.reader.feed(piece)]

    def _drop(self, reason: str) -> None:
        self.failure = reason
        self._selector.unregister(self._socket.fileno())
        self._socket.close()
        self._socket = None
        self._output = memoryview(b"")
        self._may_have_input = False
        with self.lock:
            if self.stream.phase is not Phase.DETACHED:
                self.stream.detach(now_ms())

    def close(self) -> None:
        """Closes the descriptors without sending anything, after the last `turn` or in a forked child."""
        for sock in (self._socket, self._wakeups, self._waker, *self._arrivals):
            if sock is not None:
                sock.close()
