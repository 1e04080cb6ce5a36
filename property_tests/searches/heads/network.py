"""The simulated network: ordered connections and their faults.

Role: shell without sockets. A `SimLink` is one end of a connection, with the interface of
`ftray.base.wire.reactor.Link`.

Model
- Each message has its own delay. Order is kept within a connection, not between connections.
- A *cut* blocks one or both directions between two machines. Messages wait, as with TCP retransmission, and arrive when
  the cut ends; or the connection breaks then, and they are lost.
- A *slow* direction adds a time to each message. So does a machine's *latency*, with three round trips per handshake.
- On a *lossy* machine, a message is delayed by TCP's retransmission timeout, doubled for each further loss.
- An *alias* is another endpoint for one machine, or for several in turn, like a load balancer.
- A broken connection notifies both ends. A power loss notifies no peer until the machine is back, or `DEAD_PEER_MS`
  have passed (keep-alives).
- A frozen process's kernel still accepts connections and buffers messages, but nothing replies. A machine without
  power, or behind a cut, does neither.
- Unread data beyond the socket buffers waits at the sender (`len(link.out)`).
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.base.wire.frames import FrameDecoder
from ftray.base.wire.messages import decode, encode
from ftray.exceptions import ProtocolError
from ftray.sim.kernel.engine import Simulation

if TYPE_CHECKING:
    from property_tests.searches.heads.process import Process, SimReactor

Direction = tuple[str, str]
"""Names of machines."""

DEAD_PEER_MS = 3_000.0
SOCKET_BYTES = 256 << 10
CONNECT_TIMEOUT_MS = 10_000.0
CONNECT_RETRY_MS = 250.0
RETRANSMIT_MS = 200.0


def _worst(values: list[tuple[str, float]], direction: Direction) -> float:
    return max((value for machine, value in values if machine in direction), default=0.0)


class _Out:
    """How many bytes wait at the sender."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = 0

    def __len__(self) -> int:
        return max(0, self.bytes - SOCKET_BYTES)


class SimLink:
    """One end of a connection. `peer` and `tag` are the handler's to use."""

    __slots__ = (
        "arrives_ms", "closed", "error", "handler", "held", "incoming", "number", "on_drained", "on_open", "other",
        "out", "peer", "process", "reached", "reactor", "refused", "remote", "role", "tag", "undelivered",
    )  # fmt: skip

    decoder = FrameDecoder(0)
    """Always empty: simulated messages arrive whole."""
    is_viewer = False

    def __init__(self, process: Process, remote: str, role: int, number: int) -> None:
        assert process.reactor is not None
        self.process = process
        self.reactor: SimReactor = process.reactor
        self.remote = remote
        """The machine at the other end."""
        self.role = role
        self.number = number
        self.handler: Any = None
        self.on_open: Callable[[Any], None] | None = None
        self.on_drained: Callable[[Any], None] | None = None
        self.peer: Any = None
        self.tag: Any = None
        self.incoming = False
        self.reached = False
        """The counterpart of `ftray.base.wire.reactor.Link.reached`."""
        self.refused = False
        """The counterpart of `ftray.base.wire.reactor.Link.refused`."""
        self.error: Exception | None = None
        self.closed = False
        self.out = _Out()
        self.other: SimLink | None = None
        self.arrives_ms = 0.0
        """When the last message to this end arrives."""
        self.undelivered: deque[Callable[[], None]] = deque()
        """What was sent to this end, oldest first. Each arrival delivers the oldest, so no fault changes the order."""
        self.held = 0
        """How many arrivals at this end wait for a cut to end."""

    def __hash__(self) -> int:
        return self.number

    def send(self, message: Any, payload: bytes | bytearray | memoryview = b"") -> None:
        """Queues a message for the end of the batch. With `message` None, sends raw bytes."""
        if not self.closed:
            header = b"" if message is None else encode(message)
            data = bytes(payload)
            self.out.bytes += len(header) + len(data)
            self.reactor.outbox.append((self, header, data))

    def close(self, reason: str) -> None:
        """Closes after the queued messages. The handler is not notified."""
        if not self.closed:
            self.handler = None
            self.closed = True
            self.reactor.links.pop(self.number, None)
            self.reactor.outbox.append((self, None, b""))

    def refuse(self) -> None:
        """Fails the connection, because no process listens at the other end."""
        self.refused = True
        self.drop("cannot connect: Connection refused")

    def drop(self, reason: str) -> None:
        """Closes the link and notifies the handler."""
        if self.closed:
            return
        self.closed = True
        self.reactor.links.pop(self.number, None)
        handler, self.handler = self.handler, None
        if handler is not None:
            handler.on_closed(self, reason)


