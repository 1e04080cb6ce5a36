"""The simulated network: ordered connections and their faults.

Role: shell without sockets. A `SimLink` is one end of a connection, with the interface of `ftray.wire.reactor.Link`.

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
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.exceptions import ProtocolError
from ftray.sim.engine import Simulation
from ftray.wire.frames import FrameDecoder
from ftray.wire.messages import decode, encode

if TYPE_CHECKING:
    from ftray.sim.process import Process, SimReactor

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
        "out", "peer", "process", "reached", "reactor", "refused", "remote", "role", "tag",
    )  # fmt: skip

    decoder = FrameDecoder(0)
    """Always empty: simulated messages arrive whole."""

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
        """As `ftray.wire.reactor.Link.reached`."""
        self.refused = False
        """As `ftray.wire.reactor.Link.refused`."""
        self.error: Exception | None = None
        self.closed = False
        self.out = _Out()
        self.other: SimLink | None = None
        self.arrives_ms = 0.0
        """When the last message to this end arrives."""
        self.held: list[Callable[[], None]] = []
        """Deliveries to this end that wait for a cut to end."""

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
        """No process listens at the other end."""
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
        self.cuts: dict[Direction, int] = {}
        """The number of active cuts per direction."""
        self.slow: dict[Direction, list[float]] = {}
        self.latencies: list[tuple[str, float]] = []
        """Machines, each with its round trip to all others. Between two machines, the longest counts."""
        self.losses: list[tuple[str, float]] = []
        """Machines, each with the share of its messages that need a retransmission."""
        self.aliases: dict[str, list[str]] = {}
        self.behind_nat: set[str] = set()
        """Machines whose connections arrive only through aliases."""
        self.messages = 0
        self.bytes = 0
        self._links = 0

    # --- connections --------------------------------------------------------------------------------------------------

    def dial(self, process: Process, endpoint: str, link: SimLink) -> None:
        """Opens a connection: request, choice of the peer's handler, reply."""
        self.sim.later(CONNECT_TIMEOUT_MS, lambda: self._late(process, link))
        if backends := self.aliases.get(endpoint):
            backends.append(backends.pop(0))
            link.remote = endpoint = backends[-1]
        elif process.name in self.behind_nat:
            return
        target = self.machines.get(endpoint)
        if target is None:
            self._deliver_to(link, lambda: link.drop("cannot connect: no such host"), self._latency(endpoint, process))
            return
        self._send_syn(process, target, link)

    def _send_syn(self, process: Process, target: Process, link: SimLink) -> None:
        there, back = (process.name, target.name), (target.name, process.name)
        if link.closed:
            return
        if target.power_lost or there in self.cuts or back in self.cuts:
            self.sim.later(CONNECT_RETRY_MS, lambda: self._send_syn(process, target, link))
        else:
            self._cross(*there, None, lambda: self._asked(process, target, link), process)

    def _late(self, process: Process, link: SimLink) -> None:
        def late() -> None:
            if not link.closed and link.on_open is not None:
                link.drop("no complete handshake in time")
                self.transmit(link, None, b"", 0.0)

        if not link.closed and process.reactor is link.reactor:
            process.handle(late)

    def _asked(self, process: Process, target: Process, link: SimLink) -> None:
        if target.power_lost or (target.name, process.name) in self.cuts:
            self._send_syn(process, target, link)
            return
        if link.closed:
            return
        link.reached = True
        if target.reactor is None or target.reactor.accept is None:
            self._cross(target.name, process.name, None, lambda: self._run(link, link.refuse), process)
            return
        reactor = target.reactor
        target.handle(lambda: self._accept(process, target, reactor, link))

    def _accept(self, process: Process, target: Process, reactor: SimReactor, link: SimLink) -> None:
        if link.closed or reactor.accept is None:
            return
        other = self.new_link(target, process.name, link.role)
        other.incoming = True
        other.other, link.other = link, other
        handler = reactor.accept(other)
        if handler is None:
            other.close("nothing here serves that role")
            return
        other.handler = handler
        back = (target.name, process.name)
        handshake_ms = 2 * _worst(self.latencies, back)
        self._cross(*back, link, lambda: self._run(link, lambda: self._opened(link)), process, handshake_ms)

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
        self.messages += 1
        self.bytes += size
        source, target = link.process.name, link.remote
        self.sim.count(b"%d>%d %d" % (link.number, other.number, -1 if header is None else size))
        if header is None:
            arrive = lambda: self._run(other, lambda: other.drop("the peer closed the connection"))  # noqa: E731
        else:
            arrive = lambda: self._run(other, lambda: self._receive(link, other, header, payload, size))  # noqa: E731
        self._cross(source, target, other, arrive, other.process, delay_ms)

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

    def _run(self, link: SimLink, fn: Callable[[], None]) -> None:
        """Runs a link event in its process, unless that has ended."""
        process = link.process
        if process.reactor is link.reactor and not link.closed:
            process.handle(fn)

    def _cross(
        self,
        source: str,
        target: str,
        end: SimLink | None,
        arrive: Callable[[], None],
        process: Process,
        delay_ms: float = 0.0,
    ) -> None:
        """Delivers from one machine to another, in order per receiving end."""
        if (source, target) in self.cuts:
            if end is not None:
                end.held.append(arrive)
            return  # a connection request is retried
        when_ms = self.sim.now_ms + delay_ms + self._latency(source, process, target)
        if end is not None:
            when_ms = end.arrives_ms = max(when_ms, end.arrives_ms)
            self.sim.at(when_ms, lambda: self._unless_cut(source, target, end, arrive))
        else:
            self.sim.at(when_ms, arrive)

    def _unless_cut(self, source: str, target: str, end: SimLink, arrive: Callable[[], None]) -> None:
        if (source, target) in self.cuts or end.held:
            end.held.append(arrive)
        else:
            arrive()

    def _latency(self, source: str, process: Process, target: str = "") -> float:
        low, high = self.latency_ms
        latency_ms = self.rng.uniform(low, high)
        if self.rng.random() < 0.01:
            latency_ms += self.rng.expovariate(1 / (5 * high))
        if self.slow:
            latency_ms += sum(self.slow.get((source, target or process.name), ()))
        if self.latencies:
            latency_ms += _worst(self.latencies, (source, target or process.name)) / 2
        if self.losses:
            share = _worst(self.losses, (source, target or process.name))
            timeout_ms = RETRANSMIT_MS
            while self.rng.random() < share:
                latency_ms += timeout_ms
                timeout_ms *= 2
        return latency_ms

    def _deliver_to(self, link: SimLink, fn: Callable[[], None], delay_ms: float) -> None:
        self.sim.later(delay_ms, lambda: self._run(link, fn))

    # --- faults -------------------------------------------------------------------------------------------------------

    def cut(self, directions: list[Direction]) -> None:
        for direction in directions:
            self.cuts[direction] = self.cuts.get(direction, 0) + 1

    def heal(self, directions: list[Direction], broken: bool) -> None:
        """Ends a cut. Held messages arrive now; with `broken`, their connections break instead."""
        for direction in directions:
            left = self.cuts.get(direction, 0) - 1
            if left > 0:
                self.cuts[direction] = left
                continue
            self.cuts.pop(direction, None)
            source, target = direction
            for link in self._ends(target, source):
                held, link.held = link.held, []
                if held and broken:
                    self._break(link)
                    continue
                for arrive in held:
                    when_ms = self.sim.now_ms + self._latency(source, link.process, target)
                    when_ms = link.arrives_ms = max(when_ms, link.arrives_ms)
                    self.sim.at(when_ms, partial(self._unless_cut, source, target, link, arrive))

    def break_between(self, a: str, b: str) -> None:
        """All connections between two machines break."""
        for link in self._ends(a, b):
            self._break(link)

    def _break(self, link: SimLink) -> None:
        for end in (link, link.other):
            if end is not None:
                end.held.clear()
                self._deliver_to(end, lambda end=end: end.drop("connection reset"), 0.0)  # type: ignore[misc]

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
                other.held.clear()
                self.sim.later(DEAD_PEER_MS, lambda other=other: self._reset(other))  # type: ignore[misc]
                link.process.half_open.append(other)
            else:
                self.transmit(link, None, b"", 0.0)

    def _reset(self, link: SimLink) -> None:
        self._run(link, lambda: link.drop("the peer does not answer any more"))

    def back(self, process: Process) -> None:
        """The machine is back: resets the peers' half-open connections to it."""
        half_open, process.half_open = process.half_open, []
        for link in half_open:
            self._deliver_to(link, lambda link=link: link.drop("connection reset"), self._latency(  # type: ignore[misc]
                process.name, link.process
            ))  # fmt: skip
