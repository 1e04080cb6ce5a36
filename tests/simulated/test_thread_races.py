"""Races between a thread of the program and the runtime's loop, with a thread switch at most lock acquisitions."""

from __future__ import annotations

from simulated.harness import simulated

import ftray
from ftray.util import prefetch


@simulated(nodes=1, seeds=range(3), preemption=0.8)
def test_a_prefetch_that_fails_while_it_starts(cluster):
    failed = ftray.remote(lambda: 1 / 0).remote()
    ftray.wait([failed])
    refs = [failed, *(ftray.put(number) for number in range(200))]
    assert isinstance(prefetch(refs).exception(), ZeroDivisionError)
