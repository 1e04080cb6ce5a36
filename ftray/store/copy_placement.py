"""Ranks the nodes that could take a further copy of an object, an actor's state, an owner's records or a job's output.

Role: pure. The callers decide which nodes are candidates, and each has its own protocol for making the copy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush
from itertools import islice

from ftray.base.wire.domains import Domain

UNLABELLED_PER_STABLE_MAX = 64
"""The most unlabelled nodes that send their copies to one stable node. With more nodes than this for each stable one,
those without a market label keep their copies among themselves. They would swamp the heads."""
_UNKNOWN = Domain()


class Domains:
    """The failure domains of the live nodes, without drivers' private ones."""

    def __init__(self) -> None:
        self.by_node: dict[bytes, Domain] = {}
        self.stable: dict[bytes, None] = {}

    def add(self, node_id: bytes, domain: Domain) -> None:
        self.remove(node_id)
        self.by_node[node_id] = domain
        if domain.is_stable:
            self.stable[node_id] = None

    def remove(self, node_id: bytes) -> None:
        self.by_node.pop(node_id, None)
        self.stable.pop(node_id, None)

    def is_exposed(self, have_copy: Iterable[bytes]) -> bool:
        """Whether copies on these nodes need a further one on a stable node."""
        is_crowded = len(self.by_node) > UNLABELLED_PER_STABLE_MAX * max(1, len(self.stable))
        domains = (self.by_node[x] for x in have_copy if x in self.by_node)
        return not any(each.is_stable or (is_crowded and not each.is_spot) for each in domains)

    def rank(
        self,
        candidates: Iterable[bytes],
        have_copy: Iterable[bytes],
        asker: bytes,
        count: int,
        load_of: Callable[[bytes], tuple[float, ...]] | None = None,
    ) -> list[bytes]:
        """Returns the best `count` candidates, best first. Each counts as a copy for those after it. The criteria:

        1. The fewest copies on the node's machine.
        2. If the copies are exposed, a stable node; a head only if there is no other.
        3. The fewest copies in its zone.
        4. The lowest load, if the caller has a measure of it.
        5. The order of ids as a ring that starts at `asker`, so that different nodes choose different ones.
        """
        have_copy = list(have_copy)
        is_exposed = self.is_exposed(have_copy)
        known = self.by_node.get
        machines = Counter(known(x, _UNKNOWN).machine for x in have_copy)
        zones = Counter(known(x, _UNKNOWN).zone for x in have_copy)

        def cost(node_id: bytes) -> tuple[int, int, int]:
            domain = known(node_id, _UNKNOWN)
            risk = (domain.is_head if domain.is_stable else 2) if is_exposed else 0
            return machines[domain.machine], risk, zones[domain.zone] if domain.zone else max(zones.values(), default=0)

        def ranked() -> Iterable[bytes]:
            nonlocal is_exposed
            heap = [(cost(x), load_of(x) if load_of else (), x < asker, x) for x in candidates]
            heapify(heap)
            while heap:
                entry = heappop(heap)
                if (now := cost(node_id := entry[-1])) > entry[0]:
                    heappush(heap, (now, *entry[1:]))
                    continue
                yield node_id
                domain = known(node_id, _UNKNOWN)
                machines[domain.machine] += 1
                zones[domain.zone] += 1
                if is_exposed and domain.is_stable:
                    is_exposed = False
                    heap = sorted((cost(each[-1]), *each[1:]) for each in heap)

        return list(islice(ranked(), count))
