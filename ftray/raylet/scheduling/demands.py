"""Tracks the cluster-wide lease demand of one node's drivers and workers, and where their leases are.

Role: pure, between those clients and `cluster.py`, which divides the demand. Each demand has a level per node: the
total leases that it should grant. `divide` returns the changed levels. The shell sends them to the nodes, and reports
grants and ended leases.

Rules: a satisfied demand costs nothing until it changes. Levels are resent after a node's link breaks. The local
scheduler counts the local leases. A client that has waited `STARVED_MS` without any lease on the other nodes may use
avoided ones, and those with too little memory for its tasks' measured size. A demand with a run time first waits
`ENDING_WAIT_MS` for nodes that last long enough, since idle leases may fill them; then it uses the others while these
are full.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct, field

from ftray.base.wire.placement import Where
from ftray.raylet.scheduling.cluster import ClusterView, Sparing
from ftray.raylet.scheduling.resources import ResourceSet

Key = tuple[bytes, int]
"""A client and its scheduling class."""
STARVED_MS = 5_000.0
ENDING_WAIT_MS = 500.0
UNFIT_MAX = 2
"""An environment that has failed on more nodes, and works on none, is broken itself."""


class LeaseTarget(Struct, frozen=True):
    """Effect: the node should grant this many leases in total."""

    key: Key
    node_id: bytes
    leases: int
    last: bool = False
    """The class is deleted."""


class _Demand(Struct, eq=False):
    request: ResourceSet
    prefer: bytes
    where: Where | None
    turns: dict[bytes, int] | None
    """How many leases each node has had and given back since nothing was wanted; None unless the leases are spread
    round-robin."""
    heap_bytes: int = 0
    run_ms: int = 0
    waited_ms: float = 0.0
    """The time since the demand was last met. It is counted only if `run_ms` is set."""
    sparing: Sparing = field(default_factory=Sparing)
    want: int = 0
    backlog: int = 0
    priority: float = 0.0
    is_resent: bool = False
    """Whether unchanged levels are sent too, as after a change of the priority."""
    is_withdrawn: bool = False
    """Whether a node has dropped its level by itself, because it could not set up the class."""
    too_small: tuple[bytes, ...] = ()
    """Nodes that lack the memory for its tasks."""
    failed_on: tuple[bytes, ...] = ()
    excluded: tuple[bytes, ...] = ()
    unfit: set[bytes] = set()
    """Nodes that could not set up its runtime environment."""
    starved_ms: float = 0.0
    unsatisfiable: bool = False
    """Whether no known node was feasible at the last division."""
    held: dict[bytes, int] = {}
    """Leases on other nodes."""
    held_here: int = 0
    """Local leases at the last division."""
    sent_counts: dict[bytes, int] = {}
    informed_nodes: set[bytes] = set()
    """The nodes that know this class."""
    last: bool = False
    """Whether to delete the demand once it has no leases left on other nodes."""


class Demands:
    """The lease demands of one node's clients. `own_held(client, class)` counts the local leases; `lost(resources,
    where)` says which lost node a request would have fitted.
    """

    def __init__(
        self,
        view: ClusterView,
        own_held: Callable[[bytes, int], int],
        lost: Callable[[Mapping[str, float], Where | None], str] = lambda resources, where: "",
    ) -> None:
        self.view = view
        self._lost = lost
        self.avoided: dict[bytes, str] = {}
        """Nodes that ask for no new work, with the reason."""
        self.awaiting: dict[Key, str] = {}
        """Demands that wait for the replacement of a lost node, with the reason."""
        self._own_held = own_held
        self._demands: dict[Key, _Demand] = {}
        self._unmet: dict[Key, None] = {}
        """Demands that `divide` must check."""
        self.impossible: dict[Key, str] = {}
        """Effects: demands that are infeasible, with the reason."""
        self.possible: list[Key] = []
        """Effects: demands that have become feasible."""
        self.leases: dict[int, tuple[Key, bytes]] = {}
        """Leases on other nodes."""

    def __contains__(self, key: object) -> bool:
        return key in self._demands

    @property
    def unmet(self) -> bool:
        """Whether any client waits for a lease."""
        return bool(self._unmet)

    def declare(
        self,
        key: Key,
        request: ResourceSet,
        prefer: bytes = b"",
        spread: bool = False,
        where: Where | None = None,
        heap_bytes: int = 0,
        run_ms: int = 0,
    ) -> None:
        self._demands[key] = _Demand(request, prefer, where, {} if spread else None, heap_bytes, run_ms)

    def want(
        self,
        key: Key,
        count: int,
        last: bool = False,
        failed_on: tuple[bytes, ...] = (),
        excluded: tuple[bytes, ...] = (),
        priority: float = 0.0,
        backlog: int = 0,
    ) -> None:
        """Sets the total leases wanted; `last` means none, permanently. The rest is as in `LeaseDemand`."""
        demand = self._demands[key]
        demand.want = count
        demand.backlog = backlog
        demand.last = last
        demand.failed_on = failed_on
        demand.excluded = excluded
        if priority != demand.priority:
            demand.priority = priority
            demand.is_resent = True
        if count and demand.is_withdrawn:
            demand.is_withdrawn = False
            demand.is_resent = True
        if not count:
            demand.unfit.clear()
            self.awaiting.pop(key, None)
        if not count and demand.turns:
            demand.turns.clear()
        self._unmet[key] = None

    def usage(self) -> Iterable[tuple[dict[str, float], Where | None, int, dict[bytes, int]]]:
        """Describes each class in use: its resources, its constraints, its missing leases, and its leases by node."""
        for key, demand in self._demands.items():
            own = self._own_held(*key)
            if demand.want or demand.held or own:
                held = {**demand.held, self.view.own: own} if own else dict(demand.held)
                missing = max(0, demand.want - sum(held.values()))
                yield demand.request.amounts(), demand.where, missing + (0 if held else demand.backlog), held

    def reconsider_infeasible(self) -> None:
        """What `lost` returns has changed. Call it between two calls of `divide`."""
        self.awaiting.clear()
        for key in self._unmet:
            self._demands[key].unsatisfiable = False

    def set_avoided(self, node_id: bytes, reason: str) -> None:
        """A node asks for no new work; with an empty reason it takes work again."""
        if reason != self.avoided.get(node_id, ""):
            self.avoided[node_id] = reason
            if not reason:
                del self.avoided[node_id]
            self._unmet.update((key, None) for key, demand in self._demands.items() if demand.want)

    def try_elsewhere(self, key: Key, node_id: bytes, is_nodes_fault: bool = False) -> bool:
        """A node could not set up a class. Moves the demand away and returns True if another node serves the class, or
        could start on it now. If the fault is the node's own, the demand also waits for one that is busy."""
        demand = self._demands.get(key)
        if demand is None:
            return False
        demand.unfit.add(node_id)
        closed = demand.unfit.union(self.avoided, demand.excluded)
        self._unmet[key] = None
        may_be_sound = len(demand.unfit.difference(self.avoided)) <= UNFIT_MAX
        if is_nodes_fault and may_be_sound and self.view.has_other(demand.request, demand.where, closed):
            demand.starved_ms = 0.0
            demand.is_resent = True  # The node has dropped its level, and may be the only one left by then.
            return True
        serving = {*demand.held, *([self.view.own] if self._own_held(*key) else ())}
        if len(demand.unfit) <= UNFIT_MAX:
            serving.update(self.view.next_in_line(key, demand.request, demand.where, closed))
        if demand.starved_ms >= STARVED_MS or closed.issuperset(serving):
            demand.unfit.clear()
            demand.is_withdrawn = True
            return False
        return True

    def age(self, elapsed_ms: float) -> bool:
        """Counts the time that demands have waited beside nodes that they avoid. Returns whether to divide again."""
        due = False
        serving: dict[bytes, set[bytes]] | None = None
        for key in self._unmet:
            demand = self._demands[key]
            if demand.run_ms and demand.waited_ms < ENDING_WAIT_MS:
                demand.waited_ms += elapsed_ms
                due = due or demand.waited_ms >= ENDING_WAIT_MS
            if demand.sparing.is_waiting:
                demand.sparing.waited_ms += elapsed_ms
                demand.sparing.is_waiting = False
                due = True
            if not (self.avoided or demand.excluded or demand.unfit or demand.too_small):
                continue
            serving = self._serving() if serving is None else serving
            if serving[key[0]].difference(self.avoided, demand.excluded, demand.unfit, demand.too_small):
                demand.starved_ms = 0.0
            else:
                demand.starved_ms += elapsed_ms
                due = due or demand.starved_ms >= STARVED_MS
        return due

    def request_of(self, key: Key) -> ResourceSet:
        return self._demands[key].request

    def priority_of(self, key: Key) -> float:
        return self._demands[key].priority

    def nodes_in_use(self) -> list[bytes]:
        """The nodes that have leases or demand of these clients."""
        return [node_id for demand in self._demands.values() for node_id in (*demand.held, *demand.sent_counts)]

    def waiting(self) -> list[tuple[ResourceSet, Where | None, int]]:
        """The demands that lack leases, each with their number."""
        rows = ((key, self._demands[key]) for key in self._unmet)
        lacking = ((x.request, x.where, x.want - sum(x.held.values()) - self._own_held(*key)) for key, x in rows)
        return [row for row in lacking if row[2] > 0]

    def _serving(self) -> dict[bytes, set[bytes]]:
        """The nodes from which each client holds leases."""
        nodes: dict[bytes, set[bytes]] = {}
        for key, demand in self._demands.items():
            nodes.setdefault(key[0], set()).update(demand.held, [self.view.own] if self._own_held(*key) else ())
        return nodes

    def has_local_changes(self) -> bool:
        """Whether a waiting class has got or lost a lease of this node since the last division."""
        return any(self._own_held(*key) != self._demands[key].held_here for key in self._unmet)

    def ended_here(self, key: Key) -> None:
        """A local lease has ended."""
        if key in self._demands:
            self._had_turn(key, self.view.own)
            self._unmet[key] = None

    def _had_turn(self, key: Key, node_id: bytes) -> None:
        demand = self._demands[key]
        turns = demand.turns
        if turns is not None:
            self.view.had_turn(node_id)
            if demand.want:  # otherwise the turns are reset
                turns[node_id] = turns.get(node_id, 0) + 1

    def granted(self, key: Key, node_id: bytes, lease_id: int) -> bool:
        """Records a lease from another node. False if the demand is gone: return the lease."""
        demand = self._demands.get(key)
        if demand is None:
            return False
        self.leases[lease_id] = (key, node_id)
        demand.held[node_id] = demand.held.get(node_id, 0) + 1
        self._unmet[key] = None
        return True

    def ended(self, lease_id: int) -> None:
        """A lease on another node was returned, or has ended with its worker."""
        found = self.leases.pop(lease_id, None)
        if found is None:
            return
        key, node_id = found
        self._had_turn(key, node_id)
        held = self._demands[key].held
        held[node_id] -= 1
        if not held[node_id]:
            del held[node_id]
        self._unmet[key] = None

    def forget_client(self, client: bytes) -> None:
        """Drops a dead client's demands and leases."""
        for key in [key for key in self._demands if key[0] == client]:
            self._forget(key)
        for lease_id in [lease_id for lease_id, (key, _) in self.leases.items() if key[0] == client]:
            del self.leases[lease_id]

    def _forget(self, key: Key) -> None:
        del self._demands[key]
        self._unmet.pop(key, None)
        self.awaiting.pop(key, None)
        self.view.forget(key)

    def forget_node(self, node_id: bytes, dead: bool) -> None:
        """Handles a lost link to a node. If the node is `dead`, its leases have ended."""
        self.view.unlink(node_id)
        if dead:
            self.view.drop(node_id)
            self.avoided.pop(node_id, None)
            for lease_id in [lease_id for lease_id, (_, at) in self.leases.items() if at == node_id]:
                self.ended(lease_id)
        for key, demand in self._demands.items():
            if demand.sent_counts.pop(node_id, None) is not None:
                self._unmet[key] = None
            if dead:
                demand.informed_nodes.discard(node_id)
            if dead and demand.where is not None and demand.where.node == node_id:
                demand.unsatisfiable = False  # report again: the last reason may have been only "unknown node"

    def linked(self, node_id: bytes) -> list[LeaseTarget]:
        """The levels to send at once on a new link, so that the node keeps the leases that it granted and grants no
        others. A level of 0 is sent too, since the former link may have lost it."""
        levels = []
        for key, demand in self._demands.items():
            if demand.sent_counts.pop(node_id, None) is not None:  # set while there was no link
                self._unmet[key] = None
            count = demand.held.get(node_id, 0)
            if count:
                demand.sent_counts[node_id] = count
            if count or node_id in demand.informed_nodes:
                levels.append(LeaseTarget(key, node_id, count))
        return levels

    def leases_at(self, node_id: bytes) -> Iterable[tuple[bytes, int]]:
        """(client, lease) of all leases there."""
        return [(key[0], lease_id) for lease_id, (key, at) in self.leases.items() if at == node_id]

    def replaceable_at(self, node_id: bytes) -> list[tuple[Key, int]]:
        """The leases on a disconnected node that other nodes could replace."""
        return [
            (key, lease_id)
            for lease_id, (key, at) in self.leases.items()
            if at == node_id and self.view.within_reach(self._demands[key].request, self._demands[key].where)
        ]

    def divide(self, wall_s: float = 0.0) -> list[LeaseTarget]:
        """Returns the changed levels to send to the nodes. `wall_s` is the time since the epoch."""
        levels: list[LeaseTarget] = []
        own = self.view.own
        for key in list(self._unmet):
            demand = self._demands[key]
            if demand.last and not demand.held:
                self._forget(key)
                levels += [LeaseTarget(key, node_id, 0, last=True) for node_id in sorted({own, *demand.informed_nodes})]
                continue
            demand.held_here = self._own_held(*key)
            held = {**demand.held, own: demand.held_here}
            is_met = demand.want <= sum(held.values())
            excluded, failed_on = self._nodes_to_avoid(demand, is_met, wall_s)
            asked = self.view.divide(
                key,
                demand.request,
                demand.want,
                held,
                demand.prefer,
                demand.turns,
                demand.where,
                excluded,
                failed_on,
                demand.heap_bytes,
                demand.sparing,
            )
            if is_met:
                if demand.sparing.expected:
                    demand.sparing = Sparing()
                if own not in excluded or not held[own]:  # else the end of a lease here would go unnoticed
                    del self._unmet[key]
            elif not asked:
                asked = self._on_infeasible(key, demand)
            elif demand.unsatisfiable:
                demand.unsatisfiable = False
                self.awaiting.pop(key, None)
                self.possible.append(key)
            sent = demand.sent_counts
            levels += [LeaseTarget(key, node_id, 0) for node_id in sent if node_id not in asked]
            levels += [
                LeaseTarget(key, x, count) for x, count in asked.items() if demand.is_resent or sent.get(x) != count
            ]
            demand.sent_counts = asked
            demand.is_resent = False
            demand.informed_nodes.update(asked)
        return levels

    def _nodes_to_avoid(
        self, demand: _Demand, is_met: bool, wall_s: float
    ) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
        """The nodes to exclude, and the nodes to use last. After a long wait, the former join the latter."""
        if demand.heap_bytes:
            demand.too_small = self.view.too_small_for(demand.request, demand.where, demand.heap_bytes)
        excluded = (*self.avoided, *demand.excluded, *demand.unfit, *demand.too_small)
        used_last = demand.failed_on
        if not excluded:
            demand.starved_ms = 0.0
        elif demand.starved_ms >= STARVED_MS:
            used_last = (*used_last, *excluded)
            excluded = ()
        if demand.run_ms:
            ending = self.view.ending_before(wall_s + demand.run_ms / 1000.0)
            if is_met:
                demand.waited_ms = 0.0
            if demand.waited_ms < ENDING_WAIT_MS:
                excluded = (*excluded, *ending)
            else:
                used_last = (*used_last, *ending)
        return excluded, used_last

    def _on_infeasible(self, key: Key, demand: _Demand) -> dict[bytes, int]:
        """Reports a demand that no node can meet. Returns the leases to request anyway."""
        asked = {}
        if key in self.awaiting:
            pass
        elif awaited := self._lost(demand.request.amounts(), demand.where):
            self.impossible[key] = self.awaiting[key] = awaited
        elif demand.where is None:
            asked = {self.view.own: demand.want}  # the local scheduler reports the missing resources
        elif not demand.unsatisfiable:
            self.impossible[key] = self.view.missing(demand.request, demand.where)
        demand.unsatisfiable = True
        return asked
