"""The scheduling pass: hands the scheduler's grants to tasks, actors and placement groups, and finds them workers.

Role: shell, under the reactor's lock. Every change calls `Leases.dispatch_soon`. One pass at the end of the loop
iteration then dispatches, matches, forks and reclaims.
"""

from __future__ import annotations

from ftray.base.ids import WORKER_ID_BYTES
from ftray.base.wire.messages import LeaseInfeasible, LeaseReclaim
from ftray.base.wire.reactor import Alarm, Reactor
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.scheduling.bundles import BundleToken
from ftray.raylet.scheduling.leases import DedicatedInfeasible, Grant
from ftray.raylet.workers.processes import Processes

UNSERVED_MAX = 64
"""The most grants that may wait for a worker: more would fork faster than the machine can start processes."""
RETRY_MS = 50


class Dispatcher:
    def __init__(
        self,
        reactor: Reactor,
        status: NodeStatus,
        clients: Clients,
        processes: Processes,
        leases: Leases,
        actors: Actors,
        groups: PlacementGroups,
        demand: ClusterDemand,
    ) -> None:
        self._reactor = reactor
        self._status = status
        self._clients = clients
        self._processes = processes
        self._leases = leases
        self._actors = actors
        self._groups = groups
        self._demand = demand
        self.on_dispatched: Event[[]] = Event()
        """Free resources may have changed."""
        self._retry = Alarm(reactor, leases.dispatch_soon)

    def dispatch(self) -> None:
        if self._status.stopping:
            return
        if self._groups.bundles.returning:
            self._groups.finish_returns()
        now_ms = self._reactor.now_ms()
        pool = self._leases.pool
        scheduler = self._leases.scheduler
        grants_max = UNSERVED_MAX - pool.requests if now_ms < self._status.task_deadline_ms else 0
        for grant in scheduler.dispatch(now_ms, grants_max):
            if isinstance(grant, Grant):
                self._leases.on_granted(grant)
            elif type(grant.token) is BundleToken:
                self._groups.on_granted(grant.token, grant.lease_id)
            else:
                self._actors.on_granted(grant.token, grant.lease_id, grant.gpus)
        for token, worker in pool.match():
            client = self._clients.by_id[worker.worker_id]  # it leaves the pool and the table together
            if isinstance(token, int):
                self._leases.on_worker_found(token, worker, client)
            else:
                self._actors.on_worker_found(token, worker, client)
        self._fork(now_ms)
        self._report_infeasible()
        if scheduler.waiting:
            for reclaim in scheduler.reclaims(now_ms):
                if reclaim.lease_id is None:
                    self._clients.send(reclaim.client, LeaseReclaim(0))
                elif (lease := self._leases.by_id.get(reclaim.lease_id)) is not None:
                    self._leases.reclaim(lease)
        retry_ms = RETRY_MS if scheduler.waiting else pool.retry_in_ms(now_ms)
        if retry_ms is not None:
            self._retry.set(retry_ms)
        self.on_dispatched.emit()

    def _fork(self, now_ms: float) -> None:
        pool = self._leases.pool
        if not self._processes.forker.running or (self._status.draining and not pool.requests):
            return  # the fork server's death and restart trigger another pass
        for _ in range(pool.forks(now_ms)):
            worker_id = self._reactor.draw(WORKER_ID_BYTES)
            pool.started(worker_id, now_ms)
            if not self._processes.fork(worker_id):
                return
        for request in pool.launches():
            server_id = self._leases.preloading.server_for(request.preload)
            worker_id = self._reactor.draw(WORKER_ID_BYTES)
            pool.launched(worker_id, request, now_ms)
            if not self._processes.fork(
                worker_id, python=request.python, server_id=server_id, hash_seed=request.hash_seed
            ):
                return

    def _report_infeasible(self) -> None:
        for found in self._leases.scheduler.infeasible():
            if not isinstance(found, DedicatedInfeasible):
                missing = self._demand.explained(self._demand.missing(found.resources) or found.missing)
                self._leases.infeasible[found.client, found.class_id] = missing
                self._clients.send(found.client, LeaseInfeasible(found.class_id, missing))
            elif type(found.token) is BundleToken:
                self._groups.on_infeasible(found.token, found.missing)
            else:
                self._actors.on_infeasible(found.token, found.missing)
