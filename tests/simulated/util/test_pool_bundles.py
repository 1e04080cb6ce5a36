"""The items of a pool that travel in one bundle behave as if each had been sent alone."""

from __future__ import annotations

import threading
import time
from multiprocessing.pool import MaybeEncodingError

import pytest
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError
from ftray.util.multiprocessing import Pool

pytestmark = pytest.mark.heavy

STARTED = []
"""The items that have started. Simulated processes share this module."""


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


def resume():
    if not ftray.load_progress():
        ftray.save_progress("resumed")
        system.exit_now(1)
    return ftray.load_progress()


ACTIONS = {
    "raises": lambda: 1 / 0,
    "large": lambda: bytes(200_000),
    "reference": lambda: ftray.put(7),
    "unpicklable": lambda: (each for each in ()),
    "unreadable": Unreadable,
    "slow": lambda: time.sleep(10),
    "crashes": lambda: system.exit_now(1),
    "resumes": resume,
    "loads": ftray.load_progress,
    "started": lambda: STARTED,
}


def act(item):
    STARTED.append(item)
    if isinstance(item, list):
        item.append(0)
    return ACTIONS[item]() if isinstance(item, str) else item


def among_numbers(*items):
    return [*range(20), *items, *range(20, 300)]


def submit(pool, items, callback=None):
    """Submits the items to a pool that knows them to be short."""
    pool.map(act, range(500), 1)
    assert pool._engine.function(act).bundle_max > 30
    STARTED.clear()
    return [pool.apply_async(act, (item,), None, callback, callback) for item in items]


@pytest.mark.parametrize("item", ["raises", "large", "reference", "unpicklable", "unreadable", "slow", "loads"])
@simulated(nodes=0, preemption=0.0)
def test_one_worker_runs_and_delivers_each_item_once_and_in_order(cluster, item):
    delivered = []
    with Pool(1) as pool:
        for result in submit(pool, among_numbers(item), delivered.append):
            result.wait(TIMEOUT_S)
        outcome = delivered.pop(20)
        assert (among_numbers(item), among_numbers()) == (STARTED, delivered)
        if item == "reference":
            assert ftray.get(outcome) == 7
        else:
            kinds = {"raises": ZeroDivisionError, "large": bytes, "slow": type(None), "loads": type(None)}
            assert type(outcome) is kinds.get(item, MaybeEncodingError)


@simulated(nodes=0, preemption=0.0)
def test_arguments_that_fit_no_bundle_affect_no_other_item(cluster):
    items = among_numbers((each for each in ()), Unreadable(), bytes(200_000), ftray.put(7))
    with Pool(1) as pool:
        results = submit(pool, items)
        assert [each.get(TIMEOUT_S) for each in results[:20] + results[22:]] == items[:20] + items[22:]
        assert not results[20].successful() and not results[21].successful()


@simulated(nodes=0, preemption=0.0)
def test_items_share_neither_arguments_nor_results(cluster):
    shared = []
    with Pool(1) as pool:
        results = [each.get(TIMEOUT_S) for each in submit(pool, among_numbers(shared, shared, "started", "started"))]
    assert [len(each) for each in results[20:24]] == [1, 1, 23, 24]


@simulated(nodes=0, preemption=0.0)
def test_a_slow_item_holds_back_neither_earlier_nor_later_ones(cluster):
    with Pool(2) as pool:
        pool.map(time.sleep, [1, 1])
        results = submit(pool, among_numbers("slow"))
        slow = results.pop(20)
        assert [each.get(TIMEOUT_S) for each in results] == among_numbers()
        assert not slow.ready()


@simulated(nodes=0, preemption=0.0)
def test_only_the_item_that_crashes_its_workers_fails(cluster):
    with Pool(1) as pool:
        results = submit(pool, among_numbers("crashes"))
        with pytest.raises(ActorDiedError):
            results.pop(20).get(TIMEOUT_S)
        assert [each.get(TIMEOUT_S) for each in results] == among_numbers()


@simulated(nodes=0, preemption=0.0)
def test_an_item_resumes_from_its_own_progress(cluster):
    with Pool(1) as pool:
        results = submit(pool, among_numbers("resumes", "loads"))
        assert [each.get(TIMEOUT_S) for each in results] == among_numbers("resumed", None)
    assert STARTED.count("resumes") == 2


@simulated(nodes=0)
def test_an_input_may_wait_for_each_result(cluster):
    received = threading.Semaphore(0)

    def items():
        for number in range(50):
            yield number
            received.acquire()

    with Pool(2) as pool:
        submit(pool, [])
        results = pool.imap(act, items())
        for number in range(50):
            assert results.next(TIMEOUT_S) == number
            received.release()


@pytest.mark.parametrize("chunksize", [1, 3])
@simulated(nodes=0, preemption=0.0)
def test_stop_iteration_in_the_function_is_an_error_and_drops_no_result(cluster, chunksize):
    with Pool(1) as pool:
        for apply in (pool.map, pool.imap):
            with pytest.raises(RuntimeError, match="raised StopIteration"):
                list(apply(lambda row: next(iter(row)), [[0], [], [2]], chunksize))
