"""The memory monitor: kills a worker before the kernel's OOM killer picks a process.

Role: shell, under the reactor's lock. It polls memory usage every `memory_monitor_period_ms`: four times as often near
the threshold, a quarter as often far from it. `scheduling/memory.py` decides whether to kill, and which worker.

Rules: the task's owner is notified first (`WorkerDoomed`) and acknowledges, so it charges a separate retry budget
(`task_oom_retries`) instead of assuming a crash. The monitor waits at most `DOOM_WAIT_MS` for that. It kills one worker
at a time, and keeps polling after any error.

Rejected: leaving it to the kernel (it kills the largest process, as likely a driver or the node as a worker, and
reports no reason).
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from ftray.ids import short
from ftray.raylet.base.clients import Client
from ftray.raylet.leasing.memory_usage import MemoryGauge, process_bytes
from ftray.raylet.workers.pool import State
from ftray.scheduling.memory import Candidate, Usage, choose, explain, is_short
from ftray.wire.messages import DoomedSeen, WorkerDoomed

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

DOOM_WAIT_MS = 100
NEAR_PERCENT = 10.0
"""Within this distance of the threshold, polls are four times as frequent."""
FAR_PERCENT = 30.0
"""Beyond this distance, polls are a quarter as frequent, to keep an idle node idle."""


class MemoryMonitor:
    """Polls memory usage, and kills a worker when it exceeds the threshold."""

    def __init__(self, raylet: Raylet) -> None:
        config = raylet.config
        self._raylet = raylet
        self._gauge = MemoryGauge(config.memory_limit_bytes)
        self._victim = b""
        self._reason = ""
        self._nothing_to_kill = False
        self._blind = False
        """The last reading failed."""
        self.kills = 0
        """The number of killed workers, for status."""
        self.last: Usage | None = None
        if config.memory_monitor_period_ms:
            raylet.reactor.call_later(config.memory_monitor_period_ms, self._tick)

    def _tick(self) -> None:
        # A node adopts the cluster's settings when it joins, which is after the first tick was scheduled.
        config = self._raylet.config
        period_ms = float(config.memory_monitor_period_ms)
        if self._raylet.stopping or not period_ms:
            return
        try:
            self._gauge.limit_bytes = config.memory_limit_bytes
            period_ms *= self._look()
            self._blind = False
        except OSError as error:  # e.g. out of descriptors; the next poll may succeed
            if not self._blind:
                log.error("cannot see how much memory is in use, and tries again: %s", error)
            self._blind = True
        finally:
            self._raylet.reactor.call_later(period_ms, self._tick)

    def _look(self) -> float:
        """Acts if memory is short. Returns the number of periods until the next poll. Raises OSError."""
        raylet = self._raylet
        usage = self.last = self._gauge.read(process.pid for process in raylet.processes.by_id.values() if process.pid)
        threshold = raylet.config.memory_threshold_percent
        if self._victim and self._victim not in raylet.processes.by_id:
            self._victim = b""
        if not self._victim and is_short(usage, threshold):
            self._act(usage, threshold)
        if is_short(usage, threshold - NEAR_PERCENT):
            return 0.25
        return 1.0 if is_short(usage, threshold - FAR_PERCENT) else 4.0

    def _candidates(self) -> list[Candidate]:
        raylet = self._raylet
        found = []
        for worker in raylet.leases.pool.workers.values():
            client = raylet.clients.by_id.get(worker.worker_id)
            if client is None:
                continue
            actor = raylet.actors.in_worker(worker.worker_id)
            lease = raylet.leases.given.get(client.lease_id)
            idle = worker.state is not State.BUSY
            if actor is not None:
                retriable = actor.restartable
            else:
                retriable = lease is not None and lease.retriable
            found.append(
                Candidate(
                    worker.worker_id, client.pid, "" if idle else raylet.what_it_runs(client), client.since_ms,
                    retriable, idle, process_bytes(client.pid), worker.owns or worker.state is State.KEEPING,
                )
            )  # fmt: skip
        return found

    def _act(self, usage: Usage, threshold: float) -> None:
        candidates = self._candidates()
        victim = choose(candidates)
        if victim is None:
            if not self._nothing_to_kill:
                log.error("memory is short, and no worker is there to be ended: drivers or other programs use it")
            self._nothing_to_kill = True
            return
        self._nothing_to_kill = False
        raylet = self._raylet
        reason = explain(usage, threshold, victim, candidates)
        self._victim, self._reason = victim.worker_id, reason
        self.kills += 1
        log.warning("worker pid %d (%s): %s", victim.pid, victim.what or "idle", reason)
        client = raylet.clients.by_id[victim.worker_id]
        owner = raylet.clients.owner(raylet.leases.holder_of(client))
        if owner is None:
            self._kill(victim.worker_id)
            return
        owner.link.send(WorkerDoomed(victim.worker_id, reason))
        raylet.reactor.call_later(DOOM_WAIT_MS, lambda: self._kill(victim.worker_id))

    def seen(self, client: Client, message: DoomedSeen) -> None:
        """The owner has acknowledged the kill."""
        worker = self._raylet.clients.by_id.get(message.worker_id)
        if worker is not None and self._raylet.leases.holder_of(worker) != client.worker_id:
            log.warning("client %s answers for a worker that it has not leased", short(client.worker_id))
            return
        if not self._raylet.draining.doom(message.worker_id):
            self._kill(message.worker_id)

    def _kill(self, worker_id: bytes) -> None:
        if worker_id == self._victim:
            self._raylet.leases.pool.retire(worker_id)
            self._raylet.processes.kill(worker_id, self._reason)
