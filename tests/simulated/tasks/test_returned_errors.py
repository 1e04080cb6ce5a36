"""`return_exceptions=True` returns the errors of objects, and raises those of the caller."""

from __future__ import annotations

import signal
import time

import pytest
from support.simulation import simulated

import ftray
from ftray.base.wire.user_signals import run_handler
from ftray.exceptions import FtrayError, GetTimeoutError, ObjectLostError, SerializationError, TaskCancelledError
from ftray.features.current_core import get_core
from ftray.util import as_completed, map_unordered

LARGE = bytes(200_000)


@ftray.remote(num_cpus=0, max_retries=0)
def give(outcome, seconds=0):
    time.sleep(seconds)
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome


class LoadedBy:
    def __init__(self, function, *args):
        self.reduced = function, args

    def __reduce__(self):
        return self.reduced


def interrupt(signum, frame):
    raise FtrayError("from a handler")


@simulated(nodes=0, driver_cpus=2)
def test_each_error_takes_the_place_of_its_value(cluster):
    node = cluster.add_node(1, {"place": 1})
    lost = give.options(resources={"place": 1}).remote(LARGE)
    ftray.wait([lost])
    cluster.kill_node(node)
    cancelled = give.remote(0, 100)
    ftray.cancel(cancelled)
    expected = [
        (give.remote(KeyError(), 1), KeyError),
        (give.remote(LARGE, 5), bytes),
        (give.remote(GetTimeoutError("of the task")), GetTimeoutError),
        (give.remote(KeyboardInterrupt()), Exception),
        (cancelled, TaskCancelledError),
        (cancelled, TaskCancelledError),
        (lost, ObjectLostError),
        (ftray.put([LARGE, LoadedBy(int, "x")]), SerializationError),
        (give.remote(7, 9), int),
    ]
    results = ftray.get([ref for ref, _ in expected], return_exceptions=True)
    assert all(map(isinstance, results, [kind for _, kind in expected])), list(map(type, results))
    assert isinstance(ftray.get(lost, return_exceptions=True), ObjectLostError)
    del expected, lost, cancelled
    time.sleep(2)
    assert not get_core().runtime.entries, "the errors keep no object alive"
    assert not any("Unhandled error" in line for line in cluster.world.sim.log)


@simulated(nodes=0, driver_cpus=2)
def test_the_callers_timeout_and_signals_still_raise(cluster):
    refs = [give.remote(KeyError()), give.remote(1, 10)]
    with pytest.raises(GetTimeoutError, match="1 of the objects"):
        ftray.get(refs, timeout=3, return_exceptions=True)
    results = as_completed(refs, timeout=3, return_exceptions=True)
    assert isinstance(next(results), KeyError)
    with pytest.raises(GetTimeoutError):
        next(results)
    for handler, kind in (interrupt, FtrayError), (signal.default_int_handler, KeyboardInterrupt):
        with pytest.raises(kind):
            ftray.get([*refs, ftray.put(LoadedBy(run_handler, handler, 2, None))], return_exceptions=True)


@simulated(nodes=0, driver_cpus=2)
def test_map_unordered_returns_the_errors_of_tasks_and_raises_that_of_its_input(cluster):
    first, error, last = map_unordered(give, [1, KeyError(), 3], backpressure_size=1, return_exceptions=True)
    assert (first, isinstance(error, KeyError), last) == (1, True, 3)
    with pytest.raises(ValueError):
        list(map_unordered(give, map(int, "x"), return_exceptions=True))
