"""What becomes of workers whose leases end (ftray/raylet/leasing/leases.py)."""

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
    """It served another worker, which is dead: it says so itself that it is free, and that may come late."""
    killed: list[bytes] = []
    clients = Clients()
    clients.add_job(Job(JOB, b"d" * 16, ""))
    raylet: Any = SimpleNamespace(
        clients=clients, setups=SimpleNamespace(is_for_nobody=lambda worker: False),
        reactor=SimpleNamespace(now_ms=lambda: 0.0, call_later=lambda delay_ms, work: None),
        processes=SimpleNamespace(kill=lambda worker_id, reason: killed.append(worker_id)),
    )  # fmt: skip
    pool = WorkerPool(2, 1, 10_000)
    leases = Leases(raylet, SimpleNamespace(), pool)  # type: ignore[arg-type]
    pool.started(WORKER, 0)
    pool.registered(WORKER, 0)
    assert pool.acquire(JOB) is not None
    if over:
        clients.jobs[JOB].ended = True
        leases.kill_idle_of(JOB)
    assert killed == []
    leases.released(WORKER)
    assert killed == ([WORKER] if over else [])
    assert pool.workers[WORKER].state is (State.LEAVING if over else State.IDLE)
