"""Counts what the machines of a simulated cluster send to each other.

Role: a tap on the simulated network and on `Link.frames`, for the forked process of one run. It changes no behaviour.

Rules: traffic within a machine is not counted, because it cannot grow with the cluster and would hide what does. Bytes
are those of the TCP streams, without packet headers. A message is a frame, counted when it is received; a message that
wraps another has the name of the inner one. Opening a connection counts as the messages of its handshake.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from ftray.base.wire.frames import FrameDecoder
from ftray.base.wire.reactor import Link
from ftray.sim.kernel.processes import Machine
from ftray.sim.kernel.sockets import Endpoint
from property_tests.searches.cluster.messages import name_of
from property_tests.searches.network import ScenarioNetwork

HANDSHAKE = "Handshake"
HANDSHAKE_MESSAGES = 4


@dataclass
class Traffic:
    """The traffic since `began_ms`. The leader's figures include both directions."""

    began_ms: float
    by_type: Counter[str] = field(default_factory=Counter)
    size_bytes: int = 0
    leader_messages: int = 0
    leader_bytes: int = 0
    seconds: float = 0.0
    """Set when the window ends."""

    @property
    def messages(self) -> int:
        return self.by_type.total()


class Meter:
    """Divides a run's traffic into consecutive windows."""

    def __init__(self, network: ScenarioNetwork, leader: Machine) -> None:
        self._sim = network.sim
        self._leader = leader
        self._window = Traffic(self._sim.now_ms)
        self._decoders: dict[Endpoint, FrameDecoder] = {}
        network.on_connection = self._on_connection
        network.on_data = self._on_data
        handle = Link.frames

        def frames(link: Link, data: bytes) -> None:
            self._on_received(link, data)
            handle(link, data)

        Link.frames = frames  # type: ignore[method-assign, assignment]

    def take(self) -> Traffic:
        """Ends the current window, and starts the next."""
        window, self._window = self._window, Traffic(self._sim.now_ms)
        window.seconds = (self._sim.now_ms - window.began_ms) / 1000.0
        return window

    def _on_connection(self, client: Machine, server: Machine) -> None:
        if client is not server:
            self._count(HANDSHAKE, HANDSHAKE_MESSAGES, client, server)

    def _on_data(self, source: Machine, target: Machine, size_bytes: int) -> None:
        if source is not target:
            self._window.size_bytes += size_bytes
            if self._leader in (source, target):
                self._window.leader_bytes += size_bytes

    def _on_received(self, link: Link, data: bytes) -> None:
        end: Endpoint | None = getattr(link.sock, "endpoint", None)
        if end is None or end.peer is None or end.peer.machine is end.machine:
            return
        decoder = self._decoders.pop(end, None) or FrameDecoder(link.decoder.frame_bytes_max)
        for header, _ in decoder.feed(data):
            self._count(name_of(header), 1, end.peer.machine, end.machine)
        if decoder.pending_bytes:
            self._decoders[end] = decoder

    def _count(self, name: str, count: int, source: Machine, target: Machine) -> None:
        self._window.by_type[name] += count
        if self._leader in (source, target):
            self._window.leader_messages += count
