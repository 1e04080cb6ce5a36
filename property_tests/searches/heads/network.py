"""Adds to the simulated kernel's network the faults that only the search of the heads injects.

Role: shell without sockets.

Faults
- A *slow* direction adds a time to each segment. So does a machine's *latency*.
- On a *lossy* machine, a segment is delayed by TCP's retransmission timeout, doubled for each further loss.
- A connection can be reset, also at the end of a cut that has held back some of its data.
- An *alias* is another address for one machine, or for several in turn, like a load balancer.
"""

from __future__ import annotations

from collections.abc import Iterable

from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.network import Direction
from ftray.sim.kernel.processes import Machine
from ftray.sim.kernel.sockets import RESET, Endpoint
from property_tests.searches.network import ScenarioNetwork

LATENCY_MS = (0.1, 0.5)
SOCKET_BYTES = 256 << 10
RETRANSMIT_MS = 200.0
LATE_SHARE = 0.01
"""The share of segments that take several times as long as the others."""


def between(ones: Iterable[Machine], others: Iterable[Machine]) -> list[Direction]:
    """Returns both directions between each of some machines and each of the others."""
    others = list(others)
    return [pair for a in ones for b in others if a is not b for pair in ((a, b), (b, a))]


class FaultyNetwork(ScenarioNetwork):
    """The kernel's network, with slow directions, lost packets, resets and aliases."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim, LATENCY_MS, SOCKET_BYTES)
        self.slow: dict[Direction, list[float]] = {}
        self.latencies: list[tuple[Machine, float]] = []
        """Machines, each with its round trip to all others. Between two machines, the longest counts."""
        self.losses: list[tuple[Machine, float]] = []
        """Machines, each with the share of its segments that need a retransmission."""
        self.aliases: dict[str, list[Machine]] = {}
        self.behind_nat: set[Machine] = set()
        """Machines whose connections arrive only through aliases."""

    def reset(self, directions: Iterable[Direction], only_busy: bool = False) -> None:
        """Resets the connections that have one of these directions. With `only_busy`, data must be waiting in it."""
        chosen = set(directions)
        for end, stream in list(self._streams.items()):
            assert end.peer is not None
            if (end.machine, end.peer.machine) in chosen and (stream.segments or not only_busy):
                for each in (end, end.peer):
                    if each in self._streams:
                        self._streams[each].segments.clear()
                    if not each.gone:
                        each.receive_end(RESET)

    def heal(self, directions: Iterable[Direction], broken: bool = False) -> None:
        """Ends a cut. With `broken`, the connections whose data it has held back are reset."""
        directions = list(directions)
        super().heal(directions)
        if broken:
            self.reset((each for each in directions if each not in self._cuts), only_busy=True)

    def connect(self, client: Endpoint, address: str, port: int) -> None:
        if backends := self.aliases.get(address):
            backends.append(backends.pop(0))
            address = backends[-1].address
        elif client.machine in self.behind_nat:
            address = "nowhere"
        super().connect(client, address, port)

    def _delay_ms(self, source: Machine, target: Machine) -> float:
        direction = source, target
        delay_ms = super()._delay_ms(source, target) + sum(self.slow.get(direction, ()))
        if self.rng.random() < LATE_SHARE:
            delay_ms += self.rng.expovariate(1 / (5 * self.latency_ms[1]))
        if self.latencies:
            delay_ms += _worst(self.latencies, direction) / 2
        if self.losses:
            share = _worst(self.losses, direction)
            timeout_ms = RETRANSMIT_MS
            while self.rng.random() < share:
                delay_ms += timeout_ms
                timeout_ms *= 2
        return delay_ms


def _worst(values: list[tuple[Machine, float]], direction: Direction) -> float:
    return max((value for machine, value in values if machine in direction), default=0.0)
