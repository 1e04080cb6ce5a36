"""Chooses the state replicas of a durable actor.

Role: pure. The state is wanted on the writer's node and on one other. That of a detached actor is also wanted on the
disks of a majority of the heads, so that any majority has it.

Rules
- A replica that works is kept, unless a stable node is wanted in its place. One that has failed is tried again only
  after a long pause, since each attempt sends the whole state.
- A node that does not answer is waited for, until the GCS declares it dead: this node may be the one that is cut off.
  Only nodes that answer and refuse, or none at all, make the writer settle for one node.
- A disk is never done without, unless the heads have none to offer.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ftray.base.backoff import Backoff
from ftray.base.wire.state_replica_messages import ReplicaHello
from ftray.features.durable.replication.copies import NODES_WANTED

RETRY_MS = Backoff(100.0, 2_000.0)
STABLE_RETRY_MS = Backoff(5_000.0, 120_000.0)


class Failure(enum.Enum):
    UNREACHABLE = enum.auto()
    REFUSED = enum.auto()
    """The replica is draining, or cannot write to its disk."""
    FULL = enum.auto()
    """The state does not fit in the replica's memory or on its disk."""


class _FailedAttempt(NamedTuple):
    failure: Failure
    reason: str
    failures: int
    retry_ms: float
    stable_retry_ms: float


class Plan(NamedTuple):
    wanted: list[str]
    """The addresses to have links to."""
    enough: bool
    """Whether all wanted nodes have answered, and may become the replicas."""
    shortfall: str
    """Which replicas are missing, and why."""
    exposed: str = ""
    """Why no stable node is among the wanted ones."""


