"""A proxy's end of the connection to its client, and the limits that keep a client from harming the node.

Role: shell. Input is bounded by the stream's window, which narrows while messages wait to be handled. Whoever produces
output asks for room first. What a client makes its proxy hold, such as millions of queued tasks, is bounded by
`client_memory_bytes_max`.
"""

from __future__ import annotations

import contextlib
import hmac
import mmap
import queue
import socket
import threading
import traceback
from collections.abc import Callable
from typing import Any

from ftray.base.wire.channels import with_tls
from ftray.base.wire.text import shown
from ftray.base.wire.threads import start_thread
from ftray.exceptions import ProtocolError
from ftray.operations.client.transport import admission
from ftray.operations.client.transport.admission import ProxyStart
from ftray.operations.client.transport.channel import Channel, now_ms
from ftray.operations.client.transport.dialling import START_TIMEOUT_S, receive
from ftray.operations.client.transport.messages import Ended, Frame, FrameReader, FromClient, value_bytes_max
from ftray.operations.client.transport.stream import Phase

BACKLOG_BYTES_MAX = 32 << 20
MEMORY_CHECK_MS = 100.0
CHECK_S = 1.0
LINGER_S = 5.0
"""How long an ending proxy waits for its client to take the last messages."""


class ClientConnection:
    """Starts to accept the client's connections at once. Any thread may call its methods."""

    def __init__(self, lifeline: socket.socket, start: ProxyStart) -> None:
        self._lifeline = lifeline
        self._start = start
        lock = threading.RLock()
        self._turned = threading.Condition(lock)
        self._channel = Channel(lock, FrameReader(FromClient, value_bytes_max(start.config)), START_TIMEOUT_S * 1000)
        self.stream = self._channel.stream
        self.send = self._channel.send
        self._batches: queue.SimpleQueue[tuple[list[Frame], int]] = queue.SimpleQueue()
        self._reasons: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._is_ending = False
        self._is_moving = True
        self._was_greeted = False
        self._memory_due_ms = 0.0
        self.run_in_thread("stream", self._move)
        self.run_in_thread("lifeline", self._accept)

    @property
    def backlog_bytes(self) -> int:
        return self.stream.backlog_bytes

    @property
    def has_room(self) -> bool:
        return self.stream.backlog_bytes < BACKLOG_BYTES_MAX

    def wait_for_room(self) -> None:
        with self._turned:
            self._turned.wait_for(lambda: self.has_room)

    def run_in_thread(self, name: str, work: Callable[..., None], *arguments: object) -> None:
        """Starts a thread, whose failure ends the session."""

        def run() -> None:
            try:
                work(*arguments)
            except ProtocolError as error:
                self.end(f"the client has broken the protocol: {error}")
            except Exception as error:
                traceback.print_exc()
                self.end(f"its proxy has failed with {error!r:.500}; see clients.log among the head's logs")

        start_thread(f"ftray-{name}", run)

    # --- connections --------------------------------------------------------------------------------------------------

    def _accept(self) -> None:
        with contextlib.suppress(ConnectionResetError):
            while (arrival := socket.recv_fds(self._lifeline, 1, 1))[0]:
                for fd in arrival[1]:
                    self.run_in_thread("greeting", self._greet, socket.socket(fileno=fd), arrival[0])
        self.end("the node of its proxy has stopped")

    def _greet(self, sock: Any, kind: bytes) -> None:
        try:
            sock.settimeout(START_TIMEOUT_S)
            if kind == admission.ENCRYPTED:
                sock = with_tls(sock, self._start.node.get("tls_dir", ""), self._start.node["session_dir"])
            secret = b""
            while len(secret) < admission.SECRET_BYTES and (data := receive(sock, admission.SECRET_BYTES)):
                secret += data
            if not hmac.compare_digest(secret, self._start.secret):
                raise ConnectionError("it is not this session's client")
            sock.sendall(admission.GREETING)
        except OSError as error:
            sock.close()
            if not self._was_greeted:
                self.end(f"its first connection has failed: {error}")
        else:
            self._was_greeted = True
            self._channel.attach(sock)

    def _move(self) -> None:
        try:
            while self.stream.phase is not Phase.EXPIRED:
                self._turn()
            self.end(admission.EXPIRED.format(self.stream.grace_ms / 1000))
        finally:
            with self._turned:
                self._is_moving = False
                self._turned.notify_all()

    def _turn(self) -> None:
        reader = self._channel.reader
        before = reader.complete_bytes
        frames = self._channel.turn(CHECK_S)
        with self._turned:
            if self.stream.acknowledged:  # Before that, the client does not know where to resume.
                self.stream.grace_ms = self._start.config.client_grace_ms
            if frames and not self._is_ending:
                self.stream.hold(reader.complete_bytes - before)
                self._batches.put((frames, reader.complete_bytes - before))
            self._turned.notify_all()
        if now_ms() >= self._memory_due_ms:
            self._memory_due_ms = now_ms() + MEMORY_CHECK_MS
            self._check_memory()

    def _check_memory(self) -> None:
        with open("/proc/self/statm") as file:
            _, resident, shared, *_ = map(int, file.read().split())
        limit = self._start.config.client_memory_bytes_max
        if (resident - shared) * mmap.PAGESIZE > limit:
            self.end(
                f"its proxy has needed more than {limit:,} bytes of memory (client_memory_bytes_max). Keep fewer "
                "unfinished calls and small objects at a time, or raise that setting on the heads"
            )

    # --- messages -----------------------------------------------------------------------------------------------------

    def serve(self, handle: Callable[[list[Frame]], None]) -> None:
        """Has a thread pass the client's messages to `handle`, in order."""

        def handle_batch(frames: list[Frame], size_bytes: int) -> None:
            if not self._is_ending:
                handle(frames)
            with self._turned:
                if self.stream.release(size_bytes, now_ms()):
                    self._channel.wake()

        def handle_all() -> None:
            while True:
                handle_batch(*self._batches.get())

        self.run_in_thread("requests", handle_all)

    # --- the end ------------------------------------------------------------------------------------------------------

    def end(self, reason: str) -> None:
        """Makes the session end. The first reason counts. Signal handlers may call it."""
        self._is_ending = True
        self._reasons.put(reason)

    def wait_for_end(self, failure: Callable[[], str]) -> str:
        """Returns the reason for the end. `failure` gives one if the proxy has lost its cluster."""
        while not failure():
            with contextlib.suppress(queue.Empty):
                reason = self._reasons.get(timeout=CHECK_S)
                if not failure():
                    return reason
        self._is_ending = True
        return f"its proxy has lost the cluster ({failure().splitlines()[0].rstrip('.')})"

    def close(self, reason: str, error: bytes = b"") -> None:
        """Tells the reason to the client if it is there, and to the node, which tells a client that comes later."""
        stream = self.stream

        def is_over() -> bool:
            is_away = self._was_greeted and self._channel.needs_connection
            return not self._is_moving or not stream.backlog_bytes or is_away

        self.send(Ended(shown(reason)), error)
        with self._turned:
            self._turned.wait_for(is_over, LINGER_S)
        with contextlib.suppress(OSError):
            self._lifeline.send(shown(reason).encode())
