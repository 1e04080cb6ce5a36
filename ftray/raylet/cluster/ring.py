"""The nodes in a circle, by id. Each stays linked with its nearest neighbours, also while it is idle.

Role: pure. Neighbours give every node places for its first tasks, and show a joining node whether it can be reached. In
a small cluster all nodes are neighbours. The relation is symmetric, so no node has more of them than it chooses. Only a
driver's private node chooses neighbours without being in their rings.
"""

from __future__ import annotations

from bisect import bisect_left, insort


class Ring:
    """The other nodes, as seen by the node `own`."""

    def __init__(self, own: bytes) -> None:
        self._own = own
        self._ids: list[bytes] = []

    def add(self, node_id: bytes) -> None:
        insort(self._ids, node_id)

    def remove(self, node_id: bytes) -> None:
        del self._ids[bisect_left(self._ids, node_id)]

    def neighbours(self, each_side: int) -> list[bytes]:
        ids = self._ids
        at = bisect_left(self._ids, self._own)
        if len(ids) <= 2 * each_side:
            return list(ids)
        return [ids[position % len(ids)] for position in range(at - each_side, at + each_side)]