class ReplicaChoice:
    """Chooses the replicas of one writer. `local` is the address of the writer's own raylet. `keeps_local`: it is a
    replica also while it drains."""

    def __init__(self, local: str, to_disk: bool, keeps_local: bool, had_disk: bool) -> None:
        self.heads: Sequence[str] = ()
        self.others: Sequence[str] | None = None
        """The addresses of the other candidates. None until the local raylet has named some."""
        self._stable: Sequence[str] = ()
        self._local = local
        self._to_disk = to_disk
        self._keeps_local = keeps_local
        self._had_disk = had_disk
        self._open: dict[str, ReplicaHello | None] = {}
        """The links, oldest first; None until the replica has answered."""
        self._failed: dict[str, _FailedAttempt] = {}
        self._heads_seen: dict[str, ReplicaHello] = {}

    def on_dialled(self, address: str) -> None:
        self._open[address] = None

    def on_hello(self, address: str, hello: ReplicaHello) -> None:
        self._open[address] = hello
        if address in self.heads:
            self._heads_seen[address] = hello

    def on_member(self, address: str) -> None:
        self._failed.pop(address, None)
        hello = self._open.get(address)
        self._had_disk |= self._to_disk and hello is not None and hello.has_disk

    def on_closed(self, address: str) -> None:
        self._open.pop(address, None)

    def on_failed(self, address: str, failure: Failure, reason: str, now_ms: float) -> None:
        self.on_closed(address)
        count = self._failures(address)
        pauses = (now_ms + backoff.pause(count) for backoff in (RETRY_MS, STABLE_RETRY_MS))
        self._failed[address] = _FailedAttempt(failure, reason, count + 1, *pauses)

    def set_heads(self, addresses: Sequence[str]) -> None:
        if addresses != self.heads:
            self.heads = addresses
            self._heads_seen.clear()  # An only head gains a disk when others join it.

    def set_others(self, addresses: Sequence[str], stable: Sequence[str] = ()) -> None:
        self.others = addresses
        self._stable = stable
        known = {self._local, *self.heads, *addresses, *stable}
        self._failed = {address: each for address, each in self._failed.items() if address in known}

    def is_untried(self, address: str) -> bool:
        return address not in self._failed

    @property
    def lacks_room(self) -> bool:
        """Whether a node has refused the state for its size."""
        return any(each.failure is Failure.FULL for each in self._failed.values())

    def plan(self, now_ms: float) -> Plan:
        wanted: dict[str, ReplicaHello | None] = {}
        is_replaced = self._local not in self._open and len(self._open) >= NODES_WANTED
        if not is_replaced and self._is_usable(self._local, wanted, now_ms):
            wanted[self._local] = self._open.get(self._local)
        if self.others is None or None in wanted.values():
            return Plan(list(wanted | self._open), False, "")
        lacks_disks = self._add_disks(wanted, now_ms) if self._to_disk else False
        stable = [x for x in self._stable if x in self._open or self._is_due(x, now_ms)]
        for address in (*self._best_first(stable), *self._best_first([*self._open, *self.others])):
            if len(wanted) < NODES_WANTED and self._is_usable(address, wanted, now_ms):
                wanted[address] = self._open.get(address)
        if None in wanted.values():
            return Plan(list(wanted), False, "")
        return self._judge(wanted, lacks_disks, bool(stable))

    def _judge(self, wanted: dict[str, ReplicaHello | None], lacks_disks: bool, has_stable: bool) -> Plan:
        """Decides whether the wanted nodes, which have all answered, are enough, and says what is missing."""
        others = self.others or ()
        if lacks_disks:
            return Plan(list(wanted), False, f"too few heads can write it to disk ({self._reasons(self.heads)})")
        if len(wanted) < NODES_WANTED and (reasons := self._reasons([self._local, *others])):
            exposed = self._reasons(self._stable)
            waits = not wanted or any(self._failure(each) is Failure.UNREACHABLE for each in others)
            return Plan(list(wanted), not waits, f"too few nodes can hold it ({reasons})", exposed)
        if self._stable and not has_stable and not (self._to_disk and self._disks(wanted)):
            reasons = self._reasons(self._stable)
            return Plan(list(wanted), bool(wanted), f"no stable node holds it ({reasons})", reasons)
        return Plan(list(wanted), bool(wanted), "")

    def _is_due(self, address: str, now_ms: float) -> bool:
        return address not in self._failed or now_ms >= self._failed[address].stable_retry_ms

    def _add_disks(self, wanted: dict[str, ReplicaHello | None], now_ms: float) -> bool:
        """Returns whether fewer are there than must be."""
        majority = len(self.heads) // 2 + 1
        diskless = [each for each in self.heads if (seen := self._known_head(each)) is not None and not seen.has_disk]
        for address in self._best_first(self.heads):
            if self._disks(wanted) < majority and address not in diskless and self._is_usable(address, wanted, now_ms):
                wanted[address] = self._open.get(address)
        return self._disks(wanted) < max(min(majority, len(self.heads) - len(diskless)), self._had_disk)

    @staticmethod
    def _disks(wanted: dict[str, ReplicaHello | None]) -> int:
        return sum(hello is None or hello.has_disk for hello in wanted.values())

    def _known_head(self, address: str) -> ReplicaHello | None:
        return self._open.get(address) or self._heads_seen.get(address)

    def _is_usable(self, address: str, wanted: dict[str, ReplicaHello | None], now_ms: float) -> bool:
        """Whether an address may be added to the wanted ones. One node may have several addresses."""
        hello = self._known_head(address)
        taken = [each for each in wanted.values() if each is not None]
        if address in wanted or any(each.address == address for each in taken):
            return False
        if hello is not None and any(each.node_id == hello.node_id for each in taken):
            return False
        if (greeting := self._open.get(address)) is not None:
            return not greeting.leaving or (address == self._local and self._keeps_local)
        failed = self._failed.get(address)
        return address in self._open or failed is None or now_ms >= failed.retry_ms

    def _best_first(self, addresses: Iterable[str]) -> list[str]:
        order = {address: index for index, address in enumerate(self._open)}
        return sorted(addresses, key=lambda each: (order.get(each, len(order)), self._failures(each)))

    def _failures(self, address: str) -> int:
        return self._failed[address].failures if address in self._failed else 0

    def _failure(self, address: str) -> Failure | None:
        return self._failed[address].failure if address in self._failed else None

    def _reasons(self, addresses: Iterable[str]) -> str:
        found = [(address, self._failed[address].reason) for address in addresses if address in self._failed]
        names = {self._local: "this node"}
        return "; ".join(f"{names.get(address, address.removeprefix('tcp:'))}: {why}" for address, why in found[:3])
