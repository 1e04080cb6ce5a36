"""Turns demand into leased workers, by joining the scheduler (resources) and the pool (processes).

Role: shell, under the reactor's lock. A grant becomes a lease at once if a worker is idle, or else when one registers;
its resources are held meanwhile. `dispatcher.py` runs the scheduling pass.
"""

from __future__ import annotations

import logging
from collections.abc import Hashable, Mapping
from functools import partial

from ftray.base import system
from ftray.base.dicts import drop_group
from ftray.base.ids import short
from ftray.base.wire import messages as m
from ftray.base.wire.domains import end_of
from ftray.base.wire.node_messages import LeasesEnded
from ftray.base.wire.reactor import Alarm, Link, Reactor
from ftray.exceptions import ProtocolError
from ftray.raylet.base.clients import Client, Clients, KillCause
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.traces import Traces
from ftray.raylet.cluster.peers import Peer
from ftray.raylet.leasing.device_handover import DeviceHandover
from ftray.raylet.leasing.preloading import Preloading, Use
from ftray.raylet.leasing.suspended_owners import SuspendedOwners
from ftray.raylet.leasing.task_lease import Stage, TaskLease, cpus_of, pool_key
from ftray.raylet.leasing.worker_setup import WorkerSetups
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.scheduling.accelerators import variables_of
from ftray.raylet.scheduling.leases import DemandError, Grant, LeaseScheduler
from ftray.raylet.workers.pool import State, Worker, WorkerPool
from ftray.raylet.workers.processes import Processes

log = logging.getLogger("ftray.raylet")

START_TIMEOUT_MS = 60_000.0
KEEPING = "nothing: it stays for objects that others hold"
"""The status text of a worker that stays only as an owner."""
OWNER_GONE = "the owner of its task is gone"
FREE_WAIT_MS = 500.0
"""A worker whose lease owner died is killed unless it reports itself free within this time."""
IDLE_EXIT = "idle"
"""The reason in `ExitWorker` for a worker that may stay if it owns objects."""


