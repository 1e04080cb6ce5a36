"""The fate of workers whose leases end (ftray/raylet/leasing/leases.py)."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from ftray.raylet.base.clients import Clients, Job
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.workers.pool import State, WorkerPool

JOB, WORKER = b"job_", b"w" * 16


@pytest.mark.parametrize("over", [False, True])
def test_a_worker_that_was_busy_when_its_job_ended_ends_when_it_is_free(over: bool) -> None:
    """It served another worker, which is dead: it reports itself free, and that report may come late."""
    killed: list[bytes] = []
    clients = Clients()
    clients.add_job(Job(JOB, b"d" * 16, ""))
    setups: Any = SimpleNamespace(is_abandoned=lambda worker: False)
    reactor: Any = SimpleNamespace(now_ms=lambda: 0.0, call_later=lambda delay_ms, work: None)
    processes: Any = SimpleNamespace(kill=lambda worker_id, reason: killed.append(worker_id))
    unused: Any = None
    pool = WorkerPool(2, 1, 10_000)
    leases = Leases(reactor, unused, unused, clients, unused, processes, pool, unused, unused, setups)
    pool.started(WORKER, 0)
    pool.registered(WORKER, 0)
    assert pool.acquire(JOB) is not None
    if over:
        clients.jobs[JOB].ended = True
        leases.kill_idle_of(JOB)
    assert killed == []
    leases.release_worker(WORKER)
    assert killed == ([WORKER] if over else [])
    assert pool.workers[WORKER].state is (State.LEAVING if over else State.IDLE)
