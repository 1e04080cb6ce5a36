"""A reference keeps its first value if only a timing differs, and only what was read counts."""

from __future__ import annotations

import time

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import AttemptsDifferError
from ftray.features.current_core import get_core

pytestmark = pytest.mark.heavy

LARGE = 120_000
SPOT = {"resources": {"spot": 0.01}, "num_cpus": 0}
STABLE = {"resources": {"stable": 0.01}, "num_cpus": 0}


def attempt():
    return ftray.get_runtime_context().get_attempt_number()


def timed(table=None):
    return {"table": table or memoryview(bytes(LARGE)), "host": "m" * attempt(), "attempt": attempt()}


def different():
    return timed(bytes([attempt()]) * LARGE)


@ftray.remote(**SPOT)
def origin(loaded):
    return loaded["attempt"]


def start(cluster):
    cluster.add_node(1, {"stable": 1})
    return cluster.add_node(1, {"spot": 1})


def lose(cluster, node, *ready):
    ftray.wait(list(ready), num_returns=len(ready), fetch_local=False)
    cluster.kill_node(node)
    return cluster.add_node(1, {"spot": 1})


def get(refs):
    return ftray.get(refs, timeout=60)


@pytest.mark.parametrize(
    "load",
    [
        timed,
        lambda: {"table": list(range(50_000)), "host": "", "attempt": attempt()},
        lambda: {"host": "m" * attempt(), "attempt": attempt(), "body": bytes(LARGE)},
        lambda: {**timed(), "log": ftray.put(attempt())},
    ],
    ids=["buffer", "list", "bytes", "reference"],
)
@simulated(nodes=0)
def test_the_first_value_is_restored(cluster, load):
    node = start(cluster)
    ref = ftray.remote(**SPOT)(load).remote()
    assert get(origin.remote(ref)) == 0
    lose(cluster, node, ref)
    value = get(ref)
    assert (value["attempt"], value["host"], get(value["log"]) if "log" in value else 0) == (0, "", 0)
    del ref, value
    get(origin.remote({"attempt": 0}))
    assert not get_core().reconstruction.lineage.envelopes.size_bytes


