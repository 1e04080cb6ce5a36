"""An async actor with many running calls: more than a caller usually keeps in flight, and cancelled ones."""

from __future__ import annotations

import asyncio

import pytest
from support.simulation import simulated

import ftray
from ftray.exceptions import TaskCancelledError
from ftray.worker.actor_host.event_loops import LoopMode

CALLS = 4_100


class Barrier:
    def __init__(self):
        self.count = 0
        self.full = asyncio.Event()

    async def meet(self):
        self.count += 1
        if self.count == CALLS:
            self.full.set()
        await self.full.wait()
        return self.count


@pytest.mark.slow
@pytest.mark.parametrize(("default", "wide"), [(CALLS, 1), (1, CALLS)])
@simulated()
def test_a_caller_sends_as_many_calls_as_the_actor_runs_at_once(cluster, default, wide):
    barrier = ftray.remote(max_concurrency=default, concurrency_groups={"wide": wide})(Barrier).remote()
    meet = barrier.meet.options(concurrency_group="wide") if wide == CALLS else barrier.meet
    assert ftray.get([meet.remote() for _ in range(CALLS)], timeout=10) == [CALLS] * CALLS


@simulated()
def test_a_cancellation_lists_no_other_running_call(cluster, monkeypatch):
    listed = []
    running = LoopMode.running
    monkeypatch.setattr(LoopMode, "running", lambda mode: listed.extend(running(mode)) or running(mode))
    barrier = ftray.remote(Barrier).remote()
    refs = [barrier.meet.remote() for _ in range(30)]
    ftray.get(barrier.__ftray_ready__.remote())
    for ref in reversed(refs):
        ftray.cancel(ref)
    for ref in refs:
        with pytest.raises(TaskCancelledError):
            ftray.get(ref, timeout=10)
    assert len(listed) == 0
