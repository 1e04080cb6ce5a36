"""The memory monitor: kills a worker before the kernel's OOM killer picks a process.

Role: shell, under the reactor's lock. It polls memory usage every `memory_monitor_period_ms`: four times as often near
the threshold, a quarter as often far from it. `memory/logic/victims.py` decides whether to kill, and which worker.
While hungry tasks run or wait, it polls at the highest rate, so that `heap_watch.py` sees their peaks. Where the
kernel would kill the whole node (`memory.oom.group`), it polls a node with work before the free memory can be used up,
and suspends its victim until the kill.

Rules: the task's owner is notified first (`WorkerKillNotice`) and acknowledges, so it charges a separate retry budget
(`task_oom_retries`) instead of assuming a crash. The monitor waits at most `ACK_WAIT_MS` for that. It kills one worker
at a time, after stopping the library servers, and keeps polling after a failed reading.

Rejected: leaving it to the kernel (it kills the largest process, as likely a driver or the node as a worker, and
reports no reason).
"""

from __future__ import annotations

import contextlib
import logging
import signal

from ftray.base import system
from ftray.base.ids import short
from ftray.base.wire.messages import WorkerKillAck, WorkerKillNotice
from ftray.base.wire.reactor import Alarm, Reactor
from ftray.raylet.base.clients import Client, Clients, KillCause
from ftray.raylet.base.events import Event
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.task_lease import TaskLease
from ftray.raylet.leasing.worker_supervisor import WorkerSupervisor
from ftray.raylet.memory.logic.victims import Candidate, Usage, choose, explain, is_short, safe_pause_ms
from ftray.raylet.memory.node.heap_watch import HeapWatch
from ftray.raylet.memory.usage import MemoryGauge
from ftray.raylet.workers.pool import State
from ftray.raylet.workers.processes import Process, Processes

log = logging.getLogger("ftray.raylet")

ACK_WAIT_MS = 100
NEAR_PERCENT = 10.0
"""Within this distance of the threshold, polls are four times as frequent."""
FAR_PERCENT = 30.0
"""Beyond this distance, polls are a quarter as frequent, to keep an idle node idle."""


