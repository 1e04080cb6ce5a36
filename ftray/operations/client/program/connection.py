"""A client's end of the connection to its proxy: the thread that moves it, reconnecting, and requests.

Role: shell. The thread takes the place of a driver's reactor loop. It runs the timers, and it is the reactor's reader
for good, so the program's threads only ever sleep on their waiters. Handlers run in it, under the runtime's lock.
"""

from __future__ import annotations

import io
import itertools
import logging
import pickle
import sys
from collections import deque
from collections.abc import Callable
from typing import Any, cast

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.errors import load_task_error
from ftray.base.wire.background import BackgroundLoop
from ftray.base.wire.threads import start_thread
from ftray.exceptions import ClientDisconnectedError
from ftray.operations.client.transport import messages as m
from ftray.operations.client.transport.admission import EXPIRED
from ftray.operations.client.transport.channel import Channel
from ftray.operations.client.transport.dialling import Dialler
from ftray.operations.client.transport.stream import Phase
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block

log = logging.getLogger("ftray.worker")

BACKLOG_BYTES_MAX = 64 << 20
"""With more unacknowledged bytes than this, new calls and puts wait."""
RETRY_S = Backoff(0.05, 2.0)
WARNING_S = 3.0
"""A shorter break is not worth a warning."""


class _CallPickler(pickle.Pickler):
    """A name or an amount may be of the program's own class, such as an enum, which the proxy could not import."""

    def reducer_override(self, value: Any) -> Any:
        if not type(value).__module__.startswith("ftray."):
            for base in (str, bytes, int, float):
                if isinstance(value, base):
                    return base, cast(Any, base).__getnewargs__(value)
        return NotImplemented


def _pickle_call(function: Callable[..., object], arguments: tuple[object, ...]) -> bytes:
    """Runs none of the program's code, so it is safe under the lock."""
    file = io.BytesIO()
    _CallPickler(file).dump((function, arguments))
    return file.getvalue()


