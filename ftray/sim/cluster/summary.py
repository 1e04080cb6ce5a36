"""The summary of the faults that hit a run.

Role: plain data.
"""

from __future__ import annotations

import msgspec


class FaultSummary(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The faults that overlapped a program. The driver and its node survive them, unless `driver_lost`."""

    worker_kills: int = 0
    """Processes of workers and actors that were killed on nodes that lived on."""
    memory_kills: int = 0
    """How many of `worker_kills` were by the memory monitor."""
    node_deaths: int = 0
    """Kills, power losses, silences long enough to be declared dead, and drains that ended before all had moved."""
    drains: int = 0
    silences: int = 0
    """Times that a node became suspect and came back: one for each node that a freeze, outage or partition hid."""
    disk_full: int = 0
    corruptions: int = 0
    """Spill files that were damaged or removed."""
    head_faults: int = 0
    drain_deadline_s: float = 0.0
    """The least time that a drain gave to running tasks. With 0, any of them may have been ended."""
    dead_nodes: tuple[str, ...] | None = None
    """The ids (hex) of the nodes in `node_deaths`, if known. The verdict is stricter with them."""

    driver_lost: bool = False
    """The driver or its node was killed, so the program may have stopped at any step."""
    stalls: int = 0
    """Freezes and delays that can make a task exceed its timeout. Any real machine has some."""
    outages: int | None = None
    """How many faults have hit nodes, networks or disks, if known: a power loss is a death and a silence."""
    stable_nodes_served: bool = False
    """Whether it is known that no stable node was lost, and that each could take copies until the last loss of
    another."""
    simultaneous: int = 0
    """The number of deaths, drains and silences that happened at the same instant as another of their sort, in one
    fault."""
    lacked_copies: bool = False
    """Whether a result has become ready "with the copies that it has", after 10 s with unreachable nodes."""

    @property
    def may_lose_all_copies(self) -> bool:
        """Whether a node died while another may not have held, or could not offer, the second copy of something."""
        if self.stable_nodes_served:
            return False
        outages = self.outages
        if outages is None:
            outages = self.node_deaths + self.silences + self.head_faults + self.disk_full + self.corruptions
        return self.node_deaths > 1 or (self.node_deaths == 1 and outages > 1)

    @property
    def total(self) -> int:
        lost = self.worker_kills + self.node_deaths + self.corruptions + self.driver_lost
        return lost + self.drains + self.silences + self.disk_full + self.head_faults

    @property
    def in_turn(self) -> int:
        """How many of all faults can interrupt one process after another."""
        return self.total - self.simultaneous
