"""The lease scheduler: keeps the books of a node's demand, leases and resources.

Role: pure. Clients (drivers and workers, as task owners) declare demand by class: "n leases of these resources in
total". Each actor requests one dedicated allocation. `dispatch` turns free resources into grants, `reclaims` lists the
leases that clients should return, and `infeasible` reports demand that can never fit. `policy.py` decides. The shell
finds a worker for each grant, and calls `end_lease` when the owner returns it or the worker dies.

Rules:
- Demand is a level, not a request. It is idempotent, and a lease that ends while still wanted is granted again without
  a message from the client.
- A revoked lease counts towards that level until it ends, as it does for its client. A replacement would be returned
  and granted in a loop.
- A blocked worker lends only its CPU, and takes it back unconditionally: free CPU may be negative for a while.

Cost: the end of a client's last lease visits its waiting classes. Other events touch only the records that they name.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from weakref import WeakValueDictionary

import msgspec

from ftray.base.config import Config
from ftray.base.dicts import set_member
from ftray.base.wire.placement import AWAITS_ANYTHING, Awaited
from ftray.raylet.scheduling.accelerators import Accelerators
from ftray.raylet.scheduling.policy import NodePolicy
from ftray.raylet.scheduling.reclaims import Reclaim
from ftray.raylet.scheduling.records import Client, Dedicated, DemandClass, Lease, Shape, Turns
from ftray.raylet.scheduling.resources import CPU, NodeResources, ResourceSet


class DemandError(ValueError):
    """A client declared invalid demand. No other client's state is affected."""


class Grant(msgspec.Struct, frozen=True):
    """A lease for a client; the shell finds a worker of the job for it. `resources` is shared: do not modify."""

    client: bytes
    class_id: int
    lease_id: int
    job_id: bytes
    resources: Mapping[str, float]
    gpus: tuple[int, ...] = ()
    """The numbers of the lease's devices."""
    heap_bytes: int = 0
    """The size of the heap with which the lease was admitted. Such a lease is for one task."""
    backfill_ms: float = 0.0
    """The longest that a backfill lease's one task is expected to take; 0 for an ordinary lease."""


class DedicatedGrant(msgspec.Struct, frozen=True):
    """The lease that `allocate_dedicated` asked for under `token`."""

    token: Hashable
    lease_id: int
    resources: Mapping[str, float]
    gpus: tuple[int, ...] = ()


class Infeasible(msgspec.Struct, frozen=True):
    """This node can never grant the client's request."""

    client: bytes
    class_id: int
    missing: str
    resources: Mapping[str, float] = {}


class DedicatedInfeasible(msgspec.Struct, frozen=True):
    """This node can never grant the request made under `token`."""

    token: Hashable
    missing: str


class DemandRow(msgspec.Struct, frozen=True):
    """A row of the status: one class of a client, or one waiting actor (`token` is not None, `want` is 1)."""

    client: bytes
    class_id: int
    token: Hashable
    job_id: bytes
    want: int
    held: int
    resources: Mapping[str, float]
    missing: str


class LeaseRow(msgspec.Struct, frozen=True):
    """One lease, as the status shows it."""

    lease_id: int
    client: bytes
    class_id: int
    token: Hashable
    job_id: bytes
    resources: Mapping[str, float]
    blocked: bool
    recalled: bool
    gpus: tuple[int, ...] = ()