def frame_with_timing():
    frame = pd.DataFrame({"x": np.arange(LARGE), "name": ["a", "b"] * (LARGE // 2)})
    frame.attrs["attempt"] = attempt()
    return frame


def table_with_timing():
    return pa.table({"x": np.arange(LARGE)}, metadata={"attempt": str(attempt())})


@pytest.mark.parametrize(
    ("load", "read"),
    [(frame_with_timing, lambda x: x.attrs["attempt"]), (table_with_timing, lambda x: x.schema.metadata[b"attempt"])],
    ids=["pandas", "arrow"],
)
@simulated(nodes=0)
def test_a_timing_in_the_metadata_of_a_table_is_restored(cluster, load, read):
    node = start(cluster)
    ref = ftray.remote(**SPOT)(load).remote()
    assert int(get(ftray.remote(**SPOT)(read).remote(ref))) == 0
    lose(cluster, node, ref)
    assert int(read(get(ref))) == 0


@pytest.mark.parametrize("maker", ["actor", "successor"])
@simulated(nodes=0)
def test_the_result_of_an_actor_or_of_a_replaced_owner_is_restored(cluster, maker):
    @ftray.remote(**STABLE, max_calls=1)
    def plan():
        return [ftray.remote(**SPOT)(timed).remote()]

    node = start(cluster)
    loader = ftray.remote(**SPOT, max_restarts=1, max_task_retries=1)(type("Loader", (), {"load": lambda _: timed()}))
    actor = loader.remote()
    ref = actor.load.remote() if maker == "actor" else get(plan.remote())[0]
    assert get(origin.remote(ref)) == 0
    time.sleep(2)
    lose(cluster, node, ref)
    assert get(ref)["attempt"] == 0


@pytest.mark.parametrize("is_seen", [False, True])
@pytest.mark.parametrize("returns", [2, "dynamic"])
@simulated(nodes=0)
def test_a_restored_value_is_not_combined_with_a_replaced_one(cluster, returns, is_seen):
    node = start(cluster)
    made = ftray.remote(**SPOT, num_returns=returns)(lambda: [timed(), different()]).remote()
    first, second = made if returns == 2 else get(made)
    if is_seen:
        get(origin.remote(first))
    lose(cluster, node, first, second)
    values = ftray.get([first, second], timeout=60, return_exceptions=True)
    if is_seen:
        assert values[0]["attempt"] == 0 and isinstance(values[1], AttemptsDifferError)
    else:
        assert values[0]["attempt"] == values[1]["attempt"] > 0


@simulated(nodes=0, settings={"lineage_bytes_max": 80_000})
def test_the_oldest_envelopes_are_dropped_and_evict_no_lineage(cluster):
    node = start(cluster)
    load = ftray.remote(**SPOT)(lambda: {**timed(), "note": bytes(3_000)})
    refs = []
    for _ in range(8):
        refs.append(load.remote())
        get(origin.remote(refs[-1]))
    lineage = get_core().reconstruction.lineage
    assert len(lineage.tasks) == 8 and lineage.envelopes.size_bytes <= 10_000
    lose(cluster, node, *refs)
    assert get(refs[-1])["attempt"] == 0
    with pytest.raises(AttemptsDifferError):
        get(refs[0])


@ftray.remote
def alternating(block, timing=attempt):
    """Crashes once, after three blocks and their timings."""
    for number in range(4):
        if number == 3 and not attempt():
            time.sleep(1)
            system.kill(system.getpid(), 9)
        yield block(number)
        yield timing()


@pytest.mark.parametrize("timing", [attempt, different])
@simulated(nodes=0, driver_cpus=1)
def test_unread_items_take_the_values_of_the_retry(cluster, timing):
    blocks, timings = [], []
    for index, ref in enumerate(alternating.remote(int, timing)):
        if index % 2 == 0:
            blocks.append(get(ref))
        elif index > 1:
            timings.append(ref)
    assert blocks == [0, 1, 2, 3]
    assert [each if timing is attempt else each["attempt"] for each in get(timings)] == [1, 1, 1]


@simulated(nodes=0, driver_cpus=1)
def test_an_unread_item_is_not_replaced_if_a_later_one_differs_that_was_read(cluster):
    items = alternating.remote(lambda number: number == 2 and attempt(), different)
    refs = [next(items) for _ in range(6)]
    get(refs[::2])
    for ref in (next(items), refs[1]):
        with pytest.raises(AttemptsDifferError):
            get(ref)


@simulated(nodes=0, driver_cpus=1)
def test_a_dropped_return_may_differ_between_the_returns_that_were_read(cluster):
    blocks = alternating.options(num_returns=8).remote(int)[::2]
    assert [get(ref) for ref in blocks] == [0, 1, 2, 3]


@simulated(nodes=0, driver_cpus=1)
def test_dropped_timings_make_no_reader_of_the_blocks_run_again(cluster):
    read = ftray.remote(num_cpus=0)(lambda block: (block, attempt()))
    items = alternating.remote(int)
    results = [read.remote((next(items), next(items))[0]) for _ in range(4)]
    assert get(results) == [(number, 0) for number in range(4)]


@pytest.mark.parametrize("differs", [False, True])
@pytest.mark.parametrize("size", [1, LARGE])
@simulated(nodes=0, driver_cpus=1)
def test_what_a_task_has_put_is_part_of_its_value(cluster, size, differs):
    items = alternating.remote(lambda _: ftray.put([ftray.put(bytes([attempt() * differs]) * size)]))
    get(next(items))
    outcomes = ftray.get(list(items), return_exceptions=True)
    assert isinstance(outcomes[-1], AttemptsDifferError) == differs