class MemoryMonitor:
    def __init__(
        self,
        reactor: Reactor,
        clients: Clients,
        processes: Processes,
        leases: Leases,
        actors: Actors,
        supervisor: WorkerSupervisor,
    ) -> None:
        self._reactor = reactor
        self._clients = clients
        self._processes = processes
        self._leases = leases
        self._actors = actors
        self._supervisor = supervisor
        self.on_acknowledged: Event[[bytes]] = Event()
        """The lease owner of this worker expects its end."""
        self._gauge = MemoryGauge(0)
        self.on_measured: Event[[int, int]] = Event()
        """The pid of a leased worker, and its size with its subprocesses. Subscribers may raise OSError."""
        self.subprocesses = self._gauge.trees.subprocesses
        self.heap = HeapWatch(clients, leases, self._measure, lambda: bool(reactor.config.admit_by_memory))
        self._extra_poll = Alarm(reactor, self._poll_again)
        self._guard_poll = Alarm(reactor, self._poll_again)
        self._preloaded: set[int] = set()
        self._victim: Process | None = None
        """The process that was last killed. Its id would not do, because a successor inherits that."""
        self._reason = ""
        self._nothing_to_kill = False
        self._read_failed = False
        self.kills = 0
        self.last: Usage | None = None

    def start(self, periods: float = 1.0) -> None:
        """Polls from now on. The setting is read each time, since a node adopts the cluster's when it joins."""
        if period_ms := self._reactor.config.memory_monitor_period_ms:
            self._reactor.call_later(periods * period_ms, self._poll_regularly)

    def _poll_regularly(self) -> None:
        periods = 1.0
        try:
            periods = self.poll()
        finally:
            self.start(periods)

    def poll(self) -> float:
        """Acts if memory is short. Returns the number of periods until the next poll."""
        try:
            periods = self._check() if self._reactor.config.memory_monitor_period_ms else 1.0
        except OSError as error:  # e.g. out of descriptors; the next poll may succeed
            if not self._read_failed:
                log.error("cannot read the memory usage, and will retry: %s", error)
            self._read_failed = True
            return 1.0
        self._read_failed = False
        return periods

    def on_lease_sent(self, lease: TaskLease, worker: Client) -> None:
        if self._reactor.config.memory_monitor_period_ms:
            self.heap.begin(lease, worker)
            if lease.heap_bytes or self._leases.scheduler.blocked_limit.is_large:
                self._poll_soon()
            if self._gauge.dies_whole:
                self._poll_before_limit()

    def spare_bytes(self) -> int | None:
        """How far the last reading was below the threshold."""
        share = self._reactor.config.memory_threshold_percent / 100
        return min((int(each.limit_bytes * share) - each.used_bytes for each in self._gauge.readings), default=None)

    def find_subprocesses(self) -> None:
        """Updates `subprocesses` now. Raises OSError."""
        self._gauge.trees.refresh(self._list_processes())

    def size_of(self, pid: int) -> int:
        """The private memory of a worker and its subprocesses, by which a victim is chosen. Raises OSError."""
        trees = self._gauge.trees
        return trees.share_of(pid) if pid in self._preloaded else trees.size_of(pid)

    def _measure(self, pid: int) -> int:
        size = self._gauge.trees.size_of(pid)
        self.on_measured.emit(pid, size)
        return size

    def _list_processes(self) -> dict[int, None]:
        """The pids of the workers and library servers. It also notes which of them share libraries."""
        servers = self._leases.preloading.pids.values()
        processes = [x for x in self._processes.by_id.values() if x.pid]
        self._preloaded = {*servers, *(process.pid for process in processes if process.server_id)}
        return dict.fromkeys((*(process.pid for process in processes), *servers))

    def _poll_soon(self) -> None:
        self._extra_poll.set(self._reactor.config.memory_monitor_period_ms / 4)

    def _poll_before_limit(self) -> None:
        self._guard_poll.set(safe_pause_ms(self._gauge.readings) if self._gauge.readings else 0.0)

    def _poll_again(self) -> None:
        self.poll()

    def _check(self) -> float:
        self._gauge.limit_bytes = self._reactor.config.memory_limit_bytes
        preloading = self._leases.preloading
        pids = self._list_processes()
        usage = self.last = self._gauge.read(pids, self._preloaded)
        threshold = self._reactor.config.memory_threshold_percent
        if self._leases.by_id or is_short(usage, threshold):
            self._gauge.trees.refresh(pids)
        self.heap.update(self.spare_bytes() or 0)
        if self._victim is not None and self._processes.by_id.get(self._victim.worker_id) is not self._victim:
            self._victim = None
        if self._victim is None and is_short(usage, threshold) and not preloading.free_memory():
            self._kill_one(usage, threshold)
        if self._gauge.dies_whole and (self._leases.by_id or self._actors.hosted):
            self._poll_before_limit()
        if self._leases.scheduler.needs_memory_readings:
            self._poll_soon()
            return 1.0
        if is_short(usage, threshold - NEAR_PERCENT):
            return 0.25
        return 1.0 if is_short(usage, threshold - FAR_PERCENT) else 4.0

    def _candidates(self) -> list[Candidate]:
        found = []
        for worker in self._leases.pool.workers.values():
            client = self._clients.by_id.get(worker.worker_id)
            if client is None:
                continue
            actor = self._actors.in_worker(worker.worker_id)
            lease = self._leases.by_id.get(client.lease_id)
            idle = worker.state is not State.BUSY
            retriable = actor.restartable if actor is not None else lease is not None and lease.retriable
            found.append(
                Candidate(
                    worker.worker_id,
                    client.pid,
                    "" if idle else self._supervisor.activity(client),
                    client.since_ms,
                    retriable,
                    idle,
                    self.size_of(client.pid),
                    worker.owns or worker.state is State.KEEPING,
                )
            )
        return found

    def _kill_one(self, usage: Usage, threshold: float) -> None:
        candidates = self._candidates()
        victim = choose(candidates)
        if victim is None:
            if not self._nothing_to_kill:
                log.error("memory is low, but there is no worker to kill: drivers or other programs use it")
            self._nothing_to_kill = True
            return
        self._nothing_to_kill = False
        reason = explain(usage, threshold, victim, candidates)
        self._victim = self._processes.by_id.get(victim.worker_id)
        self._reason = reason
        self.kills += 1
        self._leases.pool.retire(victim.worker_id)  # If its lease ends before the kill, it must not get another.
        self._leases.scheduler.heap.on_kill()
        log.warning("worker pid %d (%s): %s", victim.pid, victim.what or "idle", reason)
        client = self._clients.by_id[victim.worker_id]
        owner = self._clients.owner(self._leases.holder_of(client))
        if owner is None:
            self._kill(victim.worker_id)
            return
        size = self.heap.hungry_bytes(self._leases.by_id[client.lease_id])
        if self._gauge.dies_whole:  # It must not grow while its owner answers.
            with contextlib.suppress(ProcessLookupError):
                system.kill(victim.pid, signal.SIGSTOP)
        owner.link.send(WorkerKillNotice(victim.worker_id, reason, heap_bytes=size))
        self._reactor.call_later(ACK_WAIT_MS, lambda: self._kill(victim.worker_id))

    def on_kill_acknowledged(self, client: Client, message: WorkerKillAck) -> None:
        worker = self._clients.by_id.get(message.worker_id)
        if worker is not None and self._leases.holder_of(worker) not in (client.worker_id, b""):
            log.warning("client %s acknowledges the kill of a worker that it has not leased", short(client.worker_id))
            return
        self.on_acknowledged.emit(message.worker_id)
        self._kill(message.worker_id)

    def _kill(self, worker_id: bytes) -> None:
        if (process := self._victim) is not None and self._processes.by_id.get(worker_id) is process:
            self._processes.kill(worker_id, self._reason, KillCause.MEMORY)
            with contextlib.suppress(OSError):  # out of descriptors
                self._gauge.trees.kill_subprocesses(process.pid)
