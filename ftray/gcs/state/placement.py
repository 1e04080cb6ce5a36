"""Actor placement: tracks node resources and the holds of actors and bundles, and chooses a node.

Role: pure. Holds are derived from the tables, so a new leader starts with the same figures. Actors and bundles share
one view, so no resource is assigned twice. Task usage is soft: nodes report it, and it only ranks them. Those reports
are always somewhat stale, so if no other node fits, an actor goes to one that is busy with tasks and waits there.
`group_placement.py` places bundles.

A silent node keeps its work, but gets no more until it reports again. A draining node gets no new work at all,
and a driver's private node only actors that name it.

Order of preference, among nodes that fit beside their holds: for an actor that needs no CPU, nodes that have CPUs (a
head without any is not meant to run work); nodes that are not avoided; nodes that fit by their last report; any node
but that of the actor's last crash; the lowest utilization of the scarcest requested resource; the fewest actors; the
owner's node; the lowest id.

Amounts are counted in ten-thousandths, because sums of floats drift: 0.1 + 0.2 - 0.1 - 0.2 is not 0.

Rejected: two random choices (needs randomness, and clusters are small enough to scan all nodes).
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping

from ftray.wire.placement import LabelRule, Where, is_driver_node, labels_of

UNITS = 10_000
CPU = "CPU"


def to_units(amounts: Mapping[str, float]) -> dict[str, int]:
    """Amounts in ten-thousandths, without zeros."""
    units = {name: round(amount * UNITS) for name, amount in amounts.items()}
    return {name: amount for name, amount in units.items() if amount}


class _Node:
    __slots__ = ("actors", "avoided", "labels", "leaving", "own", "reported", "silent", "total", "used")

    def __init__(self, total: dict[str, int]) -> None:
        self.own = total
        self.total = dict(total)
        """Including the resources that bundles offer."""
        self.used: dict[str, int] = {}
        self.reported: dict[str, int] | None = None
        self.actors = 0
        self.labels: Mapping[str, str] = {}
        self.silent = False
        self.leaving = False
        self.avoided = False

    def could_hold(self, asked: dict[str, int]) -> bool:
        return all(self.total.get(name, 0) >= amount for name, amount in asked.items())

    def has_room(self, asked: dict[str, int]) -> bool:
        if self.silent or self.leaving:
            return False
        used = self.used
        return all(self.total.get(name, 0) - used.get(name, 0) >= amount for name, amount in asked.items())

    def reports_capacity(self, asked: dict[str, int]) -> bool:
        reported = self.reported
        return reported is None or all(reported.get(name, 0) >= amount for name, amount in asked.items())

    def pressure(self, asked: dict[str, int]) -> float:
        worst = 0.0
        for name, amount in asked.items():
            total = self.total[name]
            used = self.used.get(name, 0)
            if self.reported is not None:
                used = max(used, total - self.reported.get(name, 0))
            worst = max(worst, (used + amount) / total)
        return round(worst, 4)


class Placement:
    """The resources of live nodes, and the holds of actors and bundles."""

    __slots__ = ("_holds", "_nodes", "_offers", "changes")

    def __init__(self) -> None:
        self._nodes: dict[bytes, _Node] = {}
        self._holds: dict[Hashable, tuple[bytes, dict[str, int]]] = {}
        self._offers: dict[Hashable, tuple[bytes, dict[str, int]]] = {}
        self.changes = 0
        """Incremented when resources may have been freed or offers withdrawn, so waiting work is reconsidered."""

    def set_node(self, node_id: bytes, resources: Mapping[str, float], labels: Mapping[str, str] | None = None) -> None:
        """A live node with these totals, new or changed."""
        own = to_units(resources)
        labels = labels_of(node_id, labels or {})
        node = self._nodes.get(node_id)
        if node is not None and node.own == own and node.labels == labels:
            return
        self.changes += 1
        if node is None:
            self._nodes[node_id] = node = _Node(own)
            for held_at, asked in self._holds.values():
                if held_at == node_id:
                    self._count(node, asked, 1)
        node.own, node.total, node.labels = own, dict(own), labels
        for offered_at, offered in self._offers.values():
            if offered_at == node_id:
                _add(node.total, offered, 1)

    def drop_node(self, node_id: bytes) -> None:
        if self._nodes.pop(node_id, None) is not None:
            self.changes += 1

    def report(self, node_id: bytes, available: Mapping[str, float], avoided: bool = False) -> None:
        """Records the node's reported free resources, counting tasks. An avoided node is chosen last."""
        node = self._nodes.get(node_id)
        if node is not None:
            node.reported, node.avoided = ({} if avoided else to_units(available)), avoided
            if node.silent:
                node.silent = False
                self.changes += 1

    def leave(self, node_id: bytes, leaving: bool = True) -> None:
        """Sets whether the node is being drained. Its next incarnation is not."""
        node = self._nodes.get(node_id)
        if node is not None and node.leaving != leaving:
            node.leaving = leaving
            self.changes += 1

    def silence(self, node_id: bytes) -> None:
        """Marks the node silent: it gets no new work until it reports."""
        node = self._nodes.get(node_id)
        if node is not None:
            node.silent = True

    @property
    def hold_count(self) -> int:
        """For leak checks: the number of holds."""
        return len(self._holds)

    def silent(self) -> int:
        """The number of silent nodes."""
        return sum(node.silent for node in self._nodes.values())

    def hold(self, holder: Hashable, node_id: bytes, asked: dict[str, int]) -> None:
        """The actor or bundle holds `asked` on the node, instead of what it held before."""
        held = self._holds.get(holder)
        if held is not None:
            if held[0] == node_id and held[1] == asked:
                return
            self.release(holder)
        self._holds[holder] = (node_id, asked)
        node = self._nodes.get(node_id)
        if node is not None:
            self._count(node, asked, 1)

    def release(self, holder: Hashable) -> bool:
        """Releases the holder's resources. Returns whether it held any."""
        held = self._holds.pop(holder, None)
        if held is None:
            return False
        self.changes += 1
        node = self._nodes.get(held[0])
        if node is not None:
            self._count(node, held[1], -1)
        return True

    def offer(self, bundle: Hashable, node_id: bytes, offered: dict[str, int]) -> None:
        """A committed bundle offers these resources on the node, besides what the node has."""
        if bundle not in self._offers:
            self.changes += 1
            self._offers[bundle] = (node_id, offered)
            node = self._nodes.get(node_id)
            if node is not None:
                _add(node.total, offered, 1)

    def withdraw(self, bundle: Hashable) -> None:
        """Withdraws the bundle's offer."""
        was = self._offers.pop(bundle, None)
        if was is not None:
            self.changes += 1
            node = self._nodes.get(was[0])
            if node is not None:
                _add(node.total, was[1], -1)

    def _allowed(self, asked: dict[str, int], where: Where | None) -> dict[bytes, _Node]:
        """The live nodes that could ever hold this; only the preferred ones, if there are any."""
        named = where.node if where is not None else b""
        able = {
            node_id: node for node_id, node in self._nodes.items()
            if node.could_hold(asked) and (node_id == named or not is_driver_node(node.labels))
        }  # fmt: skip
        if where is None:
            return able
        able = {node_id: node for node_id, node in able.items() if where.allows(node_id, node.labels)}
        able = {node_id: node for node_id, node in able.items() if not node.leaving} or able
        return {node_id: node for node_id, node in able.items() if where.prefers(node_id, node.labels)} or able

    def choose(
        self, asked: dict[str, int], prefer: bytes, where: Where | None = None, crashed_on: str = ""
    ) -> bytes | None:
        """The node for an actor with this request, or None if it fits nowhere now. `prefer` breaks ties.

        `crashed_on` is the hexadecimal id of the node where its last process died.
        """
        best: tuple[bool, bool, bool, bool, float, int, bool, bytes] | None = None
        no_cpu = CPU not in asked
        for node_id, node in (self._nodes if where is None else self._allowed(asked, where)).items():
            if node.has_room(asked) and (where is not None or not is_driver_node(node.labels)):
                rank = (
                    no_cpu and CPU not in node.own,
                    node.avoided,
                    not node.reports_capacity(asked),
                    bool(crashed_on) and node_id.hex() == crashed_on,
                    node.pressure(asked),
                    node.actors,
                    node_id != prefer,
                    node_id,
                )
                if best is None or rank < best:
                    best = rank
        return best[-1] if best is not None else None

    def missing(self, asked: dict[str, int], where: Where | None = None) -> str:
        """Why no live node could ever hold this, or '' if one could."""
        if self._allowed(asked, where):
            return ""
        if where is not None and str(where) and any(node.could_hold(asked) for node in self._nodes.values()):
            return f"it may only run where {where}, which is true of no live node that has what it needs"
        need = ", ".join(f"{show_units(amount)} {name}" for name, amount in sorted(asked.items()))
        if not self._nodes:
            return f"{need or 'nothing'} is needed on one node, and there is no live node"
        have = ", ".join(f"{show_units(self._most(name))} {name}" for name in sorted(asked))
        return f"{need} is needed on one node; the most that any of {len(self._nodes)} live nodes has is {have}"

    def _most(self, name: str) -> int:
        return max(node.total.get(name, 0) for node in self._nodes.values())

    @staticmethod
    def _count(node: _Node, asked: dict[str, int], sign: int) -> None:
        _add(node.used, asked, sign)
        node.actors += sign

    def fulfils(self, node_id: bytes, rule: LabelRule) -> bool:
        """Whether a live node's labels satisfy the rule."""
        return rule.holds(self._nodes[node_id].labels)

    def free(self, node_id: bytes, names: Iterable[str], reported: bool) -> dict[str, int]:
        """The units of these resources that no actor or bundle holds on a live node; zero if silent or leaving.

        With `reported`, they are also capped by the node's last report.
        """
        node = self._nodes[node_id]
        if node.silent or node.leaving:
            return dict.fromkeys(names, 0)
        used, last_report = node.used, node.reported if reported else None
        if last_report is None:
            return {name: node.own.get(name, 0) - used.get(name, 0) for name in names}
        return {name: min(node.own.get(name, 0) - used.get(name, 0), last_report.get(name, 0)) for name in names}

    def total(self, node_id: bytes) -> dict[str, int]:
        """A live node's own resources in units, without bundles' offers. Read-only."""
        return self._nodes[node_id].own

    def used(self, node_id: bytes) -> dict[str, float]:
        """The resources that actors and bundles hold on the node, for status pages."""
        node = self._nodes.get(node_id)
        return {} if node is None else {name: amount / UNITS for name, amount in node.used.items() if amount}

    def nodes(self) -> Iterable[bytes]:
        return self._nodes.keys()


def _add(total: dict[str, int], units: dict[str, int], sign: int) -> None:
    for name, amount in units.items():
        left = total.get(name, 0) + sign * amount
        if left:
            total[name] = left
        else:
            total.pop(name, None)


def show_units(units: int) -> str:
    """Formats an amount for display."""
    return f"{units / UNITS:g}"
