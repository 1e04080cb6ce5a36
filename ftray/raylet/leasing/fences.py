"""Fences leases for their owners, and revokes the idle leases of owners that do not respond.

Role: shell around the workers' scoreboards (`store/scoreboard.py`), under the reactor's lock. `task_lease.py` has the
stages of a lease, and `owner/shell/submission/fences.py` the owner's side.

Rules:
- An owner returns idle leases as soon as it is asked. So a lease that stays idle for `IDLE_MS`, while another client
  waits for one of its resources, is revoked. The node grants that owner nothing until it responds.
- A revoked lease loses its resources but keeps its worker, which may have replies that the owner has not read. A worker
  with accelerators exits once it has written them, because the next lease must wait for that.
- The worker of a fenced lease may be stuck, so it returns to the pool only when it has answered.
- The patience with an owner doubles whenever it loses a lease that it has not used. It may only be far away.

Rejected: lending the CPU without a fence (the owner would resume on CPUs that others use, and other resources cannot be
lent); killing the worker (it may own objects).
"""

from __future__ import annotations

from ftray.base.wire.fence_messages import FenceLease, LeaseFenced, LeaseSettled, SettleLease
from ftray.base.wire.messages import DEVICES_WANTED, ExitWorker
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Periodic
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.task_lease import Stage, TaskLease
from ftray.raylet.workers.processes import Processes

CHECK_MS = 125.0
IDLE_MS = 500.0
DOUBLINGS_MAX = 16


class LeaseFences:
    def __init__(self, reactor: Reactor, clients: Clients, processes: Processes, leases: Leases) -> None:
        self._reactor = reactor
        self._clients = clients
        self._processes = processes
        self._leases = leases
        self._scheduler = leases.scheduler
        self._checks = Periodic(reactor, self._revoke_idle, lambda: leases.scheduler.waiting)

    def on_granting(self, lease: TaskLease) -> None:
        """Permits the lease's tasks, before its owner hears of it."""
        if self._reactor.config.fence_leases:
            lease.scoreboard = self._processes.scoreboard_of(lease.worker_id)
            if lease.scoreboard is not None:
                lease.scoreboard.permit(lease.lease_id)

    def on_request(self, client: Client, message: FenceLease) -> None:
        lease = self._leases.by_id.get(message.lease_id)
        if lease is None or lease.scoreboard is None or lease.client_id != client.worker_id:
            client.link.send(LeaseFenced(message.request, message.lease_id))
            return
        reading, replies = lease.scoreboard.fence(lease.lease_id)
        report = LeaseFenced(message.request, lease.lease_id, reading.started, was_idle=reading.is_idle)
        client.link.send(report, replies)
        if lease.stage is Stage.OPEN:
            lease.move(Stage.FENCED)
        elif lease.stage is Stage.REVOKED:
            lease.move(Stage.ACKNOWLEDGED)
            self._review_demand(lease.client_id)

    def on_lease_lost(self, lease: TaskLease) -> None:
        """Sends the scoreboard unasked, so that the owner has it before the lease that replaces this one."""
        if lease.scoreboard is not None and lease.stage is not Stage.RETURNED:
            reading, replies = lease.scoreboard.fence(lease.lease_id)
            if (owner := self._clients.owner(lease.client_id)) is not None:
                owner.link.send(LeaseFenced(0, lease.lease_id, reading.started, has_ended=True), replies)
        self.on_lease_ended(lease)

    def on_lease_ended(self, lease: TaskLease) -> None:
        if lease.stage is Stage.REVOKED:
            self._review_demand(lease.client_id)

    def on_returned(self, lease: TaskLease) -> None:
        if lease.stage is not Stage.OPEN:
            lease.move(Stage.RETURNED)
            self._scheduler.end_lease(lease.lease_id)
            self._review_demand(lease.client_id)
            self._clients.send(lease.worker_id, SettleLease(lease.lease_id))

    def on_settled(self, worker: Client, message: LeaseSettled) -> None:
        lease = self._leases.by_id.get(message.lease_id)
        if lease is None or lease.worker_id != worker.worker_id:
            return
        if lease.stage is Stage.RETURNED:
            self._leases.end(lease)
        elif lease.stage in (Stage.REVOKED, Stage.ACKNOWLEDGED):
            self._leases.pool.retire(worker.worker_id)
            worker.link.send(ExitWorker(DEVICES_WANTED))

    # --- revoking idle leases ----------------------------------------------------------------------------------------

    def on_dispatched(self) -> None:
        if self._scheduler.waiting and self._leases.by_id:
            self._checks.start(CHECK_MS)

    def _revoke_idle(self) -> None:
        idle = [lease for lease in self._leases.by_id.values() if self._has_stayed_idle(lease)]
        if not idle:
            return
        total = self._scheduler.total
        waiters = [
            row
            for row in self._scheduler.demands()
            if row.want > row.held and all(amount <= total.get(name, 0.0) for name, amount in row.resources.items())
        ]
        held = {row.lease_id: row.resources.keys() for row in self._scheduler.leases()}
        for lease in idle:
            if any(row.client != lease.client_id and held[lease.lease_id] & row.resources.keys() for row in waiters):
                self._revoke(lease)

    def _has_stayed_idle(self, lease: TaskLease) -> bool:
        """Counts checks and not time, so that a pause of the whole machine does not count."""
        owner = self._clients.owner(lease.client_id)
        if lease.scoreboard is None or owner is None or lease.stage not in (Stage.OPEN, Stage.FENCED):
            return False
        reading = lease.scoreboard.read(lease.lease_id)
        is_unchanged = reading.is_idle and reading.started == lease.seen_started
        if reading.started and not lease.seen_started:
            owner.unused_revocations = 0
        lease.idle_checks = lease.idle_checks + 1 if is_unchanged else 0
        lease.seen_started = reading.started
        doublings = 0 if self._is_silent(owner.worker_id) else min(owner.unused_revocations, DOUBLINGS_MAX)
        return lease.idle_checks * CHECK_MS >= IDLE_MS * (1 << doublings)

    def _revoke(self, lease: TaskLease) -> None:
        owner = self._clients.owner(lease.client_id)
        assert owner is not None
        assert lease.scoreboard is not None
        reading, replies = lease.scoreboard.fence(lease.lease_id)
        owner.link.send(LeaseFenced(0, lease.lease_id, reading.started, is_revoked=reading.is_idle), replies)
        if lease.stage is Stage.OPEN:
            lease.move(Stage.FENCED)
        if not reading.is_idle:
            return  # A task has started since the check, and keeps the resources.
        if not reading.started and not self._is_silent(owner.worker_id):
            owner.unused_revocations += 1
        if self._leases.has_devices(lease.lease_id, lease.gpus):
            self._clients.send(lease.worker_id, SettleLease(lease.lease_id))
        lease.move(Stage.REVOKED)
        self._scheduler.revoke(lease.lease_id)
        self._review_demand(lease.client_id)

    def _is_silent(self, owner_id: bytes) -> bool:
        return owner_id in self._leases.suspended.silent

    def _review_demand(self, owner_id: bytes) -> None:
        """An owner's demand is set aside while it has a revoked lease that it may not know of."""
        leases = self._leases.by_id.values()
        self._leases.set_silent(owner_id, any(x.client_id == owner_id and x.stage is Stage.REVOKED for x in leases))