class Network:
    """Delivers messages between machines, with delays and faults."""

    def __init__(self, sim: Simulation, latency_ms: tuple[float, float]) -> None:
        self.sim = sim
        self.rng: random.Random = sim.stream("network")
        self.latency_ms = latency_ms
        self.machines: dict[str, Process] = {}
        self.cuts: Counter[Direction] = Counter()
        """The number of active cuts per direction."""
        self.slow: dict[Direction, list[float]] = {}
        self.latencies: list[tuple[str, float]] = []
        """Machines, each with its round trip to all others. Between two machines, the longest counts."""
        self.losses: list[tuple[str, float]] = []
        """Machines, each with the share of its messages that need a retransmission."""
        self.aliases: dict[str, list[str]] = {}
        self.behind_nat: set[str] = set()
        """Machines whose connections arrive only through aliases."""
        self._links = 0

    # --- connections --------------------------------------------------------------------------------------------------

    def dial(self, link: SimLink) -> None:
        """Opens a connection: request, choice of the peer's handler, reply."""
        self.sim.later(CONNECT_TIMEOUT_MS, self._event(link, self._late, link))
        if backends := self.aliases.get(link.remote):
            backends.append(backends.pop(0))
            link.remote = backends[-1]
        elif link.process.name in self.behind_nat:
            return
        target = self.machines.get(link.remote)
        if target is None:
            self._drop_later(link, "cannot connect: no such host", self._latency(link.remote, link.process.name))
            return
        self._send_syn(target, link)

    def _send_syn(self, target: Process, link: SimLink) -> None:
        there = (link.process.name, target.name)
        back = (target.name, link.process.name)
        if link.closed:
            return
        if target.power_lost or there in self.cuts or back in self.cuts:
            self.sim.later(CONNECT_RETRY_MS, lambda: self._send_syn(target, link))
        else:
            self._cross(*there, None, lambda: self._asked(target, link))

    def _late(self, link: SimLink) -> None:
        if link.on_open is not None:
            link.reactor.drop(link, "no complete handshake in time")

    def _asked(self, target: Process, link: SimLink) -> None:
        back = (target.name, link.process.name)
        reactor = target.reactor
        if target.power_lost or back in self.cuts:
            self._send_syn(target, link)
            return
        if link.closed:
            return
        link.reached = True
        if reactor is None or reactor.accept is None:
            self._cross(*back, None, self._event(link, link.refuse))
        else:
            target.handle(lambda: self._accept(target, reactor, link))

    def _accept(self, target: Process, reactor: SimReactor, link: SimLink) -> None:
        if link.closed or reactor.accept is None:
            return
        other = self.new_link(target, link.process.name, link.role)
        other.incoming = True
        other.other = link
        link.other = other
        handler = reactor.accept(other)
        if handler is None:
            other.close("nothing here serves that role")
            return
        other.handler = handler
        back = (target.name, link.process.name)
        handshake_ms = 2 * _worst(self.latencies, back)
        self._cross(*back, link, self._event(link, self._opened, link), handshake_ms)

    def _opened(self, link: SimLink) -> None:
        on_open, link.on_open = link.on_open, None
        if on_open is not None and not link.closed:
            on_open(link)

    def new_link(self, process: Process, remote: str, role: int) -> SimLink:
        self._links += 1
        link = SimLink(process, remote, role, self._links)
        link.reactor.links[link.number] = link
        return link

    # --- messages -----------------------------------------------------------------------------------------------------

    def transmit(self, link: SimLink, header: bytes | None, payload: bytes, delay_ms: float) -> None:
        """Sends from this end. `header` None closes the connection."""
        other = link.other
        if other is None:
            return
        size = len(payload) + (0 if header is None else len(header))
        self.sim.count(b"%d>%d %d" % (link.number, other.number, -1 if header is None else size))
        if header is None:
            arrive = self._event(other, other.drop, "the peer closed the connection")
        else:
            arrive = self._event(other, self._receive, link, other, header, payload, size)
        self._cross(link.process.name, link.remote, other, arrive, delay_ms)

    def _receive(self, link: SimLink, other: SimLink, header: bytes, payload: bytes, size: int) -> None:
        link.out.bytes -= size
        handler = other.handler
        if handler is None or other.closed:
            return
        try:
            handler.on_message(other, decode(header) if header else None, payload)
        except Exception as error:
            if not isinstance(error, ProtocolError):
                other.reactor.handler_errors.append(repr(error))
            other.drop(f"internal error: {error!r}")
            self.transmit(other, None, b"", 0.0)

    def _event(self, link: SimLink, fn: Callable[..., None], *args: object) -> Callable[[], None]:
        return partial(self._run, link, partial(fn, *args))

    def _run(self, link: SimLink, fn: Callable[[], None]) -> None:
        """Runs a link event in its process, unless that has ended."""
        process = link.process
        if process.reactor is link.reactor and not link.closed:
            process.handle(fn)

    def _cross(
        self, source: str, target: str, end: SimLink | None, arrive: Callable[[], None], delay_ms: float = 0.0
    ) -> None:
        """Delivers from one machine to another, in order per receiving end."""
        if end is not None:
            end.undelivered.append(arrive)
            self._schedule_arrival(source, target, end, delay_ms)
        elif (source, target) not in self.cuts:  # a connection request is retried
            self.sim.at(self.sim.now_ms + delay_ms + self._latency(source, target), arrive)

    def _schedule_arrival(self, source: str, target: str, end: SimLink, delay_ms: float = 0.0) -> None:
        if (source, target) in self.cuts:
            end.held += 1
        else:
            end.arrives_ms = max(self.sim.now_ms + delay_ms + self._latency(source, target), end.arrives_ms)
            self.sim.at(end.arrives_ms, lambda: self._unless_cut(source, target, end))

    def _unless_cut(self, source: str, target: str, end: SimLink) -> None:
        if (source, target) in self.cuts or end.held:
            end.held += 1
        else:
            end.undelivered.popleft()()

    def _latency(self, source: str, target: str) -> float:
        low, high = self.latency_ms
        latency_ms = self.rng.uniform(low, high)
        if self.rng.random() < 0.01:
            latency_ms += self.rng.expovariate(1 / (5 * high))
        if self.slow:
            latency_ms += sum(self.slow.get((source, target), ()))
        if self.latencies:
            latency_ms += _worst(self.latencies, (source, target)) / 2
        if self.losses:
            share = _worst(self.losses, (source, target))
            timeout_ms = RETRANSMIT_MS
            while self.rng.random() < share:
                latency_ms += timeout_ms
                timeout_ms *= 2
        return latency_ms

    def _drop_later(self, link: SimLink, reason: str, delay_ms: float) -> None:
        self.sim.later(delay_ms, self._event(link, link.drop, reason))

    # --- faults -------------------------------------------------------------------------------------------------------

    def cut(self, directions: list[Direction]) -> None:
        self.cuts.update(directions)

    def heal(self, directions: list[Direction], broken: bool) -> None:
        """Ends a cut. Held messages arrive now; with `broken`, their connections break instead."""
        for direction in directions:
            self.cuts[direction] -= 1
            if self.cuts[direction] > 0:
                continue
            del self.cuts[direction]
            source, target = direction
            for link in self._ends(target, source):
                held, link.held = link.held, 0
                if held and broken:
                    self._break(link)
                    continue
                for _ in range(held):
                    self._schedule_arrival(source, target, link)

    def break_between(self, a: str, b: str) -> None:
        """All connections between two machines break."""
        for link in self._ends(a, b):
            self._break(link)

    def _break(self, link: SimLink) -> None:
        for end in (link, link.other):
            if end is not None:
                end.held = 0
                self._drop_later(end, "connection reset", 0.0)

    def _ends(self, machine: str, remote: str) -> list[SimLink]:
        """Ends at a machine of connections to another."""
        process = self.machines.get(machine)
        if process is None or process.reactor is None:
            return []
        return [link for link in process.reactor.links.values() if link.remote == remote]

    def gone(self, links: list[SimLink], silently: bool) -> None:
        """The process that had these ends is gone."""
        for link in links:
            other = link.other
            if other is None or other.closed:
                continue
            if silently:
                other.held = 0
                self._drop_later(other, "the peer does not answer any more", DEAD_PEER_MS)
                link.process.half_open.append(other)
            else:
                self.transmit(link, None, b"", 0.0)

    def back(self, process: Process) -> None:
        """The machine is back: resets the peers' half-open connections to it."""
        half_open, process.half_open = process.half_open, []
        for link in half_open:
            self._drop_later(link, "connection reset", self._latency(process.name, link.process.name))
