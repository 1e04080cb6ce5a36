"""Delays a task or actor until the processes that had its accelerators have ended, and ends those that are idle.

Role: shell around `scheduling/device_holders.py`, under the reactor's lock. Every lease passes `admit` before its
worker is told of its devices, so it does not matter how the previous lease has ended. A worker has ended when it is
reaped and its process group is empty.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container

from ftray import system
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Debounced
from ftray.raylet.workers.pool import State, WorkerPool
from ftray.raylet.workers.processes import Process, Processes
from ftray.scheduling.device_holders import DeviceHolders, Holder, Stage
from ftray.scheduling.leases import LeaseScheduler
from ftray.wire.messages import DEVICES_WANTED, ExitWorker
from ftray.wire.reactor import Reactor

log = logging.getLogger("ftray.raylet")

GROUP_POLL_MS = 10.0


class DeviceHandover:
    def __init__(
        self, reactor: Reactor, clients: Clients, processes: Processes, pool: WorkerPool, scheduler: LeaseScheduler,
        dispatch_soon: Callable[[], None],
    ) -> None:  # fmt: skip
        self._reactor = reactor
        self._clients = clients
        self._processes = processes
        self._pool = pool
        self._scheduler = scheduler
        self._dispatch_soon = dispatch_soon
        self._holders = DeviceHolders()
        self._waiting: dict[int, Callable[[], None]] = {}
        """By lease: the function that requests its worker again."""
        self._poll_groups = Debounced(reactor, self._release_ended)

    def admit(self, lease_id: int, worker: Client, owners: Container[bytes], retry: Callable[[], None]) -> bool:
        """Whether the lease may start on this worker. If not, the worker returns to the pool, and `retry` is called
        later. `owners` cannot exit before the lease's work is done, so it does not wait for them."""
        parts = self._scheduler.device_parts(lease_id)
        if not parts:
            return True
        new = Holder(worker.pid, worker.worker_id, lease_id, parts)
        former = self._holders.in_the_way(new, lambda x: x.worker_id in owners or self._scheduler.runs([x.lease_id]))
        if not former:
            self._holders.by_pid[new.pid] = new
            return True
        now_ms = self._reactor.now_ms()
        for holder in former:
            # The pool may have matched a BUSY one with another lease in this same pass.
            if holder.stage is Stage.SERVING and self._state_of(holder) is not State.BUSY:
                self._holders.move(holder, Stage.EXITING, now_ms)
                if self._state_of(holder) is not State.KEEPING:
                    self._pool.retire(holder.worker_id)
                self._clients.send(holder.worker_id, ExitWorker(DEVICES_WANTED))
        self._pool.release(worker.worker_id, now_ms)
        self._waiting[lease_id] = retry
        self._dispatch_soon()
        return False

    def release(self, pid: int) -> None:
        """Stops waiting for a process."""
        if (holder := self._holders.by_pid.get(pid)) is not None:
            self._holders.move(holder, Stage.RELEASED, self._reactor.now_ms())
            self._retry()

    def on_process_exit(self, process: Process) -> None:
        if (holder := self._holders.by_pid.get(process.pid)) is not None:
            holder.worker_id = b""
            self._holders.move(holder, Stage.KILLED, self._reactor.now_ms())
            self._release_ended()

    def _release_ended(self) -> None:
        for holder in [each for each in self._holders.by_pid.values() if not each.worker_id]:
            try:
                system.killpg(holder.pid, 0)
            except OSError:
                self.release(holder.pid)
            else:
                self._poll_groups.schedule(GROUP_POLL_MS)

    def tidy(self, now_ms: float) -> None:
        """Periodically enforces the time limits."""
        for holder in self._holders.by_pid.values():
            client = self._clients.by_id.get(holder.worker_id)
            if holder.stage is Stage.SERVING and client is not None and client.exit_reason is not None:
                self._holders.move(holder, Stage.EXITING, now_ms)
        for holder in self._holders.expire(now_ms, lambda each: self._state_of(each) is State.KEEPING):
            if holder.stage is Stage.KILLED:
                self._processes.kill(holder.worker_id, "it held an accelerator, and did not exit in time")
            else:
                log.warning("worker pid %d has not ended, so other work now shares its accelerators", holder.pid)
        self._retry()

    def _state_of(self, holder: Holder) -> State | None:
        worker = self._pool.workers.get(holder.worker_id)
        return None if worker is None else worker.state

    def _retry(self) -> None:
        for lease_id in list(self._waiting):
            retry = self._waiting.pop(lease_id)
            if self._scheduler.runs([lease_id]):
                retry()
                self._dispatch_soon()
