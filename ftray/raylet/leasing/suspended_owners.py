"""Owners on a suspect node must not hold this node's CPUs while they cannot use or return them.

Role: logic over the lease scheduler, under the reactor's lock. Their demand is set aside, and the CPUs of their leases
are lent to others, as for a worker that waits in `get`. Their tasks keep running, and both steps are undone when the
node responds again. Other resources, such as GPUs, cannot be shared and stay with the lease.

The demand of a *silent* owner is set aside too: its node responds, but the process itself does not (`fences.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from ftray.raylet.scheduling.leases import LeaseScheduler


class SuspendedOwners:
    """`is_waiting(lease_id)` says whether a lease's worker lends its CPU by itself."""

    def __init__(self, scheduler: LeaseScheduler, is_waiting: Callable[[int], bool]) -> None:
        self._scheduler = scheduler
        self._is_waiting = is_waiting
        self._demands: dict[bytes, dict[int, int]] = {}
        """By owner and class, the number of leases that were wanted."""
        self.lent: dict[int, bytes] = {}
        """Leases whose CPUs are lent, with their owners."""
        self.silent: set[bytes] = set()

    def set_silent(self, owner: bytes, is_silent: bool, with_demand: bool) -> None:
        if is_silent and owner not in self.silent:
            self.silent.add(owner)
            self._set_demand_aside((owner,))
        elif not is_silent and owner in self.silent:
            self.silent.remove(owner)
            self.resume(owner, with_demand)

    def admit(self, owner: bytes, class_id: int, want: int) -> None:
        """Follows a change of demand in the scheduler. An owner's node may send one while the owner is silent."""
        if owner in self.silent:
            self._demands.setdefault(owner, {})[class_id] = want
            self._scheduler.set_demand(owner, class_id, 0)

    def _set_demand_aside(self, owners: Collection[bytes]) -> None:
        for demand in self._scheduler.demands():
            if demand.client in owners and demand.want:
                self._demands.setdefault(demand.client, {})[demand.class_id] = demand.want
                self._scheduler.set_demand(demand.client, demand.class_id, 0)

    def suspend(self, owners: Collection[bytes]) -> None:
        self._set_demand_aside(owners)
        for lease in self._scheduler.leases():
            if lease.client in owners:
                self.lent[lease.lease_id] = lease.client
                self._scheduler.block(lease.lease_id)

    def resume(self, owner: bytes, with_demand: bool) -> None:
        """Undoes `suspend` for one owner, if it was suspended."""
        wanted = {} if owner in self.silent else self._demands.pop(owner, {})
        for class_id, want in wanted.items() if with_demand else ():
            self._scheduler.set_demand(owner, class_id, want)
        for lease_id in [lease_id for lease_id, each in self.lent.items() if each == owner]:
            del self.lent[lease_id]
            if not self._is_waiting(lease_id):
                self._scheduler.unblock(lease_id)
