"""A loop of `wait` over a long list gives the answers of a scan, without making one in each call."""

from __future__ import annotations

import time
from random import Random

import pytest
from support.simulation import simulated

import ftray
from ftray.features.current_core import get_core
from ftray.owner.shell.objects.access import WATCHED_MIN, ObjectAccess

pytestmark = pytest.mark.heavy

COUNT = WATCHED_MIN + 20
SCANS = []
"""The length of each list that was scanned. All simulated processes share it."""


@pytest.fixture(autouse=True)
def count_scans(monkeypatch):
    real = ObjectAccess._ready
    monkeypatch.setattr(ObjectAccess, "_ready", lambda self, refs, n: SCANS.append(len(refs)) or real(self, refs, n))


@ftray.remote
def nap(seconds=0.01):
    time.sleep(seconds)


def is_ready(ref):
    return not get_core().runtime.states.is_pending(ref.binary())


@simulated(nodes=0, driver_cpus=2)
def test_each_call_returns_the_first_ready_reference_without_a_scan(cluster):
    rng = Random(0)
    pending = [nap.remote() for _ in range(COUNT)]
    rng.shuffle(pending)
    while pending:
        time.sleep(rng.choice((0, 0, 0.02)))
        (done,), rest = ftray.wait(pending)
        assert done == next(filter(is_ready, pending))
        assert rest == [ref for ref in pending if ref != done]
        pending = rest
    assert not [length for length in SCANS if WATCHED_MIN <= length < COUNT - 1]


@simulated(nodes=0, driver_cpus=2)
def test_a_loop_that_appends_references_needs_few_scans(cluster):
    SCANS.clear()
    rng = Random(0)
    pending = [nap.remote() for _ in range(COUNT)][::-1]
    for _ in range(3 * COUNT):
        (done,), rest = ftray.wait(pending)
        assert done == next(filter(is_ready, pending))
        assert rest == [ref for ref in pending if ref != done]
        pending = rest
        pending.append(nap.remote(rng.choice((0.001, 0.01))))
    assert len(SCANS) < 10
    for extra, error in (pending[3], ValueError), ("no reference", TypeError):
        pending.append(extra)
        with pytest.raises(error):
            ftray.wait(pending)
        pending.pop()


@simulated(nodes=0, driver_cpus=1)
def test_the_program_may_change_its_list_between_two_calls(cluster):
    gate = nap.remote(1_000)
    pending = [nap.remote(gate) for _ in range(COUNT)]

    def keep_waiting():
        nonlocal pending
        for _ in range(2):
            done, pending = ftray.wait(pending, timeout=0.1)
            assert not done

    for timeout in None, 0:
        keep_waiting()
        pending[5] = ready = ftray.put(1)
        done, pending = ftray.wait(pending, timeout=timeout)
        assert done == [ready]

    pending[7] = soon = nap.options(num_cpus=0).remote(5)
    pending = list(pending)
    keep_waiting()
    pending[7], pending[50] = pending[50], pending[7]
    done, pending = ftray.wait(pending)
    assert done == [soon]

    keep_waiting()
    pending[9] = "no reference"
    with pytest.raises(TypeError):
        ftray.wait(pending)
    ftray.cancel(gate, force=True)
