"""Turns demand into leased workers, by joining the scheduler (resources) and the pool (processes).

Role: shell, under the reactor's lock. A grant becomes a lease at once if a worker is idle, or else when one registers;
its resources are held meanwhile. Every change calls `settle_soon`. One pass at the end of the loop iteration then
dispatches, matches, forks and reclaims.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from functools import partial
from typing import TYPE_CHECKING

from ftray.exceptions import ProtocolError
from ftray.ids import WORKER_ID_BYTES, short
from ftray.raylet.base.clients import Client
from ftray.raylet.leasing.suspended_owners import SuspendedOwners
from ftray.raylet.runtime_envs.environments import Environment
from ftray.raylet.workers.pool import FAILURES_MAX, State, Worker, WorkerPool
from ftray.raylet.workers.processes import Process
from ftray.scheduling.bundles import BundleToken
from ftray.scheduling.leases import DedicatedInfeasible, DemandError, Grant, LeaseScheduler
from ftray.wire.messages import (
    ExitWorker,
    LeaseDemand,
    LeaseEnvironmentFailed,
    LeaseGranted,
    LeaseInfeasible,
    LeaseReclaim,
    OwnerGone,
    WorkerAssigned,
    WorkerFree,
    WorkerKeeps,
    WorkerOwns,
)
from ftray.wire.reactor import Timer

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

UNSERVED_MAX = 64
"""The most grants that may wait for a worker: more would fork faster than the machine can start processes."""
LOOK_AGAIN_MS = 50
START_TIMEOUT_MS = 60_000.0
KEEPING = "nothing: it stays for objects that others hold"
"""The status text of a worker that stays only as an owner."""
OWNER_GONE = "the owner of its task is gone"
FREE_WAIT_MS = 500.0
"""A worker whose lease holder died is killed unless it reports itself free within this time."""
IDLE_EXIT = "idle"
"""The reason in `ExitWorker` for a worker that may stay if it owns objects."""


def key_of(environment: Environment | None, gpus: tuple[int, ...]) -> str:
    """The pool key for a lease: its environment and GPUs. Libraries read these only once per process."""
    key = environment.key if environment is not None else ""
    return f"{key} with GPUs {gpus}" if gpus else key


class GivenLease:
    """A lease, with its client and its worker (empty until one is found)."""

    __slots__ = (
        "class_id", "client_id", "environment", "gpus", "job_id", "lease_id", "num_cpus", "retriable", "worker_id",
    )  # fmt: skip

    def __init__(self, lease_id: int, client_id: bytes, class_id: int, job_id: bytes, retriable: bool = True) -> None:
        self.lease_id = lease_id
        self.client_id = client_id
        self.class_id = class_id
        self.job_id = job_id
        self.worker_id = b""
        self.retriable = retriable
        """Its tasks may be retried if the memory monitor kills the worker."""
        self.num_cpus = 0.0
        self.gpus: tuple[int, ...] = ()
        """Its device numbers."""
        self.environment: Environment | None = None


class Leases:
    """Grants, reclaims and ends this node's leases."""

    def __init__(self, raylet: Raylet, scheduler: LeaseScheduler, pool: WorkerPool) -> None:
        self.raylet = raylet
        self.scheduler = scheduler
        self.pool = pool
        self.given: dict[int, GivenLease] = {}
        """Task leases; actor leases are in `actors.py`."""
        self._gone_owners: dict[bytes, set[bytes]] = {}
        """Worker -> the owners whose tasks it drops since `OwnerGone`. A successor has its predecessor's id."""
        self.infeasible: dict[tuple[bytes, int], str] = {}
        """For status: the demand last reported as infeasible."""
        self.failing: list[str] = []
        """Why workers fail to start, while they do."""
        self.on_settled: Callable[[], None] = lambda: None
        """Called after each scheduling pass, since free resources may have changed."""
        self._suspended = SuspendedOwners(scheduler, self._is_waiting)
        self._settle_due = False
        self._timer: Timer | None = None

    # --- from clients ------------------------------------------------------------------------------------------------

    def demand(self, client: Client, message: LeaseDemand) -> None:
        """Sets a client's demand for one class."""
        class_id = message.class_id
        if not client.job_id:
            raise ProtocolError(f"client {short(client.worker_id)} asks for leases before it belongs to a job")
        if client.node_id:
            self._suspended.resume(client.worker_id, with_demand=not self.raylet.draining.on)
        pulls = self.raylet.pulls
        if (message.arguments or pulls.bringing) and pulls.bring(client, message):
            return  # called again when the arguments are here
        if message.last:
            self._forget(client, class_id)
            return
        if message.name:
            client.class_names[class_id] = message.name
        if not message.retriable:
            client.not_retriable.add(class_id)
        if message.spread:
            client.once.add(class_id)
        elif client.once:
            client.once.discard(class_id)
        if (message.environment or client.environments) and not self.raylet.setups.admit(client, message):
            return
        want = 0 if self.raylet.draining.on and not self._works_here(client.worker_id) else message.want
        try:
            self.scheduler.set_demand(client.worker_id, class_id, want, message.resources, client.job_id)
        except DemandError as error:
            log.warning("client %s: %s", short(client.worker_id), error)
            client.link.send(LeaseInfeasible(class_id, str(error)))
            return
        if not message.want:
            self.infeasible.pop((client.worker_id, class_id), None)
            if client.environments:
                self.raylet.setups.nobody_waits(client, class_id)
        self.settle_soon()

    def _forget(self, client: Client, class_id: int) -> None:
        """Drops a class. Its grants in flight are returned like any unneeded lease."""
        if self.scheduler.held(client.worker_id, class_id):
            self.withdraw(client.worker_id, class_id)
        self.raylet.setups.class_gone(client, class_id)
        self.scheduler.forget_class(client.worker_id, class_id)
        self.infeasible.pop((client.worker_id, class_id), None)
        client.class_names.pop(class_id, None)
        client.not_retriable.discard(class_id)
        client.once.discard(class_id)
        self.settle_soon()

    def serve_own_workers_only(self) -> None:
        """Drops all demand except that of local workers, for a drain."""
        for row in self.scheduler.demands():
            if row.token is None and not self._works_here(row.client):
                self.scheduler.set_demand(row.client, row.class_id, 0)

    def reclaim_all(self) -> None:
        """Asks the owners to return each lease when its running task has ended."""
        for lease in list(self.given.values()):
            link = self.raylet.clients.link_of(lease.client_id)
            if not lease.worker_id:
                self._end(lease)
            elif link is not None:
                link.send(LeaseReclaim(lease.lease_id))

    def on_peer_state(self, node_id: bytes, suspect: bool) -> None:
        """Suspends or resumes the owners on another node."""
        owners = [x for x, client in self.raylet.clients.elsewhere.items() if client.node_id == node_id]
        if suspect:
            self._suspended.suspend(set(owners))
        else:
            for owner in owners:
                self._suspended.resume(owner, with_demand=not self.raylet.draining.on)
        self.settle_soon()

    def _is_waiting(self, lease_id: int) -> bool:
        lease = self.given.get(lease_id)
        worker = self.pool.workers.get(lease.worker_id) if lease is not None else None
        return worker is not None and worker.blocked

    def _works_here(self, client_id: bytes) -> bool:
        return client_id in self.pool.workers

    def returned(self, client: Client, lease_ids: tuple[int, ...]) -> None:
        """Ends leases that a client has returned."""
        for lease_id in lease_ids:
            lease = self.given.get(lease_id)
            if lease is None:
                continue  # its worker died, which the owner did not know yet
            if lease.client_id != client.worker_id:
                log.warning("client %s returns lease %d, which is another's", short(client.worker_id), lease_id)
                continue
            self._end(lease)

    def owner_gone(self, client: Client) -> None:
        """Stops the tasks of a dead owner. Their workers are kept if possible, since they may own objects that others
        hold."""
        job = self.raylet.clients.jobs.get(client.job_id)
        goes_on = job is not None and not job.ended
        self._suspended.resume(client.worker_id, with_demand=False)
        for lease_id in self.scheduler.drop_client(client.worker_id):
            lease = self.given.get(lease_id)
            if lease is None:
                continue
            worker = self.raylet.clients.by_id.get(lease.worker_id) if goes_on else None
            if worker is None or self.raylet.setups.is_under_way(worker):
                self.end(lease, OWNER_GONE)
            else:
                worker.link.send(OwnerGone(client.worker_id))
                self._gone_owners.setdefault(lease.worker_id, set()).add(client.worker_id)
                self.raylet.reactor.call_later(FREE_WAIT_MS, partial(self._not_free, lease))
        for key in [key for key in self.infeasible if key[0] == client.worker_id]:
            del self.infeasible[key]
        self.raylet.setups.client_gone(client)
        self.settle_soon()

    def free(self, client: Client, message: WorkerFree) -> None:
        """A worker has stopped running a dead owner's tasks."""
        lease = self.given.get(client.lease_id)
        if lease is not None and self.raylet.clients.owner(lease.client_id) is None:
            self._end(lease)

    def _not_free(self, lease: GivenLease) -> None:
        if self.given.get(lease.lease_id) is lease and not self.raylet.stopping:
            self.end(lease, OWNER_GONE)

    def end(self, lease: GivenLease, reason: str) -> None:
        """Ends the lease by killing its worker."""
        if lease.worker_id:
            self.pool.retire(lease.worker_id)
            self.raylet.processes.kill(lease.worker_id, reason)
        else:
            self._end(lease)

    def block(self, client: Client, blocked: bool) -> None:
        """A worker blocks in `get`, or resumes."""
        if not client.lease_id:
            return
        if blocked:
            self.scheduler.block(client.lease_id)
        elif client.lease_id not in self._suspended.lent:
            self.scheduler.unblock(client.lease_id)
        self.pool.block(client.worker_id, blocked)
        self.settle_soon()

    def owns(self, client: Client, message: WorkerOwns) -> None:
        """A worker reports whether it owns something that others need."""
        self.pool.owns(client.worker_id, message.owns)
        self.settle_soon()

    def keeps(self, client: Client, message: WorkerKeeps) -> None:
        """Ends the lease of a worker that stays only as an owner."""
        if client.lease_id in self.given:
            self.let_go(self.given[client.lease_id], client)
        client.running = KEEPING
        too_many = self.pool.keep(client.worker_id, self._now(), message.spare)
        if too_many is not None:
            link = self.raylet.clients.link_of(too_many)
            if link is not None:
                link.send(ExitWorker("too many workers stay for objects that perhaps nobody holds"))
        self.settle_soon()

    def holder_of(self, worker: Client) -> bytes:
        """The client that has leased this worker, or b''."""
        lease = self.given.get(worker.lease_id)
        return lease.client_id if lease is not None else b""

    def _excluded(self, client_id: bytes) -> tuple[bytes, ...]:
        """The workers that this client must not lease."""
        return (*self._above(client_id), *(x for x, owners in self._gone_owners.items() if client_id in owners))

    def _above(self, client_id: bytes) -> tuple[bytes, ...]:
        """The workers that must not run this client's tasks: itself and its chain of lease holders. Otherwise a task's
        crash would kill its owner."""
        found: list[bytes] = []
        while client_id not in found:
            client = self.raylet.clients.by_id.get(client_id)
            if client is None or client.driver:
                break
            found.append(client_id)
            actor = self.raylet.actors.in_worker(client_id)
            client_id = actor.owner if actor is not None else self.holder_of(client)
        return tuple(found)

    def task_name(self, worker: Client) -> str:
        """The worker's task name, according to its lease."""
        lease = self.given.get(worker.lease_id)
        owner = self.raylet.clients.owner(lease.client_id) if lease is not None else None
        return owner.class_names.get(lease.class_id, "") if owner is not None and lease is not None else ""

    # --- workers -----------------------------------------------------------------------------------------------------

    def worker_ready(self, client: Client) -> bool:
        """A worker has registered. False if it was not expected."""
        if not self.pool.registered(client.worker_id, self._now()):
            return False
        self.failing = []
        self.settle_soon()
        return True

    def worker_gone(self, worker_id: bytes, client: Client | None) -> bool:
        """Frees a dead worker's lease at once. True if repeated start failures should now be reported."""
        failing = self.pool.gone(worker_id, self._now())
        self._gone_owners.pop(worker_id, None)
        if client is not None and client.lease_id:
            lease = self.given.pop(client.lease_id, None)
            if lease is not None:
                self._announce_end(lease)
            self.scheduler.end_lease(client.lease_id)
            client.lease_id = 0
        if client is not None:
            self.raylet.setups.worker_gone(client)
        self.settle_soon()
        return failing

    def _announce_end(self, lease: GivenLease) -> None:
        """A lease has ended without being returned. This node may be unable to replace it, so the owner's node must
        divide the demand again."""
        self.raylet.visitors.lease_over(lease)
        self.raylet.cluster.dividing.ended_here(lease.client_id, lease.class_id)

    def start_failed(self, process: Process | None, error: str) -> None:
        """Tells drivers that workers keep dying before they register; they would otherwise hang silently."""
        became = "ended before they had registered" if process is not None else "could not be started"
        text = f"workers do not start: {FAILURES_MAX} in a row {became} ({error})"
        log.error("%s", text)
        self.failing = [text, *(f"    {line}" for line in (process.stderr_tail() if process is not None else ()))]
        self.raylet.logs.tell_all(self.failing)
        self.raylet.quarantine.begin(text)

    def assign(
        self,
        worker: Worker,
        client: Client,
        lease_id: int,
        num_cpus: float,
        environment: Environment | None,
        gpus: tuple[int, ...],
    ) -> bool:
        """Binds the worker to a lease, and to its job on first use. True if the caller must now wait for it to apply an
        environment (`setups.begin`)."""
        client.lease_id = lease_id
        client.since_ms = self._now()
        client.running = ""
        if client.job_id == worker.job_id:
            return False
        client.job_id = worker.job_id
        job = self.raylet.clients.jobs.get(worker.job_id)
        process = self.raylet.processes.by_id.get(worker.worker_id)
        if process is not None and process.logs is not None:
            process.logs.job_id = worker.job_id
        meaning = environment.meaning if environment is not None else ""
        assigned = WorkerAssigned(worker.job_id, environment=meaning, num_cpus=num_cpus)
        if job is not None:
            assigned.sys_path, assigned.cwd, assigned.namespace = job.sys_path, job.cwd, job.namespace
        if self.raylet.info.gpus.ids:
            assigned.gpu_variables, assigned.gpu_ids = self.raylet.info.gpus.shown(gpus)
        assigned.trace = worker.job_id in self.raylet.traces.jobs
        client.link.send(assigned)
        return bool(meaning)

    def released(self, worker_id: bytes) -> None:
        """Returns a worker to the pool, or ends it if its job finished while it was busy."""
        self.pool.release(worker_id, self._now())
        worker = self.pool.workers.get(worker_id)
        job = self.raylet.clients.jobs.get(worker.job_id) if worker is not None else None
        if job is not None and job.ended:
            self.kill_idle_of(job.job_id)

    def kill_idle_of(self, job_id: bytes) -> None:
        """Ends a finished job's idle workers. Busy ones end with their tasks' owners."""
        for worker in list(self.pool.workers.values()):
            busy = worker.state in (State.STARTING, State.BUSY) and not self.raylet.setups.is_for_nobody(worker)
            if worker.job_id == job_id and not busy:
                self.pool.retire(worker.worker_id)
                self.raylet.processes.kill(worker.worker_id, "its job is over")
        self.settle_soon()

    # --- scheduling pass ---------------------------------------------------------------------------------------------

    def settle_soon(self) -> None:
        """Schedules one pass at the end of this loop iteration."""
        if not self._settle_due:
            self._settle_due = True
            self.raylet.reactor.call_later(0, self._settle)

    def _now(self) -> float:
        return self.raylet.reactor.now_ms()

    def _settle(self) -> None:
        self._settle_due = False
        raylet = self.raylet
        if raylet.stopping:
            return
        if raylet.groups.bundles.returning:
            raylet.groups.settled()
        now_ms = self._now()
        pool, scheduler = self.pool, self.scheduler
        grants_max = UNSERVED_MAX - pool.requests if not raylet.draining.late else 0
        for grant in scheduler.dispatch(now_ms, grants_max):
            if isinstance(grant, Grant):
                owner = raylet.clients.owner(grant.client)
                retriable = owner is None or grant.class_id not in owner.not_retriable
                lease = GivenLease(grant.lease_id, grant.client, grant.class_id, grant.job_id, retriable)
                self.given[grant.lease_id] = lease
                lease.num_cpus = grant.resources.get("CPU", 0.0)
                lease.gpus = grant.gpus
                lease.environment = raylet.setups.of_class(grant.client, grant.class_id)
                key = key_of(lease.environment, grant.gpus)
                pool.request(grant.lease_id, grant.job_id, environment=key, but=self._excluded(grant.client))
            elif type(grant.token) is BundleToken:
                raylet.groups.granted(grant.token, grant.lease_id)
            else:
                raylet.actors.granted(grant.token, grant.lease_id, grant.gpus)
        for token, worker in pool.match():
            self._serve(token, worker)
        self._fork(now_ms)
        for found in scheduler.infeasible():
            if isinstance(found, DedicatedInfeasible):
                if type(found.token) is BundleToken:
                    raylet.groups.infeasible(found.token, found.missing)
                else:
                    raylet.actors.infeasible(found.token, found.missing)
                continue
            missing = raylet.cluster.dividing.missing(found.resources) or found.missing
            self.infeasible[found.client, found.class_id] = missing
            link = raylet.clients.link_of(found.client)
            if link is not None:
                link.send(LeaseInfeasible(found.class_id, missing))
        if scheduler.waiting:
            for reclaim in scheduler.reclaims(now_ms):
                link = raylet.clients.link_of(reclaim.client)
                if link is not None:
                    link.send(LeaseReclaim(reclaim.lease_id or 0))
        self._look_again(now_ms)
        raylet.cluster.dividing.settled()
        raylet.visitors.load_changed()
        self.on_settled()

    def _look_again(self, now_ms: float) -> None:
        retry_ms = self.pool.retry_in_ms(now_ms)
        if (self.scheduler.waiting or retry_ms is not None) and self._timer is None:
            delay_ms = LOOK_AGAIN_MS if self.scheduler.waiting or retry_ms is None else retry_ms
            self._timer = self.raylet.reactor.call_later(delay_ms, self._again)

    def _again(self) -> None:
        self._timer = None
        self.settle_soon()

    def _serve(self, token: Hashable, worker: Worker) -> None:
        client = self.raylet.clients.by_id.get(worker.worker_id)
        if not isinstance(token, int):
            assert client is not None
            self.raylet.actors.served(token, worker, client)
            return
        lease = self.given[token]
        owner = self.raylet.clients.owner(lease.client_id)
        assert client is not None and owner is not None  # both leave the pool and the table when their links close
        lease.worker_id = worker.worker_id
        environment = lease.environment
        if self.assign(worker, client, lease.lease_id, lease.num_cpus, environment, lease.gpus):
            assert environment is not None
            self.raylet.setups.begin(client, environment, lambda error: self._set_up(lease, client, error), lease)
        else:
            self._grant(lease, client, owner)

    def _grant(self, lease: GivenLease, client: Client, owner: Client) -> None:
        traces = self.raylet.traces
        if traces.jobs:
            to = short(owner.worker_id)
            traces.note(lease.job_id, "lease_granted", lease=lease.lease_id, to=to, worker=client.pid)
        owner.link.send(
            LeaseGranted(
                lease.class_id,
                lease.lease_id,
                client.worker_id,
                client.endpoint,
                self.raylet.node_id,
                client.pid,
                lease.class_id in owner.once,
            )
        )

    def _set_up(self, lease: GivenLease, client: Client, error: str) -> None:
        """A leased worker has applied its environment, or failed to."""
        owner = self.raylet.clients.owner(lease.client_id)
        if error:
            self.withdraw(lease.client_id, lease.class_id)
            if owner is not None:
                failed = LeaseEnvironmentFailed(lease.class_id, error)
                self.raylet.cluster.dividing.environment_failed(self.raylet.node_id, owner, failed)
        elif owner is not None and self.given.get(lease.lease_id) is lease:
            self._grant(lease, client, owner)

    def let_go(self, lease: GivenLease, client: Client) -> None:
        """Frees a lease's resources while its worker continues, as an owner or applying its environment."""
        del self.given[lease.lease_id]
        self.scheduler.end_lease(lease.lease_id)
        self._announce_end(lease)
        client.lease_id = 0

    def set_up_for_nobody(self, worker_id: bytes, error: str) -> None:
        """The worker of a lease freed by `let_go` is ready and idle, or has failed and is being killed."""
        if not error:
            self.released(worker_id)
            self.settle_soon()

    def withdraw(self, client_id: bytes, class_id: int) -> None:
        """Stops granting this class until new demand arrives."""
        self.scheduler.set_demand(client_id, class_id, 0)
        for lease in list(self.given.values()):
            if not lease.worker_id and (lease.client_id, lease.class_id) == (client_id, class_id):
                self._end(lease)
        self.settle_soon()

    def _fork(self, now_ms: float) -> None:
        processes = self.raylet.processes
        if not processes.forker.running or (self.raylet.draining.on and not self.pool.requests):
            return  # the fork server's death and restart trigger another pass
        for _ in range(self.pool.forks(now_ms)):
            worker_id = self.raylet.reactor.draw(WORKER_ID_BYTES)
            self.pool.started(worker_id, now_ms)
            error = processes.fork(worker_id)
            if error:
                self.raylet.fork_failed(worker_id, error)
                return

    def _end(self, lease: GivenLease) -> None:
        del self.given[lease.lease_id]
        self.scheduler.end_lease(lease.lease_id)
        if lease.worker_id:
            worker = self.raylet.clients.by_id.get(lease.worker_id)
            if worker is not None:
                worker.lease_id = 0
                worker.running = ""
            self.released(lease.worker_id)
        else:
            self.pool.cancel(lease.lease_id)
        self.settle_soon()

    # --- housekeeping ------------------------------------------------------------------------------------------------

    def tidy(self, now_ms: float) -> None:
        """Periodically asks long-idle workers to exit, and kills those that fail to register."""
        for worker_id in self.pool.expire(now_ms):
            link = self.raylet.clients.link_of(worker_id)
            if link is not None:
                link.send(ExitWorker(IDLE_EXIT))
        for worker_id in self.pool.late(now_ms, START_TIMEOUT_MS):
            self.raylet.processes.kill(worker_id, f"it did not register within {START_TIMEOUT_MS / 1000:.0f} s")
