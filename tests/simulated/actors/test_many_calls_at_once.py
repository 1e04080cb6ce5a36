"""An async actor that runs more calls at once than a caller usually keeps in flight."""

from __future__ import annotations

import asyncio

import pytest
from support.simulation import simulated

import ftray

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

    @ftray.method(concurrency_group="wide")
    async def meet_in_group(self):
        return await self.meet()


@pytest.mark.slow
@pytest.mark.parametrize(("method", "default", "wide"), [("meet", CALLS, 1), ("meet_in_group", 1, CALLS)])
@simulated()
def test_a_caller_sends_as_many_calls_as_the_actor_runs_at_once(cluster, method, default, wide):
    barrier = ftray.remote(max_concurrency=default, concurrency_groups={"wide": wide})(Barrier).remote()
    assert ftray.get([getattr(barrier, method).remote() for _ in range(CALLS)], timeout=10) == [CALLS] * CALLS
