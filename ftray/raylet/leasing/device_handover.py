"""Delays a task or actor until the processes that had its accelerators have ended, and ends those that are idle.

Role: shell around `scheduling/device_holders.py`, under the reactor's lock. Every lease passes `admit` before its
worker is told of its devices, so it does not matter how the previous lease has ended. A worker has ended when it is
reaped and its process group is empty.

A worker cannot end before the tasks that it has submitted. While leases wait for it, a survey repeatedly finds what
these tasks need. The leases lend their CPUs, and share the device if that is not enough (`scheduling/needs.py`).
The tasks may also wait for the leases through a file or a queue, so the device is shared after a stall too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Mapping
from functools import partial

import msgspec

from ftray.base import system
from ftray.base.holds import Stall, StallTimeout
from ftray.base.wire.messages import DEVICES_WANTED, ExitWorker
from ftray.base.wire.reactor import Alarm, Reactor
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.scheduling.device_holders import DeviceHolders, Holder, Stage
from ftray.raylet.scheduling.leases import DemandRow, LeaseRow, LeaseScheduler
from ftray.raylet.scheduling.needs import Need, Supply, blocked_resource, names_in
from ftray.raylet.scheduling.resources import GPU
from ftray.raylet.workers.pool import State, WorkerPool
from ftray.raylet.workers.processes import Process, Processes

log = logging.getLogger("ftray.raylet")

GROUP_POLL_MS = 10.0
SEARCH_MS = 100.0
SEARCH_SHARE = 0.1
"""The pause between two searches grows by this share of the wait so far, up to `SEARCH_MAX_MS`."""
SEARCH_MAX_MS = 2_000.0
WARN_AFTER_MS = 10_000.0
WARN_INTERVAL_MS = 60_000.0
SHARED = (
    "Worker pid {pid} now shares its accelerators with another process, and may still have memory on them. It cannot "
    "exit before the tasks that it has submitted, and these {why}. To avoid this, submit them from a task without "
    "accelerators."
)
WAITING = (
    "A task or actor has waited {seconds:.0f} s for the accelerators of worker pid {pid}, which cannot exit before "
    "{name} has ended. Submit such work from a task without accelerators, or set FTRAY_WAIT_FOR_DEVICES=0 to let "
    "processes share them."
)


class _Waiter(msgspec.Struct):
    """A lease that waits for its devices."""

    since_ms: float
    stall: Stall
    retry: Callable[[], None] | None = None
    """Requests its worker again. None while that request is under way."""
    holders: list[Holder] = []
    shares_with: list[Holder] = []


class DeviceHandover:
    def __init__(
        self,
        reactor: Reactor,
        node_id: bytes,
        clients: Clients,
        processes: Processes,
        pool: WorkerPool,
        scheduler: LeaseScheduler,
        dispatch_soon: Callable[[], None],
    ) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._clients = clients
        self._processes = processes
        self._pool = pool
        self._scheduler = scheduler
        self._dispatch_soon = dispatch_soon
        self._holders = DeviceHolders()
        self._waiting: dict[int, _Waiter] = {}
        self._warned_ms: dict[tuple[bytes, str], float] = {}
        self.on_warning: Event[[bytes, list[str]]] = Event()
        """The id of a job, and lines for its driver."""
        self.on_search_due: Event[[bytes, Callable[[Mapping[object, Need] | None, str], None]]] = Event()
        """The id of a worker, and a function that takes its needs and the name of one of its tasks."""
        self._search_later = Alarm(reactor, self._search)
        self._poll_groups = Alarm(reactor, self._release_ended)
        scheduler.occupied_gpus = self._occupied_gpus

    def admit(self, lease_id: int, worker: Client, owners: Container[bytes], retry: Callable[[], None]) -> bool:
        """Whether the lease may start on this worker. If not, the worker returns to the pool, and `retry` is called
        later. `owners` cannot exit before the lease's work is done, so it does not wait for them."""
        parts = self._scheduler.accelerators.parts(lease_id)
        if not parts or not self._reactor.config.wait_for_devices:
            return True
        new = Holder(worker.pid, worker.worker_id, lease_id, parts)
        now_ms = self._reactor.now_ms()
        waiter = self._waiting.setdefault(lease_id, _Waiter(now_ms, Stall()))

        def may_stay(holder: Holder) -> bool:
            return holder in waiter.shares_with or self._scheduler.runs([holder.lease_id])

        former = self._holders.in_the_way(new, lambda x: may_stay(x) or x.worker_id in owners)
        if not former:
            for holder in self._holders.in_the_way(new, may_stay):
                self._warn(holder, SHARED, why="need them")
            del self._waiting[lease_id]
            self._scheduler.unblock(lease_id)
            self._holders.by_pid[new.pid] = new
            return True
        for holder in former:
            # The pool may have matched a BUSY one with another lease in this same pass.
            if holder.stage is Stage.SERVING and self._state_of(holder) is not State.BUSY:
                self._holders.move(holder, Stage.EXITING, now_ms)
                if self._state_of(holder) is not State.KEEPING:
                    self._pool.retire(holder.worker_id)
                self._clients.send(holder.worker_id, ExitWorker(DEVICES_WANTED))
        self._pool.release(worker.worker_id, now_ms)
        waiter.retry = retry
        waiter.holders = former
        self._search_later.set(SEARCH_MS)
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
                self._poll_groups.set(GROUP_POLL_MS)

    def tidy(self, now_ms: float) -> None:
        """Periodically enforces the time limits."""
        self._warned_ms = {key: at_ms for key, at_ms in self._warned_ms.items() if now_ms < at_ms + WARN_INTERVAL_MS}
        for holder in self._holders.by_pid.values():
            client = self._clients.by_id.get(holder.worker_id)
            if holder.stage is Stage.SERVING and client is not None and client.exit_reason is not None:
                self._holders.move(holder, Stage.EXITING, now_ms)
        for holder in self._holders.expire(now_ms, self._stays_as_owner):
            if holder.stage is Stage.KILLED:
                self._processes.kill(holder.worker_id, "it held an accelerator, and did not exit in time")
            else:
                log.warning("worker pid %d was killed, but has not ended; its accelerators are reused", holder.pid)
        self._retry()

    def _state_of(self, holder: Holder) -> State | None:
        worker = self._pool.workers.get(holder.worker_id)
        return None if worker is None else worker.state

    def _stays_as_owner(self, holder: Holder) -> bool:
        client = self._clients.by_id.get(holder.worker_id)
        return client is not None and client.exit_reason is None and self._state_of(holder) is State.KEEPING

    def _occupied_gpus(self) -> set[int]:
        staying = filter(self._stays_as_owner, self._holders.by_pid.values())
        return {number for holder in staying for kind, number in holder.parts if kind == GPU}

    def _retry(self) -> None:
        for lease_id, waiter in list(self._waiting.items()):
            retry, waiter.retry = waiter.retry, None
            if not self._scheduler.runs([lease_id]):
                del self._waiting[lease_id]
            elif retry is not None:
                retry()
                self._dispatch_soon()

    # --- holders with unfinished tasks -------------------------------------------------------------------------------

    def _search(self) -> None:
        if not self._waiting:
            return
        for waiter in self._waiting.values():
            for holder in waiter.holders:
                if not holder.is_searching and self._stays_as_owner(holder):
                    holder.is_searching = True
                    self.on_search_due.emit(holder.worker_id, partial(self._on_needs, holder))
        waited_ms = self._reactor.now_ms() - max(x.since_ms for x in self._waiting.values())
        self._search_later.set(min(SEARCH_MS + waited_ms * SEARCH_SHARE, SEARCH_MAX_MS))

    def _on_needs(self, holder: Holder, found: Mapping[object, Need] | None, name: str) -> None:
        """A need counts only if two searches in a row have found it, since all work is queued for a moment."""
        holder.is_searching = False
        if found is None or self._holders.by_pid.get(holder.pid) is not holder:
            return
        needs = [need for key, need in found.items() if key in holder.need_keys]
        holder.need_keys = set(found)
        waiters = [x for key, x in self._waiting.items() if holder in x.holders and self._scheduler.runs([key])]
        if not waiters:
            return
        for lease_id in self._waiting:
            self._scheduler.block(lease_id)
        self._dispatch_soon()
        waited_ms = self._reactor.now_ms() - min(x.since_ms for x in waiters)
        why = self._dependency(holder, needs)
        timeout_ms = StallTimeout.DEVICE_IN_USE * self._reactor.config.stall_after_ms
        if not why and any(x.stall.is_due(self._reactor.now_ms(), timeout_ms) for x in waiters):
            why = f"have not ended in {waited_ms / 1000:.0f} s, so they may be waiting for that process"
        if why:
            self._warn(holder, SHARED, why=why)
            for waiter in waiters:
                waiter.shares_with.append(holder)
            self._retry()
        elif waited_ms >= WARN_AFTER_MS:
            self._warn(holder, WAITING, seconds=waited_ms / 1000, name=name)

    def _dependency(self, holder: Holder, needs: list[Need]) -> str:
        """Why the holder's tasks depend on the waiting leases, or ''."""
        scheduler = self._scheduler
        kinds = {kind for kind, _ in holder.parts}
        reserved = {name for x in scheduler.leases() if x.lease_id in self._waiting for name in names_in(x.resources)}
        supply = Supply(kinds, reserved, scheduler.available, scheduler.runs_tasks)
        # An actor that has a node may itself have taken the resources that look short.
        queued_here = [x.resources for x in scheduler.demands() if x.token is not None]
        wanted = [x for x, node_id in needs if not node_id or x in queued_here or names_in(x) & kinds]
        if name := blocked_resource(wanted, supply):
            return f"wait for the resource {name}"
        if any(self._may_await_devices(node_id, kinds) for _, node_id in needs if node_id):
            return "wait for an actor whose constructor may need them"
        return ""

    def _may_await_devices(self, node_id: bytes, kinds: set[str]) -> bool:
        """Whether a constructor on that node may be waiting for a device of this one."""
        if node_id == self._node_id:
            return any(worker.blocked and worker.dedicated for worker in self._pool.workers.values())
        rows: list[DemandRow | LeaseRow] = [*self._scheduler.demands()]
        rows += [x for x in self._scheduler.leases() if x.lease_id in self._waiting]
        clients = set(self._clients.on_node(node_id))
        return any(x.token is not None or x.client in clients for x in rows if names_in(x.resources) & kinds)

    def _warn(self, holder: Holder, template: str, **fields: object) -> None:
        client = self._clients.by_id.get(holder.worker_id)
        if client is not None and (client.job_id, template) not in self._warned_ms:
            self._warned_ms[client.job_id, template] = self._reactor.now_ms()
            text = template.format(pid=holder.pid, **fields)
            log.warning("%s", text)
            self.on_warning.emit(client.job_id, [text])
