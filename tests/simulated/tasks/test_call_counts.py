"""The Python calls that ftray makes for one task, actor call or item of a pool, in the owner and the worker together.

The simulator makes the count exact. A feature that adds a call to these paths slows down every program, so raise a
limit only together with a measurement.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support.simulation import simulated

import ftray
from ftray.util import FtrayExecutor
from ftray.util.multiprocessing import Pool

SOURCE = Path(ftray.__file__).parent
COUNT = 400
WARM_UP_COUNT = 100


@ftray.remote
def nothing():
    return None


@ftray.remote
class Actor:
    def nothing(self):
        return None


def one_by_one(call, count):
    for _ in range(count):
        ftray.get(call())


def in_flight(call, count):
    ftray.get([call() for _ in range(count)])


def calls_for_each(run, call):
    counted = []
    runtime = f"{SOURCE}/"
    simulator = f"{SOURCE}/sim/"

    def profile(frame, event, argument):
        if event == "call":
            counted.append(frame.f_code.co_filename)

    run(call, WARM_UP_COUNT)
    sys.setprofile(profile)
    try:
        run(call, COUNT)
    finally:
        sys.setprofile(None)
    return sum(name.startswith(runtime) and not name.startswith(simulator) for name in counted) / COUNT


@pytest.mark.parametrize(
    ("kind", "run", "limit"),
    [("task", one_by_one, 73), ("task", in_flight, 33), ("call", one_by_one, 80), ("call", in_flight, 36)],
)
@simulated(nodes=0, driver_cpus=1, preemption=0.0, latency_ms=0.01)
def test_the_hot_paths_make_few_calls(cluster, kind, run, limit):
    actor = Actor.remote() if kind == "call" else None
    count = calls_for_each(run, nothing.remote if actor is None else actor.nothing.remote)
    assert count <= limit, f"{count:.1f} Python calls for each"


@pytest.mark.parametrize(("nodes", "limit"), [(0, 192), (1, 229)])
def test_a_durable_call_makes_few_calls(nodes, limit):
    """The count includes the commit, in the writer and in each state replica."""

    @simulated(nodes=nodes, driver_cpus=1, preemption=0.0, latency_ms=0.01)
    def measure(cluster):
        count = calls_for_each(one_by_one, Actor.options(durable=True).remote().nothing.remote)
        assert count <= limit, f"{count:.1f} Python calls for each"

    measure()


@pytest.mark.parametrize(
    ("kind", "method", "limit"), [(Pool, "map", 27), (Pool, "imap", 24), (FtrayExecutor, "map", 73)]
)
@simulated(nodes=0, driver_cpus=2, preemption=0.0, latency_ms=0.01)
def test_an_item_of_a_pool_makes_few_calls(cluster, kind, method, limit):
    def item_by_item(map_function, count):
        assert list(map_function(abs, range(count), chunksize=1)) == list(range(count))

    with kind(2) as pool:
        item_by_item(getattr(pool, method), COUNT)  # Both workers have started after this.
        count = calls_for_each(item_by_item, getattr(pool, method))
    assert count <= limit, f"{count:.1f} Python calls for each"
