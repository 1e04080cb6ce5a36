"""Actor placement: tracks node resources and the holds of actors and bundles, and chooses a node.

Role: pure. Holds are derived from the tables, so a new leader starts with the same figures. Actors and bundles share
one view, so no resource is assigned twice. Task usage is soft: nodes report it, and it only ranks them. Those reports
are always somewhat stale, so if no other node fits, an actor goes to one that is busy with tasks and waits there.
`group_placement.py` places bundles.

A silent node keeps its work, but gets no more until it reports again. A draining node gets no new work at all,
and a driver's private node only actors that name it.

Order of preference, among nodes that fit beside their holds: for an actor that needs no CPU, nodes that have CPUs (a
head without any is not meant to run work); nodes that are not avoided; nodes that fit by their last report; any node
but that of the actor's last crash; nodes without GPUs, unless the actor needs one or spreads; the lowest utilization of
the scarcest requested resource; the fewest actors; the owner's node; the lowest id.

Amounts are counted in ten-thousandths, because sums of floats drift: 0.1 + 0.2 - 0.1 - 0.2 is not 0.

Equal requests share a `_Ranking`, so a choice costs only the nodes that have changed since the last one.

Rejected: two random choices (needs randomness, and ignores most of the order above).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from heapq import heapify, heappop, heappush

from ftray.base.wire.placement import LabelRule, Where, is_driver_node, labels_of

UNITS = 10_000
CPU = "CPU"
GPU = "GPU"
TRIED_MAX = 3
RANKINGS_MAX = 16
"""Kinds of requests whose ranking is kept. Each change of a node is noted in all of them."""

Rank = tuple[bool, bool, bool, bool, bool, float, int, bool, bytes]
"""The order of preference, with the node's id last. The lowest is best."""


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

    def count(self, asked: dict[str, int], sign: int) -> None:
        _add(self.used, asked, sign)
        self.actors += sign

    def could_hold(self, asked: dict[str, int]) -> bool:
        for name, amount in asked.items():
            if self.total.get(name, 0) < amount:
                return False
        return True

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

    def rank(
        self,
        node_id: bytes,
        asked: dict[str, int],
        preferred: bool = False,
        crashed: bool = False,
        spreads: bool = False,
    ) -> Rank:
        lacks_cpus = CPU not in asked and CPU not in self.own
        busy = not self.reports_capacity(asked)
        reserved = GPU in self.own and GPU not in asked and not spreads
        return (
            lacks_cpus,
            self.avoided,
            busy,
            crashed,
            reserved,
            self.pressure(asked),
            self.actors,
            not preferred,
            node_id,
        )


class _Ranking:
    """The nodes that have room for one kind of request, in order of preference. `allowed` are those that may hold
    it."""

    __slots__ = ("_asked", "_heap", "_ranks", "_spreads", "allowed", "stale")

    def __init__(self, asked: dict[str, int], allowed: dict[bytes, _Node], spreads: bool) -> None:
        self.allowed = allowed
        self.stale = dict.fromkeys(allowed)
        """Nodes whose rank may have changed."""
        self._asked = asked
        self._spreads = spreads
        self._ranks: dict[bytes, Rank] = {}
        self._heap: list[Rank] = []
        """The heap also has outdated ranks, which are dropped when they reach the top."""

    def choose(self, prefer: bytes, crashed_on: str) -> bytes | None:
        self._refresh()
        best = self._best()
        if best is None:
            return None
        candidates = [best, *([prefer] if prefer in self._ranks else ())]
        if best.hex() == crashed_on:
            rank = self._ranks.pop(best)
            candidates += filter(None, [self._best()])
            self._ranks[best] = rank
            heappush(self._heap, rank)
        asked = self._asked
        spreads = self._spreads
        return min(self.allowed[x].rank(x, asked, x == prefer, x.hex() == crashed_on, spreads) for x in candidates)[-1]

    def _refresh(self) -> None:
        for node_id in self.stale:
            node = self.allowed.get(node_id)
            if node is None or not node.has_room(self._asked):
                self._ranks.pop(node_id, None)
            elif (rank := node.rank(node_id, self._asked, False, False, self._spreads)) != self._ranks.get(node_id):
                self._ranks[node_id] = rank
                heappush(self._heap, rank)
        self.stale.clear()
        if len(self._heap) > 2 * len(self._ranks):
            self._heap = list(self._ranks.values())
            heapify(self._heap)

    def _best(self) -> bytes | None:
        heap = self._heap
        while heap and self._ranks.get(heap[0][-1]) != heap[0]:
            heappop(heap)
        return heap[0][-1] if heap else None


