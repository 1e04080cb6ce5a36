"""Resources that the cluster once had, or that its autoscaler can launch. Work that needs them waits instead of
failing.

Role: pure. It is derived from the records of dead nodes, which are replicated and so survive restarts of the heads. A
replacement has the resources and labels of the dead node but a new id, so work pinned to that id does not wait.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping

from ftray.base.ids import HEAD_RESOURCE, short
from ftray.base.wire.placement import LAUNCH_LABEL, NODE_ID_LABELS, NOT_IN, LabelRule, Where, labels_of
from ftray.base.wire.usage import Launchable
from ftray.gcs.state.placement import show_units, to_units
from ftray.gcs.state.tables import NodeRecord, NodeState

KINDS_MAX = 1_000
"""Distinct combinations of resources and labels that are remembered."""
TYPES_SHOWN = 10


class LostResources:
    """The most recent dead node of each kind, and the autoscaler's node types, which stand for the nodes it
    launched."""

    __slots__ = ("_kinds", "launchable")

    def __init__(self, nodes: Iterable[NodeRecord] = ()) -> None:
        self._kinds: dict[Hashable, NodeRecord] = {}
        self.launchable: tuple[Launchable, ...] = ()
        for node in nodes:
            self.on_node(node)

    def on_node(self, node: NodeRecord) -> None:
        if node.state is NodeState.DEAD and LAUNCH_LABEL not in node.labels:
            kind = frozenset(node.resources.items()), frozenset(node.labels.items())
            self._kinds.pop(kind, None)
            self._kinds[kind] = node
            if len(self._kinds) > KINDS_MAX:
                del self._kinds[next(iter(self._kinds))]

    def reason(self, resources: Mapping[str, float], where: Where | None) -> str:
        """What a request that fits no live node waits for; '' if it never fitted."""
        asked = to_units(resources)
        kinds: list[Launchable | NodeRecord] = [*self.launchable, *reversed(self._kinds.values())]
        for node in kinds:
            if _fits(node, b"", asked, where):
                text = (f" with {_show(asked)}" if asked else "") + (f" where {where}" if where and str(where) else "")
                if isinstance(node, Launchable):
                    return f"waits for the autoscaler to launch a node{text}"
                return f"waits for a node{text} to join: node {short(node.node_id)} on {node.hostname} was lost"
        return ""

    def explained(self, missing: str) -> str:
        """Adds the autoscaler's node types, if any, to the reason why a request fits nowhere."""
        if not self.launchable or not missing:
            return missing
        types = "; ".join(
            f"{each.name} has {_show(to_units(each.resources))}" for each in self.launchable[:TYPES_SHOWN]
        )
        more = "; ..." if self.launchable[TYPES_SHOWN:] else ""
        return f"{missing}, and none of the autoscaler's node types fits it ({types}{more})"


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


def bare_heads(nodes: Iterable[NodeRecord]) -> tuple[str, ...]:
    """The ids of the live heads without CPUs."""
    heads = (x for x in nodes if HEAD_RESOURCE in x.resources and x.state is NodeState.ALIVE)
    return tuple(x.node_id.hex() for x in heads if not x.resources.get("CPU"))


def off_heads(
    resources: Mapping[str, float], where: Where | None, heads: tuple[str, ...], types: Iterable[Launchable]
) -> Where | None:
    """An actor's constraints without `heads`, if it names no node and a launched node with CPUs could host it."""
    asked = to_units(resources)
    given = where or Where()
    able = (each.resources.get("CPU") and _fits(each, b"", asked, where) for each in types)
    if not heads or "CPU" in asked or given.node or not any(able):
        return where
    return Where(b"", given.soft, (*given.hard, LabelRule(NODE_ID_LABELS[0], NOT_IN, heads)), given.preferred)


def never_fitted(missing: str, timeout_ms: float) -> str:
    """The error text for a request that no node, live or dead, has ever fitted."""
    return (
        f"{missing}. No such node joined within {timeout_ms:.0f} ms: correct the request, or raise "
        "infeasible_timeout_ms (FTRAY_INFEASIBLE_TIMEOUT_MS) to wait longer for one"
    )


def _show(asked: Mapping[str, int]) -> str:
    return ", ".join(f"{show_units(units)} {name}" for name, units in sorted(asked.items()))


def _fits(node: NodeRecord | Launchable, node_id: bytes, asked: Mapping[str, int], where: Where | None) -> bool:
    total = to_units(node.resources)
    if any(total.get(name, 0) < units for name, units in asked.items()):
        return False
    return where is None or where.allows(node_id, labels_of(node_id, node.labels))
