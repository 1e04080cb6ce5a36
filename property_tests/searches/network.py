"""Adds to the simulated kernel's network the faults and the measurements that only ftray's own tests need.

Role: shell without sockets.

Faults
- A *hold* delays one direction of a connection, as lost packets do, while other connections between its machines go on.
- A machine's traffic can be delayed, or cut off for good.
- With *fragmentation*, writes are partial, and segments arrive in two parts.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable
from functools import partial

from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.network import Network, Stream
from ftray.sim.kernel.processes import Machine
from ftray.sim.kernel.sockets import ATOMIC_BYTES, Endpoint

Hold = Callable[[Endpoint], float]
"""Given the sending end of a connection between two machines, the time until which nothing from it arrives."""

STALL_MS = (0.01, 3.0)
"""How long a socket stays full after a partial write."""


class ScenarioNetwork(Network):
    """The kernel's network, with holds, delays, isolation and fragmentation."""

    def __init__(self, sim: Simulation, latency_ms: tuple[float, float], buffer_bytes: int) -> None:
        super().__init__(sim, latency_ms, buffer_bytes)
        self.fragmentation = 0.0
        """The chance that a write is partial, and that a segment arrives in two parts."""
        self.delays: list[tuple[Machine, float]] = []
        """Machines, each with a delay that is added to all its traffic."""
        self.on_connection: Callable[[Machine, Machine], None] = lambda client, server: None
        self.on_data: Callable[[Machine, Machine, int], None] = lambda source, target, size_bytes: None
        self._isolated: set[Machine] = set()
        self._holds: list[Hold] = []
        self._held_until_ms: dict[Stream, float] = {}

    def connections(self) -> Counter[Machine]:
        """How many connections to other machines each machine has open."""
        ends = [end for end in self._streams if not end.gone and end.peer and end.peer.machine is not end.machine]
        return Counter(end.machine for end in ends)

    def isolate(self, machine: Machine) -> None:
        """Cuts a machine off for good, also from machines that are added later."""
        self._isolated.add(machine)
        self.update()

    def hold(self, hold: Hold, duration_ms: float) -> None:
        """Applies `hold` to the open connections, and to those that are opened within this time."""
        self._holds.append(hold)
        self.sim.later(duration_ms, partial(self._holds.remove, hold))
        for stream in self._streams.values():
            self._hold(stream, hold)

    def _hold(self, stream: Stream, hold: Hold) -> None:
        end = stream.sender
        if end.peer is None or end.peer.machine is end.machine or end.peer.gone:
            return
        if (until_ms := hold(end)) > max(self._held_until_ms.get(stream, 0.0), self.sim.now_ms):
            self._held_until_ms[stream] = until_ms
            self.sim.at(until_ms, partial(self._deliver, stream))

    def _reaches(self, source: Machine, target: Machine) -> bool:
        if self._isolated and source is not target and (source in self._isolated or target in self._isolated):
            return False
        return super()._reaches(source, target)

    def _delay_ms(self, source: Machine, target: Machine) -> float:
        delay_ms = super()._delay_ms(source, target)
        if self.delays and source is not target:
            delay_ms += max((extra for machine, extra in self.delays if machine in (source, target)), default=0.0)
        return delay_ms

    def _add_streams(self, client: Endpoint, server: Endpoint) -> None:
        self.on_connection(client.machine, server.machine)
        super()._add_streams(client, server)
        for hold in self._holds:
            self._hold(self._streams[client], hold)
            self._hold(self._streams[server], hold)

    def accepted_bytes(self, sender: Endpoint, size: int) -> int:
        if self.fragmentation:
            chance = self.rng.random()
            share = self.rng.random()
            stall_ms = self.rng.uniform(*STALL_MS)
            if chance < self.fragmentation and size > ATOMIC_BYTES and sender.kind == socket.SOCK_STREAM:
                sender.stalled = True
                self.sim.later(stall_ms, partial(_end_stall, sender))
                return max(1, int(size * share))
        return size

    def _enqueue(self, stream: Stream, payload: bytes | int, delay_ms: float) -> None:
        sender = stream.sender
        assert sender.peer is not None
        if isinstance(payload, bytes):
            self.on_data(sender.machine, sender.peer.machine, len(payload))
            if self.fragmentation and self.rng.random() < self.fragmentation:
                cut = int(len(payload) * self.rng.random())
                super()._enqueue(stream, payload[:cut], delay_ms)
                payload = payload[cut:]
                delay_ms = 2 * delay_ms
        super()._enqueue(stream, payload, delay_ms)

    def _deliver(self, stream: Stream) -> None:
        if self.sim.now_ms >= self._held_until_ms.get(stream, 0.0):
            super()._deliver(stream)


def _end_stall(end: Endpoint) -> None:
    end.stalled = False
    end.changed()