class Placement:
    """The resources of live nodes, and the holds of actors and bundles."""

    __slots__ = ("_holds", "_nodes", "_offers", "_rankings", "_silent", "changes", "watchers")

    def __init__(self) -> None:
        self._nodes: dict[bytes, _Node] = {}
        self._holds: dict[Hashable, tuple[bytes, dict[str, int]]] = {}
        self._offers: dict[Hashable, tuple[bytes, dict[str, int]]] = {}
        self._rankings: dict[Hashable, _Ranking] = {}
        """By request, the least recently used first. Dropped when the nodes that may hold a request can change."""
        self._silent: set[bytes] = set()
        self.changes = 0
        """Incremented when resources may have been freed or offers withdrawn, so waiting work is reconsidered."""
        self.watchers: list[Callable[[Iterable[str] | None], None]] = []
        """Each is called at such a change with the names of the resources, or with None if the nodes have changed."""

    def _on_changed(self, resources: Iterable[str] | None = None) -> None:
        self.changes += 1
        for watcher in self.watchers:
            watcher(resources)

    def set_node(self, node_id: bytes, resources: Mapping[str, float], labels: Mapping[str, str] | None = None) -> None:
        """A live node with these totals, new or changed."""
        own = to_units(resources)
        labels = labels_of(node_id, labels or {})
        node = self._nodes.get(node_id)
        if node is not None and node.own == own and node.labels == labels:
            return
        self._on_changed()
        self._rankings.clear()
        if node is None:
            self._nodes[node_id] = node = _Node(own)
            for held_at, asked in self._holds.values():
                if held_at == node_id:
                    node.count(asked, 1)
        node.own = own
        node.total = dict(own)
        node.labels = labels
        for offered_at, offered in self._offers.values():
            if offered_at == node_id:
                _add(node.total, offered, 1)

    def drop_node(self, node_id: bytes) -> None:
        self._silent.discard(node_id)
        if self._nodes.pop(node_id, None) is not None:
            self._on_changed()
            self._rankings.clear()

    def report(self, node_id: bytes, available: Mapping[str, float], avoided: bool = False) -> None:
        """Records the node's reported free resources, counting tasks. An avoided node is chosen last."""
        node = self._nodes.get(node_id)
        if node is not None:
            reported = {} if avoided else to_units(available)
            if avoided != node.avoided:
                self._rankings.clear()
                self._on_changed()
            if node.silent or reported != node.reported or avoided != node.avoided:
                node.reported = reported
                node.avoided = avoided
                self._rerank(node_id)
            if node.silent:
                node.silent = False
                self._silent.remove(node_id)
                self._on_changed()

    def shunned(self) -> Iterator[bytes]:
        """The nodes that are silent or ask to be avoided."""
        return (node_id for node_id, node in self._nodes.items() if node.silent or node.avoided)

    def leave(self, node_id: bytes, leaving: bool = True) -> None:
        """Sets whether the node is being drained. Its next incarnation is not."""
        node = self._nodes.get(node_id)
        if node is not None and node.leaving != leaving:
            node.leaving = leaving
            self._rankings.clear()
            self._on_changed()

    def silence(self, node_id: bytes) -> None:
        """Marks the node silent: it gets no new work until it reports."""
        node = self._nodes.get(node_id)
        if node is not None:
            node.silent = True
            self._silent.add(node_id)
            self._rerank(node_id)

    def _rerank(self, node_id: bytes) -> None:
        for ranking in self._rankings.values():
            ranking.stale[node_id] = None

    def is_silent(self, node_id: bytes) -> bool:
        return node_id in self._silent

    def silent(self) -> int:
        """The number of silent nodes."""
        return len(self._silent)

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
            node.count(asked, 1)
            self._rerank(node_id)

    def release(self, holder: Hashable) -> bool:
        """Releases the holder's resources. Returns whether it held any."""
        held = self._holds.pop(holder, None)
        if held is None:
            return False
        self._on_changed(held[1])
        node = self._nodes.get(held[0])
        if node is not None:
            node.count(held[1], -1)
            self._rerank(held[0])
        return True

    def offer(self, bundle: Hashable, node_id: bytes, offered: dict[str, int]) -> None:
        """A committed bundle offers these resources on the node, besides what the node has."""
        if bundle not in self._offers:
            self._on_changed(offered)
            self._offers[bundle] = (node_id, offered)
            node = self._nodes.get(node_id)
            if node is not None:
                _add(node.total, offered, 1)
                self._rankings.clear()

    def withdraw(self, bundle: Hashable) -> None:
        was = self._offers.pop(bundle, None)
        if was is not None:
            self._on_changed(was[1])
            node = self._nodes.get(was[0])
            if node is not None:
                _add(node.total, was[1], -1)
                self._rankings.clear()

    def _allowed(self, asked: dict[str, int], where: Where | None) -> dict[bytes, _Node]:
        """The live nodes that could ever hold this; only the preferred ones, if there are any. A preference
        for avoided nodes counts only if all are avoided."""
        named = where.node if where is not None else b""
        nodes = self._nodes
        if where is not None and named and not where.soft:
            nodes = {named: nodes[named]} if named in nodes else {}
        able = {
            node_id: node
            for node_id, node in nodes.items()
            if node.could_hold(asked)
            if not is_driver_node(node.labels) or (where is not None and where.names(node_id))
        }
        if where is None:
            return able
        able = {node_id: node for node_id, node in able.items() if where.allows(node_id, node.labels)}
        able = {node_id: node for node_id, node in able.items() if not node.leaving} or able
        healthy = {node_id: node for node_id, node in able.items() if not node.avoided} or able
        return {node_id: node for node_id, node in healthy.items() if where.prefers(node_id, node.labels)} or able

    def choose(
        self, asked: dict[str, int], prefer: bytes, where: Where | None = None, crashed_on: str = ""
    ) -> bytes | None:
        """The node for an actor with this request, or None if it fits nowhere now. `prefer` breaks ties.

        `crashed_on` is the hexadecimal id of the node where its last process died.
        """
        chosen = self._ranking(asked, where).choose(prefer, crashed_on)
        if chosen is None and where is not None and where.spills:
            return self._ranking(asked, Where(hard=where.hard)).choose(prefer, crashed_on)
        return chosen

    def has_alternative(self, asked: dict[str, int], where: Where | None, tried: Collection[str]) -> bool:
        """Whether a healthy node could ever hold this, besides those with these hexadecimal ids. False once
        `TRIED_MAX` nodes that seem healthy were tried: the request itself is then too much for them."""
        if where is not None:
            where = Where(b"" if where.soft else where.node, hard=where.hard)
        seem_healthy = (self._nodes.get(bytes.fromhex(each)) for each in tried)
        if sum(node is not None and not node.avoided for node in seem_healthy) >= TRIED_MAX:
            return False
        allowed = self._ranking(asked, where).allowed.items()
        return any(not (node.avoided or node.silent or node.leaving or x.hex() in tried) for x, node in allowed)

    def _ranking(self, asked: dict[str, int], where: Where | None) -> _Ranking:
        key = frozenset(asked.items()), where
        ranking = self._rankings.pop(key, None)
        if ranking is None:
            ranking = _Ranking(asked, self._allowed(asked, where), where is not None and where.spreads)
        self._rankings[key] = ranking
        if len(self._rankings) > RANKINGS_MAX:
            del self._rankings[next(iter(self._rankings))]
        return ranking

    def missing(self, asked: dict[str, int], where: Where | None = None) -> str:
        """Why no live node could ever hold this, or '' if one could."""
        if self._ranking(asked, where).allowed:
            return ""
        if where is not None and str(where) and any(node.could_hold(asked) for node in self._nodes.values()):
            return f"it may only run where {where}, which is true of no live node that has what it needs"
        need = ", ".join(f"{show_units(amount)} {name}" for name, amount in sorted(asked.items()))
        if not self._nodes:
            return f"{need or 'nothing'} is needed on one node, and there is no live node"
        have = ", ".join(f"{show_units(self._most(name))} {name}" for name in sorted(asked))
        return f"{need} is needed on one node; the most that any of {len(self._nodes)} live nodes has is {have}"

    def lacks(self, name: str, units: int) -> bool:
        """Whether all nodes that take work have fewer units free together."""
        nodes = (node for node in self._nodes.values() if not (node.silent or node.leaving))
        return sum(max(0, node.total.get(name, 0) - node.used.get(name, 0)) for node in nodes) < units

    def _most(self, name: str) -> int:
        return max(node.total.get(name, 0) for node in self._nodes.values())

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
        used = node.used
        last_report = node.reported if reported else None
        if last_report is None:
            return {name: node.own.get(name, 0) - used.get(name, 0) for name in names}
        return {name: min(node.own.get(name, 0) - used.get(name, 0), last_report.get(name, 0)) for name in names}

    def total(self, node_id: bytes) -> dict[str, int]:
        """A live node's own resources in units, without bundles' offers. Read-only."""
        return self._nodes[node_id].own

    def used(self, node_id: bytes) -> dict[str, float]:
        """For checks: the resources that actors and bundles hold on the node."""
        node = self._nodes.get(node_id)
        return {} if node is None else {name: amount / UNITS for name, amount in node.used.items() if amount}

    def nodes(self) -> Collection[bytes]:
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
