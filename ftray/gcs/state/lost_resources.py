"""Resources that the cluster once had. Work that needs them waits for a replacement node instead of failing.

Role: pure. It is derived from the records of dead nodes, which are replicated and so survive restarts of the heads. A
replacement has the resources and labels of the dead node but a new id, so work pinned to that id does not wait.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping

from ftray.gcs.state.placement import show_units, to_units
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.ids import short
from ftray.wire.placement import Where, labels_of

KINDS_MAX = 1_000
"""Distinct combinations of resources and labels that are remembered."""


class LostResources:
    """The most recent dead node of each kind."""

    __slots__ = ("_kinds",)

    def __init__(self, nodes: Iterable[NodeRecord] = ()) -> None:
        self._kinds: dict[Hashable, NodeRecord] = {}
        for node in nodes:
            self.on_node(node)

    def on_node(self, node: NodeRecord) -> None:
        if node.state is NodeState.DEAD:
            kind = frozenset(node.resources.items()), frozenset(node.labels.items())
            self._kinds.pop(kind, None)
            self._kinds[kind] = node
            if len(self._kinds) > KINDS_MAX:
                del self._kinds[next(iter(self._kinds))]

    def reason(self, resources: Mapping[str, float], where: Where | None) -> str:
        """What a request that fits no live node waits for; '' if it never fitted."""
        asked = to_units(resources)
        for node in reversed(self._kinds.values()):
            if _fits(node, b"", asked, where):
                need = ", ".join(f"{show_units(units)} {name}" for name, units in sorted(asked.items()))
                text = (f" with {need}" if need else "") + (f" where {where}" if where and str(where) else "")
                return f"waits for a node{text} to join: node {short(node.node_id)} on {node.hostname} was lost"
        return ""


class NodeTable:
    """Explains waiting work from one read of the node table."""

    __slots__ = ("_alive", "_lost")

    def __init__(self, nodes: Iterable[object]) -> None:
        records = [node for node in nodes if isinstance(node, NodeRecord)]
        self._alive = [node for node in records if node.state is NodeState.ALIVE]
        self._lost = LostResources(records)

    def awaited(self, resources: Mapping[str, float], where: Where | None) -> str:
        """What a request waits for if only a dead node fits it, else ''."""
        return "" if self.fits(resources, where) else self._lost.reason(resources, where)

    def fits(self, resources: Mapping[str, float], where: Where | None) -> bool:
        """Whether a live node could hold the request when idle."""
        asked = to_units(resources)
        return any(_fits(node, node.node_id, asked, where) for node in self._alive)


def never_fitted(missing: str, timeout_ms: float) -> str:
    """The error text for a request that no node, live or dead, has ever fitted."""
    return (
        f"{missing}. No such node joined within {timeout_ms:.0f} ms: correct the request, or raise "
        "infeasible_timeout_ms (FTRAY_INFEASIBLE_TIMEOUT_MS) to wait longer for one"
    )


def _fits(node: NodeRecord, node_id: bytes, asked: Mapping[str, int], where: Where | None) -> bool:
    total = to_units(node.resources)
    if any(total.get(name, 0) < units for name, units in asked.items()):
        return False
    return where is None or where.allows(node_id, labels_of(node_id, node.labels))