class ProxyConnection(BackgroundLoop):
    """`on_end` gets the error that ends the session. `handlers` take the messages other than replies."""

    def __init__(self, runtime: Runtime, dialler: Dialler, on_end: Callable[[Exception], None]) -> None:
        super().__init__()
        self.dialler = dialler
        # Until the proxy has introduced itself, there is no session to resume.
        self.channel = Channel(runtime.lock, m.FrameReader(m.FromProxy, sys.maxsize), grace_ms=0.0)
        self.send = self.channel.send
        self.handlers: dict[type, Callable[[Any, m.Payload], None]] = {m.Reply: self._on_reply}
        self._runtime = runtime
        self._on_end = on_end
        self._numbers = itertools.count(1)
        self._requests: dict[int, Callable[[m.Reply | None, m.Payload], None]] = {}
        self._room_waits: list[Answer] = []
        self._callbacks: deque[Callable[[], object]] = deque()
        self._cancelled = system.Event()
        self._is_dialling = False
        self._obstacle = ""
        """Why the last attempt to reconnect has failed."""

    def trouble(self) -> str:
        """Describes a broken connection, for the messages about a long wait."""
        if self.channel.stream.phase is Phase.CONNECTED:
            return ""
        return f"the connection to the cluster is broken ({self._obstacle or self.channel.failure})"

    # --- requests -----------------------------------------------------------------------------------------------------

    def tell(self, function: Callable[..., object], *arguments: object) -> None:
        """Has the proxy call a function before it handles any later message."""
        self.send(m.Call(m.Mode.IN_ORDER), _pickle_call(function, arguments))

    def request(self, callback: Callable[[Any], None], function: Callable[..., object], *arguments: object) -> None:
        """Like `tell`, for a function with a callback. That gets None if the session ends first. Under the lock."""
        if self._runtime.closed:
            callback(None)
            return
        number = next(self._numbers)
        self.send(m.Call(m.Mode.CALLBACK, number), _pickle_call(function, arguments))
        self._requests[number] = lambda reply, payload: callback(reply and pickle.loads(payload))

    def call(self, function: Callable[..., object], *arguments: object) -> Any:
        """Has the proxy call a function, and returns its result or raises its error. Not under the lock."""
        payload = serialize((function, arguments)).to_bytes()
        return self.exchange(lambda number: self.send(m.Call(m.Mode.IN_THREAD, number), payload))

    def exchange(self, send: Callable[[int], None]) -> Any:
        """Calls `send` under the lock with the number of a new request, and waits for the reply."""
        runtime = self._runtime
        runtime.check_entry()
        answer = Answer()
        number = next(self._numbers)
        with runtime.lock:
            runtime.check_open()
            runtime.process_releases()
            send(number)
            self._requests[number] = answer.give
        try:
            block(runtime.reactor, answer.waiter, None)
            runtime.check_open()
            if answer.message.is_error:
                raise load_task_error(answer.payload)
            return deserialize(answer.payload)
        finally:
            with runtime.lock:
                self._requests.pop(number, None)
                if answer.message is not None and answer.message.has_references:
                    self.send(m.Loaded(number))

    def _on_reply(self, reply: m.Reply, payload: m.Payload) -> None:
        if reply.request in self._requests:
            self._requests.pop(reply.request)(reply, payload)
        elif reply.has_references:  # Its caller was interrupted.
            self.send(m.Loaded(reply.request))

    def wait_for_room(self) -> None:
        """Bounds the memory of a program that is faster than its connection. Not under the lock."""
        runtime = self._runtime
        runtime.check_entry()
        while self.channel.stream.backlog_bytes > BACKLOG_BYTES_MAX:
            answer = Answer()
            with runtime.lock:
                runtime.check_open()
                self._room_waits.append(answer)
            self.channel.wake()
            block(runtime.reactor, answer.waiter, None)

    def fail_all(self) -> None:
        """Ends all waits, because the session has ended. Under the lock."""
        while self._requests:
            self._requests.popitem()[1](None, b"")
        while self._room_waits:
            self._room_waits.pop().give(None)
        self._cancelled.set()
        self.channel.wake()

    # --- the thread ---------------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        reactor = self._runtime.reactor
        reactor.reader.acquire()
        reactor.reading_thread = system.get_ident()
        reactor.on_earlier_timer = self.channel.wake
        self._on_started()
        try:
            while not self._cancelled.is_set():
                self._turn()
        except Exception as error:
            log.exception("the client has failed")
            self._end(f"the client has failed with {error!r}")
        finally:
            reactor.reading_thread = None
            self.channel.close()

    def _turn(self) -> None:
        runtime = self._runtime
        stream = self.channel.stream
        frames = self.channel.turn(0.0 if self._callbacks else runtime.reactor.next_timer_s())
        while self._callbacks:
            self._callbacks.popleft()()
        with runtime.lock:
            for message, payload in frames:
                self.handlers[type(message)](message, payload)
            runtime.reactor.run_timers()
            runtime.flush()
            while self._room_waits and stream.backlog_bytes <= BACKLOG_BYTES_MAX:
                self._room_waits.pop().give(None)
            if not self.channel.needs_connection or runtime.closed:
                return
            if not self.dialler.node_id:
                self._end(f"{self.trouble()}, and the session had not begun; see clients.log among the head's logs")
            elif stream.phase is Phase.EXPIRED:
                self._end(f"{EXPIRED.format(stream.grace_ms / 1000)}: {self.trouble()}")
            elif not self._is_dialling:
                self._is_dialling = True
                start_thread("ftray-reconnect", self._reconnect)

    def _cancel(self) -> None:
        self._cancelled.set()

    def _call_soon(self, callback: Callable[[], object]) -> None:
        self._callbacks.append(callback)
        self.channel.wake()

    def _end(self, reason: str) -> None:
        with self._runtime.lock:
            if not self._runtime.closed:
                self._on_end(ClientDisconnectedError(reason))

    def _reconnect(self) -> None:
        warning_due_s = system.monotonic() + WARNING_S
        has_warned = False
        pause_s = RETRY_S.first
        while not self._cancelled.wait(pause_s):
            try:
                sock = self.dialler.resume()
            except ClientDisconnectedError as error:
                self._end(error.reason)
            except ConnectionError as error:
                self._obstacle = str(error)
                pause_s = RETRY_S.after(pause_s)
                if not has_warned and system.monotonic() >= warning_due_s:
                    has_warned = True
                    grace_s = self.channel.stream.grace_ms / 1000
                    log.warning("%s. Work goes on, and ftray tries to reconnect for %g s", self.trouble(), grace_s)
            else:
                self._resume(sock)
                if has_warned:
                    log.warning("the connection to the cluster is restored")
                return

    def _resume(self, sock: Any) -> None:
        with self._runtime.lock:
            self._is_dialling = False
            self._obstacle = ""
            if self._cancelled.is_set() or self.channel.stream.phase is Phase.EXPIRED:
                sock.close()
            else:
                self.channel.attach(sock)