class Leases:
    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        status: NodeStatus,
        clients: Clients,
        traces: Traces,
        processes: Processes,
        pool: WorkerPool,
        scheduler: LeaseScheduler,
        pulls: PullManager,
        setups: WorkerSetups,
        preloading: Preloading,
    ) -> None:
        self._reactor = reactor
        self._info = info
        self._status = status
        self._clients = clients
        self._traces = traces
        self._processes = processes
        self._pulls = pulls
        self._setups = setups
        self.pool = pool
        self.scheduler = scheduler
        self.preloading = preloading
        self.on_dispatch_due: Event[[]] = Event()
        self.dispatch_soon = Alarm(reactor, self.on_dispatch_due.emit).set
        self.on_lease_lost: Event[[TaskLease]] = Event()
        """A lease has ended without being returned."""
        self.on_granting: Event[[TaskLease]] = Event()
        """A lease is about to be sent to this owner."""
        self.on_sent: Event[[TaskLease, Client]] = Event()
        """A lease of this worker has been sent to its owner."""
        self.on_returned: Event[[TaskLease]] = Event()
        self.on_ended: Event[[TaskLease]] = Event()
        """A lease has ended, and its worker is free."""
        self.by_id: dict[int, TaskLease] = {}
        """Task leases; actor leases are in `actors.py`."""
        self._gone_owners: dict[bytes, set[bytes]] = {}
        """Worker -> the owners whose tasks it drops since `LeaseOwnerDied`. A successor has its predecessor's id."""
        self.infeasible: dict[tuple[bytes, int], str] = {}
        """For status: the demand last reported as infeasible."""
        self.devices = DeviceHandover(reactor, info.node_id, clients, processes, pool, scheduler, self.dispatch_soon)
        self.suspended = SuspendedOwners(scheduler, self._is_waiting)

    # --- from clients ------------------------------------------------------------------------------------------------

    def demand(self, client: Client, message: m.LeaseDemand) -> None:
        """Sets a client's demand for one class."""
        class_id = message.class_id
        if not client.job_id:
            raise ProtocolError(f"client {short(client.worker_id)} asks for leases before it belongs to a job")
        if client.node_id:
            self.suspended.resume(client.worker_id, with_demand=not self._status.draining)
        if (message.arguments or self._pulls.deferred_demands) and self._pulls.fetch_arguments(client, message):
            return  # called again when the arguments are here
        if message.last:
            self._forget(client, class_id)
            return
        _note_class(client, message)
        has_environment = message.environment or client in self._setups.classes
        if has_environment and not self._setups.admit(client, message, self.demand):
            return
        if has_environment and not message.want and (environment := self._setups.of_class(client, class_id)):
            self.preloading.load_named(Use(client.job_id, "", False, environment, 1.0, False))
        want = 0 if self._status.draining and client.worker_id not in self.pool.workers else message.want
        try:
            self.scheduler.set_demand(
                client.worker_id, class_id, want, message.resources, client.job_id, message.priority, message.heap_bytes
            )
        except DemandError as error:
            log.warning("client %s: %s", short(client.worker_id), error)
            client.link.send(m.LeaseInfeasible(class_id, str(error)))
            return
        is_retriable = class_id not in client.not_retriable
        self.scheduler.describe_class(client.worker_id, class_id, is_retriable, client.lease_id)
        self.suspended.admit(client.worker_id, class_id, want)
        if not message.want:
            self.infeasible.pop((client.worker_id, class_id), None)
            self._abandon_setups(client, class_id)
        self.dispatch_soon()

    def _forget(self, client: Client, class_id: int) -> None:
        """Drops a class. Its grants in flight are returned like any unneeded lease."""
        if self.scheduler.held(client.worker_id, class_id):
            self.withdraw(client.worker_id, class_id)
        self._abandon_setups(client, class_id)
        self._setups.drop_class(client, class_id)
        self.suspended.admit(client.worker_id, class_id, 0)
        self.scheduler.forget_class(client.worker_id, class_id)
        self.infeasible.pop((client.worker_id, class_id), None)
        client.class_names.pop(class_id, None)
        client.not_retriable.discard(class_id)
        client.spread.discard(class_id)
        self.dispatch_soon()

    def serve_own_workers_only(self) -> None:
        """Drops all demand except that of local workers, for a drain."""
        for row in self.scheduler.demands():
            if row.token is None and row.client not in self.pool.workers:
                self.scheduler.set_demand(row.client, row.class_id, 0)

    def reclaim(self, lease: TaskLease, heap_bytes: int = 0) -> None:
        """Asks the owner to return a lease when its running task has ended. `heap_bytes` is as in `LeaseReclaim`."""
        lease.is_reclaimed = True
        self._clients.send(lease.client_id, m.LeaseReclaim(lease.lease_id, heap_bytes))

    def reclaim_all(self) -> None:
        """Asks the owners to return each lease when its running task has ended."""
        for lease in list(self.by_id.values()):
            if lease.worker_id:
                self.reclaim(lease)
            else:
                self.end(lease)

    def needed_nodes(self) -> list[bytes]:
        """The nodes whose clients want or hold leases or environments here."""
        remote = self._clients.remote
        if not remote:
            return []
        ids = [row.client for row in self.scheduler.demands()] + [lease.client_id for lease in self.by_id.values()]
        ids += [client.worker_id for client in self._setups.classes]
        return [remote[worker_id].node_id for worker_id in ids if worker_id in remote]

    def on_suspect(self, peer: Peer) -> None:
        self.suspended.suspend(set(self._clients.on_node(peer.node_id)))
        self.dispatch_soon()

    def on_recovered(self, peer: Peer) -> None:
        for owner in self._clients.on_node(peer.node_id):
            self.suspended.resume(owner, with_demand=not self._status.draining)
        self.dispatch_soon()

    def set_silent(self, owner: bytes, is_silent: bool) -> None:
        """Sets an owner's demand aside, or restores it."""
        self.suspended.set_silent(owner, is_silent, with_demand=not self._status.draining or owner in self.pool.workers)
        self.dispatch_soon()

    def on_hello(self, link: Link, held: dict[bytes, tuple[int, ...]]) -> None:
        """Ends the leases that a connecting node's clients no longer hold, and reports those that have ended here.
        Reclaims are repeated, since the former link may have lost them."""
        for lease in list(self.by_id.values()):
            worker = self._clients.by_id.get(lease.worker_id)
            granted = worker is not None and not self._setups.is_under_way(worker)  # else its owner cannot know it yet
            if granted and lease.client_id in held and lease.client_id in self._clients.remote:
                if lease.lease_id not in held[lease.client_id]:
                    self.end(lease)
        for lease in self.by_id.values():
            if lease.is_reclaimed and lease.client_id in held:
                self.reclaim(lease)
        if ended := tuple(x for ids in held.values() for x in ids if x not in self.by_id):
            link.send(LeasesEnded(ended))

    def _is_waiting(self, lease_id: int) -> bool:
        lease = self.by_id.get(lease_id)
        worker = self.pool.workers.get(lease.worker_id) if lease is not None else None
        return worker is not None and worker.blocked

    def end_returned(self, client: Client, lease_ids: tuple[int, ...]) -> None:
        for lease_id in lease_ids:
            lease = self.by_id.get(lease_id)
            if lease is None or lease.stage is Stage.RETURNED:
                continue  # its worker died, which the owner did not know yet
            if lease.client_id != client.worker_id:
                log.warning("client %s returns lease %d, which it does not hold", short(client.worker_id), lease_id)
                continue
            if lease.backfill_ms and (lease.scoreboard is None or not lease.scoreboard.read(lease_id).started):
                self.scheduler.on_backfill_declined(lease_id)
            self.on_returned.emit(lease)
            if lease.stage is Stage.OPEN:
                self.end(lease)

    def shrink(self, client: Client, shrunk: Mapping[int, Mapping[str, float]]) -> None:
        for lease_id, resources in shrunk.items():
            lease = self.by_id.get(lease_id)
            if lease is not None and lease.client_id == client.worker_id:
                try:
                    self.scheduler.shrink(lease_id, resources)
                except DemandError as error:
                    log.warning("client %s: %s", short(client.worker_id), error)
                self.dispatch_soon()

    def on_return(self, client: Client, message: m.ReturnLeases) -> None:
        self.shrink(client, message.shrunk)
        self.end_returned(client, message.lease_ids)

    def on_owner_gone(self, client: Client) -> None:
        """Stops the tasks of a dead owner. Their workers are kept if possible, since they may own objects that others
        hold."""
        job = self._clients.jobs.get(client.job_id)
        job_is_running = job is not None and not job.ended
        self.suspended.silent.discard(client.worker_id)
        self.suspended.resume(client.worker_id, with_demand=False)
        fenced = [x for x in self.by_id.values() if x.stage is not Stage.OPEN and x.client_id == client.worker_id]
        for lease_id in sorted({*self.scheduler.drop_client(client.worker_id), *(x.lease_id for x in fenced)}):
            lease = self.by_id.get(lease_id)
            if lease is None:
                continue
            worker = self._clients.by_id.get(lease.worker_id) if job_is_running else None
            if worker is None or self._setups.is_under_way(worker):
                self.revoke(lease, OWNER_GONE)
            else:
                worker.link.send(m.LeaseOwnerDied(client.worker_id))
                self._gone_owners.setdefault(lease.worker_id, set()).add(client.worker_id)
                self._reactor.call_later(FREE_WAIT_MS, partial(self._on_free_timeout, lease))
        drop_group(self.infeasible, client.worker_id)
        self._setups.on_client_gone(client)
        self.dispatch_soon()

    def on_worker_free(self, client: Client, message: m.WorkerIdle) -> None:
        """A worker has stopped running a dead owner's tasks."""
        lease = self.by_id.get(client.lease_id)
        if lease is not None and self._clients.owner(lease.client_id) is None:
            self.end(lease)

    def _on_free_timeout(self, lease: TaskLease) -> None:
        if self.by_id.get(lease.lease_id) is lease and not self._status.stopping:
            self.revoke(lease, OWNER_GONE)

    def revoke(self, lease: TaskLease, reason: str) -> None:
        """Ends the lease by killing its worker."""
        if lease.worker_id:
            self.pool.retire(lease.worker_id)
            self._processes.kill(lease.worker_id, reason)
        else:
            self.end(lease)

    def set_blocked(self, client: Client, message: m.WorkerBlocked | m.WorkerUnblocked) -> None:
        """A worker blocks in `get`, or resumes."""
        if not client.lease_id:
            return
        if isinstance(message, m.WorkerBlocked):
            self.scheduler.block(client.lease_id, message.awaited, message.after_task)
        elif client.lease_id not in self.suspended.lent:
            self.scheduler.unblock(client.lease_id)
        self.pool.block(client.worker_id, isinstance(message, m.WorkerBlocked))
        self.dispatch_soon()

    def on_worker_owns(self, client: Client, message: m.WorkerOwnsState) -> None:
        self.pool.owns(client.worker_id, message.owns)
        self.dispatch_soon()

    def on_worker_keeps(self, client: Client, message: m.WorkerOwnerOnly) -> None:
        """Ends the lease of a worker that stays only as an owner."""
        if client.lease_id in self.by_id:
            self._detach(self.by_id[client.lease_id], client)
        client.running = KEEPING
        surplus = self.pool.keep(client.worker_id, self._reactor.now_ms(), message.spare)
        if surplus is not None:
            self._clients.send(
                surplus, m.ExitWorker("too many workers stay alive for objects whose borrowers are unknown")
            )
        self.dispatch_soon()

    def holder_of(self, worker: Client) -> bytes:
        """The client that has leased this worker, or b''."""
        lease = self.by_id.get(worker.lease_id)
        return lease.client_id if lease is not None else b""

    def _excluded(self, client_id: bytes) -> tuple[bytes, ...]:
        """The workers that this client must not lease."""
        return (*self._ancestors(client_id), *(x for x, owners in self._gone_owners.items() if client_id in owners))

    def _ancestors(self, client_id: bytes) -> tuple[bytes, ...]:
        """The workers that must not run this client's tasks: itself and its chain of lease owners. Otherwise a task's
        crash would kill its owner."""
        found: list[bytes] = []
        while client_id not in found:
            client = self._clients.by_id.get(client_id)
            if client is None or client.driver:
                break
            found.append(client_id)
            owner = self._processes.actor_owner(client_id)
            client_id = owner if owner is not None else self.holder_of(client)
        return tuple(found)

    def task_name(self, worker: Client) -> str:
        """The worker's task name, according to its lease."""
        lease = self.by_id.get(worker.lease_id)
        owner = self._clients.owner(lease.client_id) if lease is not None else None
        return owner.class_names.get(lease.class_id, "") if owner is not None and lease is not None else ""

    # --- workers -----------------------------------------------------------------------------------------------------

    def on_worker_gone(self, worker_id: bytes, client: Client | None) -> bool:
        """Frees a dead worker's lease at once. True if repeated start failures should now be reported."""
        failing = self.pool.gone(worker_id, self._reactor.now_ms())
        self._gone_owners.pop(worker_id, None)
        self.preloading.on_worker_gone(worker_id)
        if client is not None and client.lease_id:
            lease = self.by_id.pop(client.lease_id, None)
            if lease is not None:
                self.on_lease_lost.emit(lease)
            self.scheduler.end_lease(client.lease_id)
            client.lease_id = 0
        if client is not None:
            self._setups.on_worker_gone(client, self.withdraw)
        self.dispatch_soon()
        return failing

    def on_kill_worker(self, client: Client, message: m.KillWorker) -> None:
        worker = self._clients.by_id.get(message.worker_id)
        if worker is None:
            return
        if worker is not client and self.holder_of(worker) != client.worker_id:
            log.warning("client %s requests to kill a worker that it has not leased", short(client.worker_id))
            return
        cause = KillCause.CRASHED if message.crashed else KillCause.ROUTINE
        reason = message.reason or "its owner requested the kill"
        self._processes.kill(message.worker_id, reason, cause, max(0, message.grace_ms))

    def assign(self, worker: Worker, client: Client, lease_id: int, use: Use, gpus: tuple[int, ...]) -> bool:
        """Binds the worker to a lease, and to its job on first use. True if the caller must now wait for it to apply an
        environment (`setups.begin`)."""
        client.lease_id, client.since_ms, client.running = lease_id, self._reactor.now_ms(), ""
        self.preloading.uses[worker.worker_id] = use
        if client.job_id == worker.job_id:
            return False
        client.job_id = worker.job_id
        job = self._clients.jobs.get(worker.job_id)
        process = self._processes.by_id.get(worker.worker_id)
        if process is not None and process.logs is not None:
            process.logs.job_id = worker.job_id
        meaning = use.environment.resolved if use.environment is not None else ""
        assigned = m.WorkerAssigned(worker.job_id, environment=meaning, num_cpus=use.num_cpus)
        if job is not None:
            assigned.sys_path = job.sys_path
            assigned.cwd = job.cwd
            assigned.argv = job.argv
            assigned.namespace = job.namespace
        if self._info.gpus.ids:
            assigned.gpu_variables, assigned.gpu_ids = self._info.gpus.shown(gpus)
        for kind, on_node in self._info.accelerators.items():
            ids = tuple(on_node[number] for number in self.scheduler.accelerators.of(lease_id).get(kind, ()))
            assigned.accelerators = {**assigned.accelerators, kind: (ids, variables_of(kind, ids, len(on_node)))}
        assigned.trace = worker.job_id in self._traces.jobs
        client.link.send(assigned)
        return bool(meaning)

    def request_worker(
        self, token: Hashable, lease_id: int, use: Use, gpus: tuple[int, ...], excluded: tuple[bytes, ...] = ()
    ) -> None:
        key = pool_key(use.environment, gpus, use.num_cpus) + self._devices_key(lease_id)
        python = use.environment.python if use.environment is not None else ""
        hash_seed = use.environment.hash_seed if use.environment is not None else None
        preload, barred = self.preloading.choose(use)
        self.pool.request(token, use.job_id, use.is_actor, key, excluded, python, preload, barred, hash_seed)

    def has_devices(self, lease_id: int, gpus: tuple[int, ...]) -> bool:
        return bool(gpus or self._devices_key(lease_id))

    def _use_of(self, lease: TaskLease) -> Use:
        owner = self._clients.owner(lease.client_id)
        name = owner.class_names.get(lease.class_id, "") if owner is not None else ""
        has_devices = self.has_devices(lease.lease_id, lease.gpus)
        return Use(lease.job_id, name, False, lease.environment, lease.num_cpus, has_devices)

    def _devices_key(self, lease_id: int) -> str:
        """The part of a lease's pool key for its accelerators, on a node that has others than GPUs."""
        held = self.scheduler.accelerators.of(lease_id) if self._info.accelerators else None
        return f" with {sorted(held.items())}" if held else ""

    def release_worker(self, worker_id: bytes) -> None:
        """Returns a worker to the pool, or ends it if its job finished while it was busy."""
        self.pool.release(worker_id, self._reactor.now_ms())
        worker = self.pool.workers.get(worker_id)
        job = self._clients.jobs.get(worker.job_id) if worker is not None else None
        if job is not None and job.ended:
            self.kill_idle_of(job.job_id)

    def kill_idle_of(self, job_id: bytes) -> None:
        """Ends a finished job's idle workers. Busy ones end with their tasks' owners."""
        for worker in list(self.pool.workers.values()):
            busy = worker.state is State.BUSY and not self._setups.is_abandoned(worker)
            if worker.job_id == job_id and not busy:
                self.pool.retire(worker.worker_id)
                self._processes.kill(worker.worker_id, "its job is over")
        self.dispatch_soon()

    # --- granting ----------------------------------------------------------------------------------------------------

    def on_granted(self, grant: Grant) -> None:
        """The scheduler has allocated a lease's resources: requests a worker for it."""
        owner = self._clients.owner(grant.client)
        retriable = owner is None or grant.class_id not in owner.not_retriable
        cpus = cpus_of(grant.resources)
        environment = self._setups.of_class(owner, grant.class_id)
        lease = self.by_id[grant.lease_id] = TaskLease(
            grant.lease_id,
            grant.client,
            grant.class_id,
            grant.job_id,
            retriable,
            cpus,
            grant.gpus,
            environment,
            grant.heap_bytes,
            backfill_ms=grant.backfill_ms,
        )
        self._request_worker_for(lease)

    def _request_worker_for(self, lease: TaskLease) -> None:
        excluded = self._excluded(lease.client_id)
        self.request_worker(lease.lease_id, lease.lease_id, self._use_of(lease), lease.gpus, excluded)

    def on_worker_not_started(self, lease_id: int, error: str, lacks_workers: bool = False) -> None:
        """The interpreter of the lease's environment cannot run a worker. With `lacks_workers`, none can."""
        lease = self.by_id.get(lease_id)
        if lease is not None:  # otherwise it has ended with another lease of its class
            self._fail_setup(lease, error, lacks_workers)

    def on_worker_found(self, lease_id: int, worker: Worker, client: Client) -> None:
        lease = self.by_id[lease_id]
        owner = self._clients.owner(lease.client_id)
        assert owner is not None  # its requests end with it
        if self.has_devices(lease_id, lease.gpus):
            retry = partial(self._request_worker_for, lease)
            if not self.devices.admit(lease_id, client, (lease.client_id,), retry):
                return
        lease.worker_id = worker.worker_id
        environment = lease.environment
        if self.assign(worker, client, lease.lease_id, self._use_of(lease), lease.gpus):
            assert environment is not None
            self._setups.begin(client, environment, partial(self._on_setup_done, lease, client), lease)
        else:
            self._grant(lease, client, owner)

    def _grant(self, lease: TaskLease, client: Client, owner: Client) -> None:
        if self._traces.jobs:
            to = short(owner.worker_id)
            self._traces.note(lease.job_id, "lease_granted", lease=lease.lease_id, to=to, worker=client.pid)
        node_id = self._info.node_id
        once = lease.class_id in owner.spread or bool(lease.heap_bytes or lease.backfill_ms)
        ends_s = end_of(self._info.labels)
        self.on_granting.emit(lease)
        owner.link.send(
            m.LeaseGranted(
                lease.class_id,
                lease.lease_id,
                client.worker_id,
                client.endpoint,
                node_id,
                client.pid,
                once,
                left_ms=(ends_s - system.wall_time()) * 1000.0 if ends_s else None,
                fenceable=lease.scoreboard is not None,
                backfill_ms=lease.backfill_ms,
                awaited=self.scheduler.is_awaited(lease.lease_id),
            )
        )
        lease.is_granted = True
        self.on_sent.emit(lease, client)

    def _on_setup_done(self, lease: TaskLease, client: Client, error: str) -> None:
        """A leased worker has applied its environment, or failed to."""
        owner = self._clients.owner(lease.client_id)
        if error:
            self._fail_setup(lease, error)
        elif owner is not None and self.by_id.get(lease.lease_id) is lease:
            self._grant(lease, client, owner)

    def _fail_setup(self, lease: TaskLease, error: str, lacks_workers: bool = False) -> None:
        self.withdraw(lease.client_id, lease.class_id)
        if (owner := self._clients.owner(lease.client_id)) is not None:
            self._setups.fail(owner, lease.class_id, error, lacks_workers)

    def _detach(self, lease: TaskLease, client: Client) -> None:
        """Frees a lease's resources while its worker continues, as an owner or applying its environment."""
        del self.by_id[lease.lease_id]
        self.scheduler.end_lease(lease.lease_id)
        self.on_lease_lost.emit(lease)
        client.lease_id = 0

    def _abandon_setups(self, client: Client, class_id: int) -> None:
        """Frees the leases of this class that are still in setup, since the client wants none."""
        if client in self._setups.classes:
            for lease in self._setups.abandon(client, class_id, self._on_abandoned_setup_done):
                self._detach(lease, self._clients.by_id[lease.worker_id])

    def _on_abandoned_setup_done(self, worker_id: bytes, error: str) -> None:
        """The worker is ready and idle, or has failed and is being killed."""
        if not error:
            self.release_worker(worker_id)
            self.dispatch_soon()

    def withdraw(self, client_id: bytes, class_id: int) -> None:
        """Stops granting this class until new demand arrives."""
        self.scheduler.set_demand(client_id, class_id, 0)
        self.suspended.admit(client_id, class_id, 0)
        for lease in list(self.by_id.values()):
            if not lease.worker_id and (lease.client_id, lease.class_id) == (client_id, class_id):
                self.end(lease)
        self.dispatch_soon()

    def end(self, lease: TaskLease) -> None:
        del self.by_id[lease.lease_id]
        self.scheduler.end_lease(lease.lease_id)
        if lease.worker_id:
            worker = self._clients.by_id.get(lease.worker_id)
            if worker is not None:
                worker.lease_id = 0
                worker.running = ""
            self.release_worker(lease.worker_id)
        else:
            self.pool.cancel(lease.lease_id)
        self.on_ended.emit(lease)
        self.dispatch_soon()

    # --- housekeeping ------------------------------------------------------------------------------------------------

    def tidy(self, now_ms: float) -> None:
        """Periodically asks long-idle workers to exit, and kills those that fail to register."""
        self.devices.tidy(now_ms)
        if self._reactor.config.stop_idle_workers:
            for worker_id in self.pool.expire(now_ms):
                self._clients.send(worker_id, m.ExitWorker(IDLE_EXIT))
        for worker_id in self.pool.late(now_ms, START_TIMEOUT_MS):
            self._processes.kill(worker_id, f"it did not register within {START_TIMEOUT_MS / 1000:.0f} s")


def _note_class(client: Client, message: m.LeaseDemand) -> None:
    """Remembers what a demand says about its scheduling class."""
    class_id = message.class_id
    if message.name:
        client.class_names[class_id] = message.name
    if not message.retriable:
        client.not_retriable.add(class_id)
    if message.spread:
        client.spread.add(class_id)
    elif client.spread:
        client.spread.discard(class_id)
