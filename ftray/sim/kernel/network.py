"""The network between simulated machines: TCP connections under delays, partitions and power losses.

Role: part of the simulated kernel. It models what a program can observe of TCP, not packets.
`property_tests/searches/network.py` adds the faults that users' programs do not get.

Rules
- Data on one connection arrives in order. While its direction is cut it waits, and it is retransmitted after a backoff
  when the cut heals.
- A connection whose path is broken in either direction times out as its socket options say, without telling its peer.
- An endpoint that is gone answers data and keepalives with a reset, as soon as its machine can be reached.
"""

from __future__ import annotations

import errno
import socket
from collections import Counter, deque
from collections.abc import Iterable
from functools import partial

from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.processes import Machine
from ftray.sim.kernel.sockets import RESET, Endpoint

Direction = tuple[Machine, Machine]

LOOPBACK_MS = 0.02
MS_PER_MEGABYTE = 0.5
SYN_RETRY_MS = 1_000.0
BACKOFF_MAX_MS = 1_000.0
KEEPALIVE_PROBES = 9


class Stream:
    """One direction of a connection."""

    __slots__ = ("broken_since_ms", "last_due_ms", "resume_ms", "segments", "sender")

    def __init__(self, sender: Endpoint) -> None:
        self.sender = sender
        self.segments: deque[tuple[float, bytes | int]] = deque()
        """The segments in flight, each with its arrival time if the path is intact. A segment is data, or the code that
        ends the stream."""
        self.last_due_ms = self.resume_ms = 0.0
        self.broken_since_ms: float | None = None