class LeaseScheduler:
    """The leases of one node. All methods are synchronous and cheap; times are milliseconds of any steady clock."""

    def __init__(self, total: Mapping[str, float], base: int = 0, config: Callable[[], Config] = Config) -> None:
        """`total` has the node's resources. Lease ids start after `base`. `config` gives the settings, which change
        when the node joins a cluster. Raises like `ResourceSet.of`."""
        self._node = NodeResources(ResourceSet.of(total))
        self.accelerators = Accelerators(ResourceSet.of(total).units, self._node.gpus)
        self.occupied_gpus: Callable[[], Collection[int]] = tuple
        """The GPUs on which a process stays although its lease has ended."""
        self._clients: dict[bytes, Client] = {}
        self._leases: dict[int, Lease] = {}
        self._revoked: dict[int, DemandClass] = {}
        self._next_lease_id = base + 1
        self._dedicated: dict[Hashable, Dedicated] = {}
        self._turns = Turns()
        self._shapes: WeakValueDictionary[tuple[ResourceSet, bytes | None, float, int], Shape] = WeakValueDictionary()
        self._policy = NodePolicy(self._node, self._turns, config)
        self._reports: dict[DemandClass | Dedicated, None] = {}
        self.cpus = total.get(CPU, 0.0)
        self.heap = self._policy.heap
        self.blocked_limit = self._policy.blocked_limit

    @property
    def total(self) -> dict[str, float]:
        return self._node.total

    @property
    def available(self) -> dict[str, float]:
        """The free resources; negative where blocked workers woke up."""
        return self._node.available

    @property
    def waiting(self) -> bool:
        """Whether feasible demand waits: `dispatch` and `reclaims` should then be called again within 50 ms."""
        return bool(self._policy.waiting or self._policy.parked)

    @property
    def runs_tasks(self) -> bool:
        """Whether any task lease is not blocked."""
        return self._policy.running > 0

    @property
    def needs_memory_readings(self) -> bool:
        """Whether hungry tasks run or wait."""
        return bool(self.heap.leases or self._policy.sized)

    def set_demand(
        self,
        client: bytes,
        class_id: int,
        want: int,
        resources: Mapping[str, float] | None = None,
        job_id: bytes = b"",
        priority: float | None = None,
        heap_bytes: int = 0,
    ) -> None:
        """Sets the total leases that the client wants of the class, including those it holds.

        `resources` is required for a new class and is then fixed, as `heap_bytes` is. A `priority` must be finite; None
        keeps the last one. Raises DemandError, and changes nothing, for a `want` that is not a non-negative integer, a
        new class without resources, a known class with different ones, or invalid amounts.
        """
        if not isinstance(want, int) or isinstance(want, bool) or want < 0:
            raise DemandError(f"class {class_id}: want={want!r} is not a number of leases")
        owner = self._clients.get(client)
        demand = owner.classes.get(class_id) if owner is not None else None
        if demand is None:
            if resources is None:
                if want:
                    raise DemandError(f"class {class_id} is new: its first demand must declare its resources")
                return
            shape = self._intern(self._request(class_id, resources), job_id, priority or 0.0, heap_bytes)
            if owner is None:
                owner = self._clients[client] = Client(client, self._turns.front())
            demand = owner.classes[class_id] = DemandClass(owner, class_id, job_id, shape)
        elif resources is not None and self._request(class_id, resources) != demand.shape.request:
            raise DemandError(f"class {class_id} was declared with {demand.shape.amounts}, now with {dict(resources)}")
        if priority is not None and priority != demand.shape.priority:
            demand.want = 0  # It leaves its queue.
            self._refresh(demand)
            demand.shape = self._intern(demand.shape.request, demand.job_id, priority, demand.shape.heap_bytes)
        demand.declared = want
        self._apply_level(demand)

    def _apply_level(self, demand: DemandClass) -> None:
        demand.want = max(0, demand.declared - demand.revoked)
        if not demand.want:
            demand.reported = False  # later demand is reported again
        self._refresh(demand)

    def describe_class(self, client: bytes, class_id: int, is_retriable: bool, parent_lease_id: int) -> None:
        """Says whether a class's tasks survive a kill, and under which lease its client runs, if on this node."""
        owner = self._clients.get(client)
        if owner is not None and class_id in owner.classes:
            owner.parent = self._leases.get(parent_lease_id)
            owner.takes_backfill = True
            owner.classes[class_id].is_retriable = is_retriable

    def forget_class(self, client: bytes, class_id: int) -> None:
        """Deletes a class that the client no longer uses. Its leases hold their resources until `end_lease`."""
        self.set_demand(client, class_id, 0)
        if client in self._clients:
            self._clients[client].classes.pop(class_id, None)

    def drop_client(self, client: bytes) -> list[int]:
        """Drops a client and its demand. Returns its leases, which hold their resources until `end_lease`."""
        owner = self._clients.pop(client, None)
        if owner is None:
            return []
        owner.dropped = True
        owner.parent = None
        for demand in owner.classes.values():
            self._refresh(demand)
        for lease in owner.leases.values():
            lease.recalled = True
        return list(owner.leases)

    def allocate_dedicated(self, token: Hashable, resources: Mapping[str, float]) -> None:
        """Queues an allocation for an actor; `dispatch` answers. Ignores a known token.

        Raises DemandError for amounts that are not valid.
        """
        if token in self._dedicated:
            return
        dedicated = Dedicated(token, self._intern(self._request(token, resources)), self._turns.last())
        self._dedicated[token] = dedicated
        self._refresh_dedicated(dedicated)

    def cancel_dedicated(self, token: Hashable) -> int | None:
        """Cancels a waiting allocation. If it was already granted, returns the lease, which the caller ends."""
        dedicated = self._dedicated.get(token)
        if dedicated is None:
            return None
        if dedicated.lease_id:
            return dedicated.lease_id
        del self._dedicated[token]
        self._refresh_dedicated(dedicated)
        return None

    def is_contended(self, token: Hashable) -> bool:
        """Whether a waiting allocation will be granted when running tasks have ended, and others wait behind it."""
        return self._policy.is_contended(self._dedicated[token].shape)

    def dispatch(self, now_ms: float, max_grants: int) -> list[Grant | DedicatedGrant]:
        """Grants what fits, up to `max_grants` leases, in fair order. The resources are taken when it returns."""
        policy = self._policy
        policy.advance(now_ms)
        for demand in [demand for demand in policy.parked if not policy.must_park(demand)]:
            self._park(demand, False)
        grants: list[Grant | DedicatedGrant] = []
        while policy.waiting and len(grants) < max_grants:
            choice = policy.next_waiter()
            if choice is None:
                break
            chosen = choice.waiter
            if isinstance(chosen, DemandClass) and policy.must_park(chosen):
                self._park(chosen, True)
                continue
            self._node.allocate(chosen.shape.request)
            if isinstance(chosen, Dedicated):
                grants.append(self._grant_dedicated(chosen))
            else:
                grants.append(self._grant(chosen, choice.backfill_ms))
        return grants

    def revoke(self, lease_id: int) -> None:
        """Frees the resources of a task lease that its owner still holds. `end_lease` follows."""
        if (lease := self._leases.get(lease_id)) is not None and (demand := lease.demand) is not None:
            demand.revoked += 1
            self._apply_level(demand)
            self.end_lease(lease_id)
            self._revoked[lease_id] = demand

    def end_lease(self, lease_id: int) -> None:
        """The owner returned the lease, or its worker is dead. Ignores an unknown lease."""
        lease = self._leases.pop(lease_id, None)
        if lease is None:
            if (revoked_from := self._revoked.pop(lease_id, None)) is not None:
                revoked_from.revoked -= 1
                self._apply_level(revoked_from)
            return
        self._node.release(lease.held)
        self.accelerators.give_back(lease_id)
        dedicated = lease.dedicated
        demand = lease.demand
        if demand is None:
            assert dedicated is not None
            del self._dedicated[dedicated.token]
            return
        client = demand.client
        self._policy.on_task_lease_ended(lease, demand)
        del demand.held[lease_id]
        del client.leases[lease_id]
        if not client.leases and not client.dropped:
            client.turn = self._turns.front()
            for waiting in client.waiting.values():
                waiting.shape.advance(waiting, self._turns.last())
        self._refresh(demand)

    def on_backfill_declined(self, lease_id: int) -> None:
        """The owner returns a lease for backfill without having used it."""
        lease = self._leases.get(lease_id)
        if lease is not None and lease.demand is not None:
            self._policy.on_backfill_declined(lease, lease.demand)

    def shrink(self, lease_id: int, resources: Mapping[str, float]) -> None:
        """Frees a part of a client's lease. Raises DemandError, and changes nothing, unless the lease has at least
        these amounts of the same resources, and no GPUs."""
        lease = self._leases.get(lease_id)
        if lease is None or lease.demand is None:
            return
        old = lease.shape
        new = self._intern(self._request(lease_id, resources), old.job_id, old.priority)
        had = old.request.units
        has = new.request.units
        if had.keys() != has.keys() or any(has[x] > had[x] for x in had) or self.accelerators.gpus_of(lease_id):
            raise DemandError(f"lease {lease_id} has {old.amounts}, and cannot shrink to {new.amounts}")
        self._node.release(lease.held)
        self._policy.holders.remove(lease, lease.held)
        lease.shape = new
        self._node.force_allocate(lease.held)
        self._policy.holders.add(lease, lease.held)

    def expect_heap(self, lease_id: int, size_bytes: int) -> None:
        """Records that a task lease was measured to need at least `size_bytes` of memory. Ignores an unknown lease."""
        if (lease := self._leases.get(lease_id)) is not None:
            self.heap.expect(lease, size_bytes)

    def priority_of(self, lease_id: int) -> float:
        """The priority that a lease's class had when it was granted, or has now if that is higher."""
        lease = self._leases.get(lease_id)
        return max(lease.shape.priority, lease.demand.shape.priority) if lease and lease.demand else 0.0

    def is_awaited(self, lease_id: int) -> bool:
        lease = self._leases.get(lease_id)
        return lease is not None and lease.is_awaited

    def block(self, lease_id: int, awaited: Awaited = AWAITS_ANYTHING, after_task: bool = True) -> None:
        """Lends the CPU of a worker blocked in `get`. Idempotent, and ignores an unknown lease."""
        lease = self._leases.get(lease_id)
        if lease is not None and not lease.blocked:
            self._node.release(lease.shape.cpu)
            lease.blocked = True
            if lease.demand is not None:
                self._policy.on_blocked(lease, lease.demand, awaited, after_task)

    def unblock(self, lease_id: int) -> None:
        """Undoes `block`, whether or not the CPU is free."""
        lease = self._leases.get(lease_id)
        if lease is not None and lease.blocked:
            self._node.force_allocate(lease.shape.cpu)
            lease.blocked = False
            if lease.demand is not None:
                self._policy.on_woken(lease, lease.demand)

    def change_total(self, units: Mapping[str, int], sign: int) -> None:
        """Adds (`sign` 1) or removes (-1) units of these resources, as for a bundle. Rechecks only their demand."""
        self._node.change_total(units, sign)
        changed: set[Shape] = set()
        for shape in self._shapes.values():
            if any(name in units for name in shape.names):
                feasible = self._node.feasible(shape.request)
                if feasible != shape.feasible:
                    shape.feasible = feasible
                    changed.add(shape)
        if not changed:
            return
        for client in self._clients.values():
            for demand in client.classes.values():
                if demand.shape in changed:
                    demand.reported = False
                    self._refresh(demand)
        for dedicated in self._dedicated.values():
            if dedicated.shape in changed:
                dedicated.reported = False
                self._refresh_dedicated(dedicated)

    def held(self, client: bytes, class_id: int) -> int:
        """How many leases of a class a client has, including revoked ones."""
        owner = self._clients.get(client)
        demand = owner.classes.get(class_id) if owner is not None else None
        return len(demand.held) + demand.revoked if demand is not None else 0

    def runs(self, lease_ids: Iterable[int]) -> bool:
        """Whether any of these leases has not ended."""
        return any(lease_id in self._leases for lease_id in lease_ids)

    def leases_on(self, names: Collection[str]) -> list[int]:
        """The leases that hold any of these resources, oldest first. Scans all leases."""
        if not names:
            return []
        return [lease.lease_id for lease in self._leases.values() if any(name in names for name in lease.shape.names)]

    def leases_over(self, name: str, left_out: Collection[int], spared: Collection[int]) -> list[int]:
        """The newest leases on `name` that must end for the others to fit its total. Ignores `left_out` and never
        returns `spared`. Scans all leases.
        """
        used = [
            (lease.lease_id, lease.shape.request.units[name])
            for lease in self._leases.values()
            if name in lease.shape.names and lease.lease_id not in left_out
        ]
        over = sum(units for _, units in used) - self._node.total_units(name)
        found: list[int] = []
        for lease_id, units in reversed(used):
            if over <= 0:
                break
            if lease_id not in spared:
                found.append(lease_id)
                over -= units
        return found

    def infeasible(self) -> list[Infeasible | DedicatedInfeasible]:
        """Demand that this node can never meet, each reported once until the total changes or it is withdrawn."""
        found: list[Infeasible | DedicatedInfeasible] = []
        for entry in self._reports:
            entry.reported = True
            missing = self._node.missing(entry.shape.request)
            if isinstance(entry, Dedicated):
                found.append(DedicatedInfeasible(entry.token, missing))
            else:
                found.append(Infeasible(entry.client.client_id, entry.class_id, missing, entry.shape.amounts))
        self._reports.clear()
        return found

    def reclaims(self, now_ms: float) -> list[Reclaim]:
        """The leases to reclaim because others wait: idle ones, and busy ones for higher priorities and fairness."""
        return self._policy.reclaims(now_ms)

    def demands(self) -> list[DemandRow]:
        """Rows for the status: all classes with demand or leases, then all actors that wait for an allocation."""
        rows = [
            DemandRow(
                client.client_id,
                demand.class_id,
                None,
                demand.job_id,
                demand.declared,
                len(demand.held) + demand.revoked,
                demand.shape.amounts,
                self._policy.explain(demand) if demand.want > len(demand.held) else "",
            )
            for client in self._clients.values()
            for demand in client.classes.values()
            if demand.declared or demand.held
        ]
        for entry in self._dedicated.values():
            if not entry.lease_id:
                rows.append(DemandRow(b"", 0, entry.token, b"", 1, 0, entry.shape.amounts, self._policy.explain(entry)))
        return rows

    def leases(self) -> list[LeaseRow]:
        """Rows for the status: all leases, oldest first."""
        return [self._row(lease) for lease in self._leases.values()]

    def _row(self, lease: Lease) -> LeaseRow:
        state = lease.shape.amounts, lease.blocked, lease.recalled, self.accelerators.gpus_of(lease.lease_id)
        if (demand := lease.demand) is not None:
            return LeaseRow(lease.lease_id, demand.client.client_id, demand.class_id, None, demand.job_id, *state)
        assert lease.dedicated is not None
        return LeaseRow(lease.lease_id, b"", 0, lease.dedicated.token, b"", *state)

    # --- granting ----------------------------------------------------------------------------------------------------

    def _park(self, demand: DemandClass, parked: bool) -> None:
        demand.parked = parked
        set_member(self._policy.parked, demand, parked)
        self._refresh(demand)

    def _grant(self, demand: DemandClass, backfill_ms: float) -> Grant:
        client = demand.client
        shape = demand.shape
        lease = self._lease(shape, demand=demand)
        lease.backfill_ms = backfill_ms
        lease.recalled = backfill_ms > 0
        self._policy.on_granted(lease)
        demand.held[lease.lease_id] = lease
        client.leases[lease.lease_id] = lease
        self._refresh(demand)
        return Grant(
            client.client_id,
            demand.class_id,
            lease.lease_id,
            demand.job_id,
            shape.amounts,
            self.accelerators.gpus_of(lease.lease_id),
            shape.heap_bytes,
            backfill_ms,
        )

    def _grant_dedicated(self, dedicated: Dedicated) -> DedicatedGrant:
        shape = dedicated.shape
        lease = self._lease(shape, dedicated=dedicated)
        self._policy.on_granted(lease)
        dedicated.lease_id = lease.lease_id
        self._refresh_dedicated(dedicated)
        return DedicatedGrant(dedicated.token, lease.lease_id, shape.amounts, self.accelerators.gpus_of(lease.lease_id))

    def _lease(self, shape: Shape, demand: DemandClass | None = None, dedicated: Dedicated | None = None) -> Lease:
        lease = self._leases[self._next_lease_id] = Lease(self._next_lease_id, shape, demand, dedicated)
        self._next_lease_id += 1
        self.accelerators.take(lease.lease_id, shape.request.units, self.occupied_gpus)
        return lease

    # --- waiters ----------------------------------------------------------------------------------------------------

    def _request(self, what: Hashable, resources: Mapping[str, float]) -> ResourceSet:
        try:
            return ResourceSet.of(resources)
        except (TypeError, ValueError) as error:
            raise DemandError(f"{what!r}: {error}") from None

    def _intern(
        self, request: ResourceSet, job_id: bytes | None = None, priority: float = 0.0, heap_bytes: int = 0
    ) -> Shape:
        key = request, job_id, priority, heap_bytes
        shape = self._shapes.get(key)
        if shape is None:
            shape = self._shapes[key] = Shape(request, self._node.feasible(request), job_id, priority, heap_bytes)
        return shape

    def _refresh(self, demand: DemandClass) -> None:
        """Updates the class's state after any change: waiting, parked, to be reported, or none of these."""
        client = demand.client
        shape = demand.shape
        unmet = demand.want > len(demand.held) and not client.dropped
        self._report(demand, unmet and not shape.feasible)
        waiting = unmet and shape.feasible
        if shape.heap_bytes:
            set_member(self._policy.sized, demand, waiting)
            self.heap.is_known = True
        if demand.parked:
            demand.parked = waiting
            set_member(self._policy.parked, demand, waiting)
            waiting = False
        if waiting == demand.waiting:
            return
        demand.waiting = waiting
        if waiting:
            client.waiting[demand.class_id] = demand
            demand.turn = self._turns.last()
            shape.enqueue(demand, self._turns.last())
            self._policy.on_waiting(demand)
        else:
            del client.waiting[demand.class_id]
            shape.dequeue(demand)
            self._stop_waiting(demand)

    def _refresh_dedicated(self, dedicated: Dedicated) -> None:
        shape = dedicated.shape
        unmet = not dedicated.lease_id and dedicated.token in self._dedicated
        self._report(dedicated, unmet and not shape.feasible)
        waiting = unmet and shape.feasible
        if waiting == dedicated.waiting:
            return
        dedicated.waiting = waiting
        if waiting:
            shape.dedicated[dedicated.token] = dedicated
            self._policy.on_waiting(dedicated)
        else:
            del shape.dedicated[dedicated.token]
            self._stop_waiting(dedicated)

    def _report(self, entry: DemandClass | Dedicated, due: bool) -> None:
        if due and not entry.reported:
            self._reports[entry] = None
        elif self._reports and not due:
            self._reports.pop(entry, None)

    def _stop_waiting(self, waiter: DemandClass | Dedicated) -> None:
        if not waiter.shape.is_waiting():
            self._policy.on_not_waiting(waiter.shape)
