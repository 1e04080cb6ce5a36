"""A node's view of the cluster, and how it divides lease demand among the nodes.

Role: pure. Each node divides the demand of its own drivers and workers. The other nodes grant, queue or refuse, and
never forward a request. Of most nodes only the record is known. The *watched* ones `report` their total and free
resources. The cost of a division depends on their number, not on the size of the cluster.

Rules:
- Work goes to the node with its arguments if it fits there. Other nodes are packed until half full, the local one
  first, then the fullest; after that the least full is next. A node whose object store is nearly full comes last.
- Work without GPUs goes to a node with GPUs only while the others are full. For a short time, two kinds of nodes do not
  count as full (`Sparing`): those that have not reported, and those whose report may count the lease that was asked
  for. A node takes a lease's resources at once, but grants it only when its worker has started.
- `SPREAD` is round-robin, one task at a time, and covers all feasible nodes once none has capacity. The round goes on
  where this node's last one stopped, so tasks that are submitted one by one spread too.
- An unwatched node is guessed to be idle. Others may be after it too, so a demand counts on at most as many new
  nodes as have granted it a lease. Guessing pauses after a miss.
- Demand that fits nowhere now is queued on `QUEUE_NODES` feasible nodes, on each no more than it could run. The first
  to become free grants it, and the rest is withdrawn. While demand waits, the queue moves on round the cluster.
- Resources requested from a node and not yet granted count as used, whatever its last report says.
- A `Where` excludes the nodes that it does not allow. If any preferred node is feasible, only those are used.
- A node that is silent, draining or disconnected keeps its leases and gets no new ones. Demand waits for it only if no
  other node is feasible.
- An excluded node is used only if no other node could run the class. A node where the task has failed is used only
  while the others are full.
- For tasks with a measured size, a node that reports too little free memory is full. If all are full, `SPREAD` waits on
  those that lack only memory: it may be reserved for tasks that are blocked on this one, which only that node knows.

Rejected: forwarding a request from node to node (each hop trusts an older view than the last); queueing on one node
(long tasks there would delay work that others could run now).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Hashable, Iterator, Mapping
from functools import lru_cache
from heapq import heapify, heappop, heappush, heapreplace
from itertools import chain, islice
from typing import Any, NamedTuple

from msgspec import Struct

from ftray.base.ids import plain_resource
from ftray.base.wire.domains import end_of
from ftray.base.wire.placement import Where, is_driver_node, labels_of
from ftray.raylet.memory.logic.victims import HeapRoom
from ftray.raylet.scheduling.resources import CPU, GPU, UNITS_PER_ONE, ResourceSet

HALF = 2
"""Nodes are packed until 1/HALF of their resources is used."""
STORE_FULL = 0.8
"""A node whose object store is fuller than this is chosen last."""
QUEUE_NODES = 8
GUESSES_MIN = 4
MISSES_MAX = 4
MISS_MS = 1_000.0
"""How long it takes to forget one wrong guess, of up to `MISSES_MAX`."""
UNREPORTED_WAIT_MS = 500.0
UNGRANTED_WAIT_MS = 2_000.0
"""How long work stays off nodes with GPUs for other nodes that have not reported, or not granted what they had free."""
CACHED_MAX = 1_000
_NOTHING: dict[str, Any] = {}


class _Node:
    __slots__ = (
        "ends_s", "free", "guessed", "heap", "labels", "last_turn", "promised", "recorded", "silent", "store_used",
        "total",
    )  # fmt: skip

    def __init__(self) -> None:
        self.recorded: Mapping[str, int] = _NOTHING
        """The total in the node's record, which lacks the resources of placement groups."""
        self.total: Mapping[str, int] = _NOTHING
        self.free: Mapping[str, int] = _NOTHING
        self.labels: Mapping[str, str] = _NOTHING
        self.ends_s = 0.0
        self.promised: dict[str, int] = _NOTHING
        """Requested and not yet granted. Replaced, never changed."""
        self.store_used = 0.0
        self.heap: HeapRoom | None = None
        self.silent = False
        self.guessed = False
        """Whether the node was chosen before it had reported."""
        self.last_turn = 0
        """When the node's last `SPREAD` lease ended, as a count of such leases."""

    def has_room(self, request: ResourceSet) -> bool:
        free = self.free
        promised = self.promised
        for name, units in request.units.items():
            if free.get(name, 0) - promised.get(name, 0) < units:
                return False
        return True

    def capacity(self, request: ResourceSet, limit: int) -> int:
        """How many such requests the node could run if it were idle, up to the limit."""
        return min([limit, *(self.total.get(name, 0) // units for name, units in request.units.items())])

    def is_feasible(self, request: ResourceSet) -> bool:
        total = self.total
        return all(total.get(name, 0) >= units for name, units in request.units.items())

    def left(self, request: ResourceSet) -> list[tuple[int, int, int]]:
        """Free, total and requested units of each requested resource."""
        free = self.free
        total = self.total
        promised = self.promised
        return [
            (free.get(name, 0) - promised.get(name, 0), total.get(name, 0), units)
            for name, units in request.units.items()
        ]


class _Feasible(NamedTuple):
    nodes: dict[bytes, _Node]
    ring: list[bytes]
    """The ids of the nodes, in a ring that starts at the local node, so that different nodes try different ones
    first."""
    reserved: frozenset[bytes]
    """The nodes with GPUs, if the request needs none and other nodes could run it."""


class Sparing(Struct, eq=False):
    """Why a demand keeps off nodes with GPUs although no other node is known to have room. It lasts until it is met."""

    expected: dict[bytes, int] = {}
    """The leases asked of each node without GPUs when it had room for them."""
    is_waiting: bool = False
    waited_ms: float = 0.0


class ClusterView:
    """The resources of all nodes, as seen by the local node `own`."""

    def __init__(self, own: bytes) -> None:
        self.own = own
        self.queue_start = 0
        """Where in the ring waiting demand is queued."""
        self._nodes: dict[bytes, _Node] = {}
        self._watched: dict[bytes, _Node] = {}
        self._promises: dict[Hashable, list[tuple[bytes, ResourceSet, int]]] = {}
        """The pending leases of each requester: the node, the request and their number."""
        self._leaving: set[bytes] = set()
        self._driver_nodes: set[bytes] = set()
        self._feasible: dict[Hashable, _Feasible] = {}
        """A cache. Free resources do not affect it."""
        self._misses = 0.0
        self._turns = 0

    @property
    def watched_count(self) -> int:
        return len(self._watched)

    def _node(self, node_id: bytes) -> _Node:
        node = self._nodes.get(node_id)
        if node is None:
            node = self._nodes[node_id] = _Node()
            self._feasible.clear()
        return node

    def add(self, node_id: bytes, total: Mapping[str, float], labels: Mapping[str, str]) -> None:
        self.label(node_id, labels)
        node = self._nodes[node_id]
        node.recorded = node.total = node.free = _shared_units(tuple(total.items()))

    def label(self, node_id: bytes, labels: Mapping[str, str]) -> None:
        node = self._node(node_id)
        if labels and node.labels != labels:
            node.labels = labels
            node.ends_s = end_of(labels)
            self._feasible.clear()
            if is_driver_node(labels):
                self._driver_nodes.add(node_id)

    def watch(self, node_id: bytes) -> None:
        """The node is about to report."""
        node = self._watched[node_id] = self._nodes[node_id]
        node.guessed = bool(node.promised)
        if not node.guessed:
            node.free = _NOTHING

    def unwatch(self, node_id: bytes) -> None:
        """The node no longer reports."""
        node = self._watched.pop(node_id)
        node.total = node.free = node.recorded
        node.silent = False
        node.store_used = 0.0
        node.heap = None
        self._feasible.clear()

    def report(
        self,
        node_id: bytes,
        total: Mapping[str, float],
        available: Mapping[str, float],
        store_used: float = 0.0,
        heap: HeapRoom | None = None,
    ) -> bool:
        """Records a node's load report. Returns whether it has news."""
        node = self._watched[node_id] = self._node(node_id)
        has = _units(total)
        free = _units(available)
        changed = node.silent or has != node.total
        if changed:
            self._feasible.clear()
        if node.guessed and any(free.get(name, 0) < units for name, units in node.promised.items()):
            self._misses = min(self._misses + 1, MISSES_MAX)
        changed = changed or free != node.free or store_used != node.store_used or heap != node.heap
        node.heap = heap
        node.total = has
        node.free = free
        node.store_used = store_used
        node.silent = False
        node.guessed = False
        return changed

    def too_small_for(self, request: ResourceSet, where: Where | None, heap_bytes: int) -> tuple[bytes, ...]:
        """The nodes that would lack this much memory even after their hungry tasks have ended. If all would, the
        estimate may be too high, and those with nearly the most are left out."""
        able = self._feasible_nodes(request, where)
        budgets = {x: node.heap.budget_bytes for x, node in self._watched.items() if node.heap and x in able}
        if len(budgets) == len(able) and (most := max(budgets.values(), default=0)) < heap_bytes:
            heap_bytes = most * 3 // 4
        return tuple(x for x, budget in budgets.items() if budget < heap_bytes)

    def ending_before(self, wall_s: float) -> list[bytes]:
        """The nodes whose machines are known to be taken away before that time."""
        return [node_id for node_id, node in self._nodes.items() if 0 < node.ends_s < wall_s]

    def had_turn(self, node_id: bytes) -> None:
        """A `SPREAD` lease on the node has ended."""
        if (node := self._nodes.get(node_id)) is not None:
            node.last_turn = self._turns = self._turns + 1

    def age(self, elapsed_ms: float) -> None:
        self._misses = max(0.0, self._misses - elapsed_ms / MISS_MS)

    def silence(self, node_id: bytes) -> None:
        """Marks a node as silent until it reports again."""
        if (node := self._nodes.get(node_id)) is not None:
            node.silent = True
            self._feasible.clear()

    def leave(self, node_id: bytes) -> None:
        """Marks a node as draining."""
        self._leaving.add(node_id)
        self._feasible.clear()

    def stays(self, node_id: bytes) -> bool:
        """Whether the node could take over from another: it is not draining, and does not end with a driver."""
        return node_id not in self._leaving and node_id not in self._driver_nodes

    def staying(self) -> dict[bytes, float]:
        """The other watched nodes that are not silent, draining or a driver's, with the used share of their stores."""
        return {
            node_id: node.store_used
            for node_id, node in self._watched.items()
            if node_id != self.own and not node.silent and self.stays(node_id)
        }

    def heirs(self, count: int) -> list[bytes]:
        """Some nodes that could take over from this one, watched or not."""
        able = (x for x in _ring(self._nodes, self.own) if x != self.own and self.stays(x))
        return list(islice((x for x in able if not self._nodes[x].silent), count))

    def has_unwatched(self, request: ResourceSet, where: Where | None) -> bool:
        """Whether a node that does not report could run the request."""
        return any(node_id not in self._watched for node_id in self._feasible_nodes(request, where))

    def unlink(self, node_id: bytes) -> None:
        """Marks a node as disconnected until it reports again."""
        node = self._nodes.get(node_id)
        if node is not None:
            node.silent = True
            node.free = _NOTHING
            self._feasible.clear()

    def within_reach(self, request: ResourceSet, where: Where | None) -> bool:
        """Whether a reachable node could run the request."""
        return any(not node.silent for node in self._feasible_nodes(request, where).values())

    def next_in_line(
        self, who: Hashable, request: ResourceSet, where: Where | None, excluded: Collection[bytes]
    ) -> list[bytes]:
        """The nodes that have capacity for the request, or had it when `who` last asked them."""
        asked = {node_id for node_id, _, _ in self._promises.get(who, ())}
        return [
            node_id
            for node_id, node in self._feasible_nodes(request, where, excluded).items()
            if not node.silent and (node_id in asked or node.has_room(request))
        ]

    def has_other(self, request: ResourceSet, where: Where | None, excluded: set[bytes]) -> bool:
        """Whether a division would use a node outside `excluded`, now or once it has room."""
        return not excluded.issuperset(self._feasible_nodes(request, where, excluded))

    def can_host(self, request: ResourceSet, where: Where | None) -> bool:
        """Whether a node that is not draining could run the request."""
        return not self._leaving.issuperset(self._feasible_nodes(request, where))

    def drop(self, node_id: bytes) -> None:
        """Removes a dead node."""
        self._watched.pop(node_id, None)
        self._feasible.clear()
        self._leaving.discard(node_id)
        self._driver_nodes.discard(node_id)
        self._nodes.pop(node_id, None)
        for who in [who for who, made in self._promises.items() if any(each[0] == node_id for each in made)]:
            self._promises[who] = [each for each in self._promises[who] if each[0] != node_id]

    def amounts(self) -> dict[bytes, tuple[dict[str, float], dict[str, float]]]:
        """Each node's total and free resources, for display."""
        return {
            node_id: (
                {name: units / UNITS_PER_ONE for name, units in node.total.items()},
                {name: units / UNITS_PER_ONE for name, units in node.free.items()},
            )
            for node_id, node in self._nodes.items()
        }

    def missing(self, request: ResourceSet, where: Where | None = None) -> str:
        """Why no node could ever run it, or '' if one could."""
        if self._feasible_nodes(request, where):
            return ""
        if where is not None and str(where) and any(node.is_feasible(request) for node in self._nodes.values()):
            allowed = [x for x in self._nodes if where.allows(x, labels_of(x, self._nodes[x].labels))]
            if not allowed:
                return f"it may only run where {where}, which is true of none of the {len(self._nodes)} nodes"
            return f"none of the nodes on which it may run, where {where}, has the requested resources"
        asked = request.amounts()
        need = ", ".join(f"{amount:g} {name}" for name, amount in sorted(asked.items()))
        most = {name: max((node.total.get(name, 0) for node in self._nodes.values()), default=0) for name in asked}
        nowhere = ", ".join(sorted(name for name, units in most.items() if not units))
        if nowhere:
            return f"{need} requested, and none of the {len(self._nodes)} nodes has any {nowhere}"
        has = ", ".join(f"{units / UNITS_PER_ONE:g} {name}" for name, units in sorted(most.items()))
        return f"{need} requested on one node; the most that any of the {len(self._nodes)} nodes has is {has}"

    def forget(self, who: Hashable) -> None:
        """Drops a requester's pending leases."""
        for node_id, request, count in self._promises.pop(who, ()):
            node = self._nodes.get(node_id)
            if node is not None:
                node.promised = _sum(node.promised, request, -count)

    def divide(
        self,
        who: Hashable,
        request: ResourceSet,
        want: int,
        held: Mapping[bytes, int],
        prefer: bytes = b"",
        turns: Mapping[bytes, int] | None = None,
        where: Where | None = None,
        excluded: Collection[bytes] = (),
        failed_on: Collection[bytes] = (),
        heap_bytes: int = 0,
        sparing: Sparing | None = None,
    ) -> dict[bytes, int]:
        """The total leases to request from each node, including those held there. Replaces `who`'s last division.

        `prefer` is the node with the arguments. With `turns` (the leases that each node has had), the division is
        round-robin. Empty if no node is feasible.
        """
        self.forget(who)
        asked = {node_id: count for node_id, count in held.items() if count}
        left = want - sum(asked.values())
        if left <= 0 and not excluded:
            return asked
        left = max(left, 0)
        feasible = self._find_feasible(request, where, excluded, failed_on)
        if where is not None and where.spills and not any(node.has_room(request) for node in feasible.nodes.values()):
            feasible = self._find_feasible(request, Where(hard=where.hard), excluded, failed_on)
        for node_id in excluded:
            if node_id not in feasible.nodes:
                asked.pop(node_id, None)  # else the node would replace each lease that ends
        candidates = self._candidates(request, left, feasible, asked, prefer, turns, failed_on)
        if heap_bytes:
            candidates = _with_free_heap(request, candidates, heap_bytes, round_robin=turns is not None)
        promised: dict[bytes, int] = {}
        hoped: dict[bytes, int] = {}
        if turns is not None:
            self._round_robin(request, left, candidates or feasible.nodes, asked, turns, promised)
            left = 0
        else:
            left, hoped = self._fill(request, left, feasible, candidates, asked, prefer, failed_on, sparing, promised)
        if promised:
            self._record_promises(who, request, promised, asked)
        if left:
            for node_id in self._queue_nodes(feasible.ring, asked):
                more = left if node_id == self.own else feasible.nodes[node_id].capacity(request, left)
                asked[node_id] = asked.get(node_id, 0) + more
        for node_id, count in hoped.items():
            asked[node_id] = max(asked.get(node_id, 0), count)
        return asked

    def _candidates(
        self, request: ResourceSet, left: int, feasible: _Feasible, held: Collection[bytes], prefer: bytes,
        turns: Mapping[bytes, int] | None, failed_on: Collection[bytes],
    ) -> dict[bytes, _Node]:  # fmt: skip
        """The responsive nodes to divide leases among: the watched ones, `prefer`, and some unwatched ones."""
        nodes = feasible.nodes
        known = [node_id for node_id in self._watched if node_id in nodes]
        if len(known) < len(nodes):
            if prefer in nodes:
                known.append(prefer)
            if turns is not None:
                order = sorted(feasible.ring, key=lambda x: nodes[x].last_turn) if left else feasible.ring
                count = left
            else:
                reserved = feasible.reserved
                order = sorted(feasible.ring, key=reserved.__contains__) if reserved else feasible.ring
                count = min(left, self._guesses_wanted(request, feasible, known, held))
            known += self._guesses(order, max(count, 0), turns or failed_on)
        return {x: nodes[x] for x in known if not nodes[x].silent and x not in self._leaving}

    def _guesses_wanted(
        self, request: ResourceSet, feasible: _Feasible, known: list[bytes], held: Collection[bytes]
    ) -> int:
        """How many unwatched nodes to try. Each known node that has room and no lease yet replaces one."""
        unused = (feasible.nodes[x] for x in known if x not in held and x not in feasible.reserved)
        with_room = sum(not node.silent and node.has_room(request) for node in unused)
        return (0 if self._misses else max(GUESSES_MIN, len(held))) - with_room

    def _fill(
        self, request: ResourceSet, left: int, feasible: _Feasible, candidates: Mapping[bytes, _Node],
        held: Mapping[bytes, int], prefer: bytes, failed_on: Collection[bytes], sparing: Sparing | None,
        promised: dict[bytes, int],
    ) -> tuple[int, dict[bytes, int]]:  # fmt: skip
        """Assigns leases to the nodes with room: ordinary nodes first, then those with GPUs, then those in `failed_on`.

        Returns how many leases are left, and the totals that `_spare` wants from nodes that may yet have room.
        """
        able, ring, reserved = feasible
        ordinary = {node_id: node for node_id, node in candidates.items() if node.has_room(request)}
        failed = {node_id: ordinary.pop(node_id) for node_id in failed_on if node_id in ordinary}
        with_gpus = {x: ordinary.pop(x) for x in list(ordinary) if x in reserved} if reserved else None
        hoped: dict[bytes, int] = {}
        for nodes in (ordinary, with_gpus, failed):
            if nodes:
                left = self._pack(request, left, nodes, prefer, promised)
                left = self._spread(request, left, nodes, prefer, promised)
            if nodes is ordinary and reserved and sparing is not None:
                others = [x for x in ring if x not in reserved and x not in failed_on and not able[x].silent]
                left, hoped = self._spare(sparing, request, left, others, held, promised)
        return left, hoped

    def _record_promises(
        self, who: Hashable, request: ResourceSet, promised: Mapping[bytes, int], asked: dict[bytes, int]
    ) -> None:
        """Counts newly assigned leases against their nodes' free resources, and adds them to `asked`."""
        made = self._promises[who] = []
        for node_id, count in promised.items():
            made.append((node_id, request, count))
            node = self._nodes[node_id]
            node.promised = _sum(node.promised, request, count)
            asked[node_id] = asked.get(node_id, 0) + count

    def _spare(
        self,
        sparing: Sparing,
        request: ResourceSet,
        left: int,
        others: list[bytes],
        held: Mapping[bytes, int],
        promised: Mapping[bytes, int],
    ) -> tuple[int, dict[bytes, int]]:
        """Holds back the leases that the `others`, which have no GPUs, may yet grant. Returns how many are left, and
        the total to request from each such node."""
        expected = sparing.expected
        hoped = dict[bytes, int]()
        room = 0
        for node_id, count in promised.items():
            if node_id != self.own:  # Its leases count as held at once.
                expected[node_id] = held.get(node_id, 0) + count
        unreported: list[bytes] = []
        for node_id in others if left and sparing.waited_ms < UNGRANTED_WAIT_MS else ():
            level = held.get(node_id, 0) + promised.get(node_id, 0)
            if expected.get(node_id, 0) > level:
                hoped[node_id] = min(expected[node_id], level + left)
                room += hoped[node_id] - level
            elif not level and (node_id not in self._watched or self._nodes[node_id].free is _NOTHING):
                unreported.append(node_id)
        for node_id in unreported if sparing.waited_ms < UNREPORTED_WAIT_MS else ():
            count = self._nodes[node_id].capacity(request, left)
            room += count
            if len(hoped) < QUEUE_NODES:
                hoped[node_id] = expected[node_id] = count
        sparing.is_waiting = room > 0
        return max(0, left - room), hoped

    def _guesses(self, ring: list[bytes], count: int, tried: Collection[bytes]) -> Iterator[bytes]:
        """Unwatched nodes to count on."""
        return islice((x for x in ring if x not in self._watched and x not in tried), count)

    def _queue_nodes(self, ring: list[bytes], asked: Collection[bytes]) -> list[bytes]:
        """The nodes on which to wait. Those without a lease come first: they owe the requester its share."""
        if len(ring) <= QUEUE_NODES:
            return ring
        own = [self.own] if ring[0] == self.own else []
        start = self.queue_start % len(ring)
        turned = ring[start:] + ring[:start]
        others = chain((x for x in turned if x not in asked), (x for x in turned if x in asked))
        return list(islice(chain(own, (x for x in others if x != self.own)), QUEUE_NODES))

    def _feasible_nodes(
        self, request: ResourceSet, where: Where | None, excluded: Collection[bytes] = ()
    ) -> dict[bytes, _Node]:
        return self._find_feasible(request, where, excluded, ()).nodes

    def _find_feasible(
        self, request: ResourceSet, where: Where | None, excluded: Collection[bytes], failed_on: Collection[bytes]
    ) -> _Feasible:
        key = (request, where, frozenset(excluded), frozenset(failed_on if where is not None else ()))
        found = self._feasible.get(key)
        if found is None:
            if len(self._feasible) >= CACHED_MAX:
                self._feasible.clear()
            nodes = self._scan(request, where, excluded, failed_on)
            found = self._feasible[key] = _Feasible(nodes, _ring(nodes, self.own), _reserved(request, nodes))
        return found

    def _scan(
        self, request: ResourceSet, where: Where | None, excluded: Collection[bytes], failed_on: Collection[bytes]
    ) -> dict[bytes, _Node]:
        """The feasible nodes, narrowed to the preferred ones if there are any."""
        able = {node_id: node for node_id, node in self._nodes.items() if node.is_feasible(request)}
        for node_id in self._driver_nodes:
            if where is None or not where.names(node_id):
                able.pop(node_id, None)
        if where is None:
            return self._without_avoided(able, excluded, wants_cpus=CPU not in request.units)
        labels = {x: labels_of(x, node.labels) for x, node in able.items()}
        able = {node_id: node for node_id, node in able.items() if where.allows(node_id, labels[node_id])}
        able = self._without_avoided(able, excluded, wants_cpus=False)
        return {x: node for x, node in able.items() if x not in failed_on and where.prefers(x, labels[x])} or able

    def _without_avoided(
        self, able: dict[bytes, _Node], excluded: Collection[bytes], wants_cpus: bool
    ) -> dict[bytes, _Node]:
        """Drops leaving, silent, CPU-less and excluded nodes, in this order, but never the last nodes."""
        if leaving := self._leaving:
            able = {node_id: node for node_id, node in able.items() if node_id not in leaving} or able
        able = {node_id: node for node_id, node in able.items() if not node.silent} or able
        if wants_cpus:  # a head without CPUs is not meant to run tasks
            able = {node_id: node for node_id, node in able.items() if node.total.get(CPU)} or able
        if excluded:
            able = {node_id: node for node_id, node in able.items() if node_id not in excluded} or able
        return able

    def _pack(
        self, request: ResourceSet, left: int, nodes: Mapping[bytes, _Node], prefer: bytes, promised: dict[bytes, int]
    ) -> int:
        """Fills `prefer` completely and other nodes to half. Returns how many leases are left."""
        order: list[tuple[bool, bool, bool, float, bool, bytes, int]] = []
        for node_id, node in nodes.items():
            amounts = node.left(request)
            fits = min((free // units for free, _, units in amounts), default=left)
            half = min((total // HALF - (total - free)) // units for free, total, units in amounts) if amounts else left
            count = fits if node_id == prefer else min(fits, half)
            if count > 0:
                used = max((1.0 - free / total for free, total, _ in amounts), default=0.0)
                full = node.store_used > STORE_FULL
                far = node_id not in self._watched
                order.append((node_id != prefer, full, node_id != self.own, -used, far, node_id, count))
        for *_, node_id, count in sorted(order):
            count = min(count, left)
            if count:
                promised[node_id] = count
                left -= count
        return left

    def _spread(
        self, request: ResourceSet, left: int, nodes: Mapping[bytes, _Node], prefer: bytes, promised: dict[bytes, int]
    ) -> int:
        """Assigns leases one at a time to the least full node with capacity. Returns how many are left."""
        heap: list[tuple[bool, float, bool, bool, bool, bytes]] = []

        def offer(node_id: bytes) -> None:
            node = nodes[node_id]
            more = promised.get(node_id, 0)
            used = 0.0
            for free, total, units in node.left(request):
                free -= units * (more + 1)
                if free < 0:
                    return
                used = max(used, 1.0 - free / total)
            full = node.store_used > STORE_FULL
            heappush(heap, (full, used, node_id != prefer, node_id != self.own, node_id not in self._watched, node_id))

        for node_id in nodes if left else ():
            offer(node_id)
        while left and heap:
            node_id = heappop(heap)[-1]
            promised[node_id] = promised.get(node_id, 0) + 1
            left -= 1
            offer(node_id)
        return left

    def _round_robin(
        self,
        request: ResourceSet,
        left: int,
        nodes: Mapping[bytes, _Node],
        held: Mapping[bytes, int],
        turns: Mapping[bytes, int],
        promised: dict[bytes, int],
    ) -> None:
        """Assigns leases one at a time to the node with the fewest turns. Nodes filled by other work are skipped while
        any has capacity. One with capacity always gets a lease: a full node's tasks may never end.
        """
        room = {x for x, node in nodes.items() if node.has_room(request)}
        heap = [
            (node.store_used > STORE_FULL, turns.get(x, 0) + held.get(x, 0), node.last_turn, x != self.own, x)
            for x, node in nodes.items()
            if not room or x in room or held.get(x)
        ]
        heapify(heap)
        while left and heap:
            if left == 1 and room and room.isdisjoint(promised):
                heap = [min(each for each in heap if each[-1] in room)]
            full, count, last_turn, other, node_id = heap[0]
            promised[node_id] = promised.get(node_id, 0) + 1
            left -= 1
            heapreplace(heap, (full, count + 1, last_turn, other, node_id))


def _with_free_heap(
    request: ResourceSet, nodes: dict[bytes, _Node], heap_bytes: int, round_robin: bool
) -> dict[bytes, _Node]:
    """The nodes that have this much free memory. A round robin keeps all nodes if none of those has room."""
    fit = {x: node for x, node in nodes.items() if node.heap is None or node.heap.free_bytes >= heap_bytes}
    if round_robin and not any(node.has_room(request) for node in fit.values()):
        return nodes
    return fit


def _reserved(request: ResourceSet, nodes: Mapping[bytes, _Node]) -> frozenset[bytes]:
    if any(plain_resource(name) == GPU for name in request.units):
        return frozenset()
    with_gpus = frozenset(node_id for node_id, node in nodes.items() if node.total.get(GPU))
    return with_gpus if len(with_gpus) < len(nodes) else frozenset()


def _ring(node_ids: Collection[bytes], first: bytes) -> list[bytes]:
    ids = sorted(node_ids)
    at = bisect_left(ids, first)
    return ids[at:] + ids[:at]


def _units(amounts: Mapping[str, float]) -> dict[str, int]:
    return {name: round(amount * UNITS_PER_ONE) for name, amount in amounts.items()}


@lru_cache(maxsize=256)
def _shared_units(amounts: tuple[tuple[str, float], ...]) -> Mapping[str, int]:
    """The nodes of a large cluster are of few types."""
    return _units(dict(amounts))


def _sum(units: Mapping[str, int], request: ResourceSet, count: int) -> dict[str, int]:
    result = dict(units)
    for name, amount in request.units.items():
        result[name] = result.get(name, 0) + amount * count
        if not result[name]:
            del result[name]
    return result