class Network:
    """All machines, and the connections between them."""

    def __init__(self, sim: Simulation, latency_ms: tuple[float, float], buffer_bytes: int) -> None:
        self.sim = sim
        self.rng = sim.stream("network")
        self.latency_ms = latency_ms
        self.buffer_bytes = buffer_bytes
        self.machines: dict[str, Machine] = {}
        self._cuts: Counter[Direction] = Counter()
        self._streams: dict[Endpoint, Stream] = {}

    # --- faults -------------------------------------------------------------------------------------------------------

    def cut(self, directions: Iterable[Direction]) -> None:
        self._cuts += Counter(directions)
        self.update()

    def heal(self, directions: Iterable[Direction]) -> None:
        self._cuts -= Counter(directions)
        self.update()

    def forget(self, machine: Machine) -> None:
        """The machine has lost power, and with it its connections."""
        for end, stream in self._streams.items():
            if end.machine is machine:
                end.gone = True
                stream.segments.clear()
        self.update()

    def update(self) -> None:
        """Starts and stops the timeouts of connections after paths have changed."""
        now_ms = self.sim.now_ms
        for end, stream in list(self._streams.items()):
            assert end.peer is not None
            if end.gone and end.peer.gone:
                del self._streams[end]
            elif not self._is_whole(end.machine, end.peer.machine):
                if stream.broken_since_ms is None:
                    stream.broken_since_ms = now_ms
                    if timeout_ms := _timeout_ms(end):
                        self.sim.later(timeout_ms, partial(self._time_out, stream, now_ms))
            elif stream.broken_since_ms is not None:
                backoff_ms = self.rng.uniform(0.0, min(now_ms - stream.broken_since_ms, BACKOFF_MAX_MS))
                stream.broken_since_ms = None
                stream.resume_ms = now_ms + backoff_ms
                self.sim.at(stream.resume_ms, partial(self._deliver, stream))
                if end.peer.gone and not end.gone and (idle_ms := _keepalive_ms(end)):
                    self.sim.later(backoff_ms + self.rng.uniform(0.0, idle_ms), partial(self.transmit, end, b""))

    def _time_out(self, stream: Stream, since_ms: float) -> None:
        if stream.broken_since_ms == since_ms:
            stream.segments.clear()
            if not stream.sender.gone:
                stream.sender.receive_end(errno.ETIMEDOUT)

    def _reaches(self, source: Machine, target: Machine) -> bool:
        return source.powered and target.powered and not (self._cuts and (source, target) in self._cuts)

    def _is_whole(self, one: Machine, other: Machine) -> bool:
        return self._reaches(one, other) and self._reaches(other, one)

    def _delay_ms(self, source: Machine, target: Machine) -> float:
        if source is target:
            return LOOPBACK_MS
        return self.rng.uniform(*self.latency_ms)

    # --- connections --------------------------------------------------------------------------------------------------

    def connect(self, client: Endpoint, address: str, port: int) -> None:
        client.connecting = True
        target = client.machine if address.startswith("127.") else self.machines.get(address)
        if target is not None:
            self.sim.later(self._delay_ms(client.machine, target), partial(self._on_syn, client, target, port))

    def _on_syn(self, client: Endpoint, target: Machine, port: int) -> None:
        if not client.connecting or not any(client in each.fds.values() for each in client.machine.alive()):
            return
        if not self._is_whole(client.machine, target):
            self.sim.later(SYN_RETRY_MS, partial(self._on_syn, client, target, port))
            return
        delay_ms = self._delay_ms(target, client.machine)
        listener = target.bound.get(port)
        if listener is None or listener.backlog is None:
            self.sim.later(delay_ms, partial(client.receive_end, errno.ECONNREFUSED))
            return
        server = listener.accept_from(client)
        self._add_streams(client, server)
        self._streams[server].last_due_ms = self.sim.now_ms + delay_ms
        self.sim.later(delay_ms, partial(_connected, client))

    def _add_streams(self, client: Endpoint, server: Endpoint) -> None:
        self._streams[client] = Stream(client)
        self._streams[server] = Stream(server)

    def accepted_bytes(self, sender: Endpoint, size: int) -> int:
        """How much a write takes of the `size` bytes that the socket has room for."""
        return size

    def transmit(self, sender: Endpoint, payload: bytes | int) -> None:
        """Sends data, a keepalive (no data), or the code that ends the stream."""
        stream = self._streams.get(sender)
        if stream is None:
            return
        assert sender.peer is not None
        delay_ms = self._delay_ms(sender.machine, sender.peer.machine)
        if isinstance(payload, bytes):
            delay_ms += (len(payload) >> 16) * MS_PER_MEGABYTE / 16
        self._enqueue(stream, payload, delay_ms)

    def _enqueue(self, stream: Stream, payload: bytes | int, delay_ms: float) -> None:
        due_ms = self.sim.now_ms + delay_ms
        if due_ms > stream.last_due_ms or not stream.segments:
            stream.last_due_ms = max(due_ms, stream.last_due_ms)
            self.sim.at(stream.last_due_ms, partial(self._deliver, stream))
        stream.segments.append((stream.last_due_ms, payload))

    def _deliver(self, stream: Stream) -> None:
        sender = stream.sender
        segments = stream.segments
        now_ms = self.sim.now_ms
        receiver = sender.peer
        assert receiver is not None
        if now_ms < stream.resume_ms:
            return
        if not self._reaches(sender.machine, receiver.machine):
            return
        while segments and segments[0][0] <= now_ms:
            payload = segments.popleft()[1]
            if receiver.gone:
                if isinstance(payload, bytes) and not sender.gone:
                    self.transmit(receiver, RESET)
            elif isinstance(payload, bytes):
                receiver.receive(payload)
            else:
                receiver.receive_end(payload)


def _connected(client: Endpoint) -> None:
    client.connecting = False
    client.changed()


def _keepalive_ms(end: Endpoint) -> float:
    """The idle time before a keepalive; 0 if the socket sends none."""
    if not end.options.get((socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
        return 0.0
    return end.options.get((socket.IPPROTO_TCP, socket.TCP_KEEPIDLE), 7_200) * 1000.0


def _timeout_ms(end: Endpoint) -> float:
    """How long the socket survives a broken path; 0 if for ever."""
    return end.options.get((socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)) or _keepalive_ms(end) * (1 + KEEPALIVE_PROBES)
