"""Each call that a utility batches or fuses has its own progress, also after a crash in the middle of the batch."""

from __future__ import annotations

import contextvars
import os
from functools import partial

import numpy as np
import pytest
from support.processes import wait_until

import ftray
from ftray.features.current_core import get_core
from ftray.util import FtrayExecutor
from ftray.util.multiprocessing import Pool

SESSION = {"num_cpus": 2}
pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("session")]
AMOUNTS = [1, 3, 9]


def triple(path, amount):
    """Notes each of its steps, and crashes once, in the call for 3."""
    first, total = ftray.load_progress((0, 0))
    for step in range(first, 3):
        total = total + amount
        ftray.save_progress((step + 1, total))
        with open(path, "a") as file:
            file.write(str(step))
        if amount == 3 and step == 1 and not first:
            os._exit(1)
    return total


def has_no_progress():
    holder = get_core().progress_holder
    return not holder.slots and not holder.space.budget.memory_bytes


def executor_chunk(function):
    with FtrayExecutor(2, initializer=ftray.save_progress, initargs=((3, -1),)) as executor:
        return list(executor.map(function, AMOUNTS, chunksize=3))


def executor_calls_after_an_initializer(function):
    with FtrayExecutor(1, initializer=ftray.save_progress, initargs=((3, -1),)) as executor:
        return list(executor.map(function, AMOUNTS))


def pool_batch(function):
    with Pool(1) as pool:
        results = pool.map(function, AMOUNTS, chunksize=3)
        wait_until(has_no_progress)
        return results


def pool_calls(function):
    with Pool(1) as pool:
        results = [pool.apply(function, (amount,)) for amount in AMOUNTS]
        wait_until(has_no_progress)
        return results


def joblib_batch(function):
    joblib = pytest.importorskip("joblib")
    from ftray.util.joblib import register_ftray

    register_ftray()
    # joblib makes smaller batches unless there is a whole one for each job.
    calls = [*map(joblib.delayed(function), AMOUNTS), *map(joblib.delayed(abs), AMOUNTS)]
    return joblib.Parallel(2, backend="ftray", batch_size=3, pre_dispatch="all")(calls)[:3]


def dask_get():
    pytest.importorskip("dask")
    from ftray.util.dask import ftray_dask_get

    return ftray_dask_get


def dask_steps_fused_by_ftray(function):
    graph = {("a", 0): (function, 1), ("b", 0): (function, ("a", 0)), ("c", 0): (function, ("b", 0))}
    return [3, 9, dask_get()(graph, ("c", 0))]


def dask_nested_tasks(function):
    return dask_get()({"all": (list, [(function, amount) for amount in AMOUNTS])}, "all")


def dask_blocks_fused_by_dask(function):
    array = pytest.importorskip("dask.array").ones(1)
    for _ in AMOUNTS:
        array = array.map_blocks(function, meta=np.empty(0))
    return [3, 9, *array.compute(scheduler=dask_get())]


def dask_steps_that_return_generators(function):
    def step(items):
        yield function(next(iter(items)))

    bag = pytest.importorskip("dask.bag").from_sequence([1], npartitions=1)
    return [3, 9, *bag.map_partitions(step).map_partitions(step).map_partitions(step).compute(scheduler=dask_get())]


def dask_bag_items(function):
    bag = pytest.importorskip("dask.bag").from_sequence(AMOUNTS, npartitions=1)
    return bag.map(function).compute(scheduler=dask_get())


@pytest.mark.parametrize(
    "utility",
    [
        executor_chunk,
        executor_calls_after_an_initializer,
        pool_batch,
        pool_calls,
        joblib_batch,
        dask_steps_fused_by_ftray,
        dask_nested_tasks,
        dask_blocks_fused_by_dask,
        dask_steps_that_return_generators,
        dask_bag_items,
    ],
)
def test_each_call_resumes_from_its_own_progress(utility, tmp_path, caplog):
    assert utility(partial(triple, tmp_path / "steps")) == [3, 9, 27]
    assert (tmp_path / "steps").read_text() == "012" * 3
    assert "key=" not in caplog.text
    wait_until(has_no_progress)


def test_calls_that_skip_their_loop_in_the_retry_do_not_shift_the_others(tmp_path):
    def call(amount):
        if amount == 1 and ftray.get_runtime_context().get_attempt_number():
            return 3
        return amount and triple(tmp_path / "steps", amount)

    with FtrayExecutor(2) as executor:
        assert list(executor.map(call, [0, *AMOUNTS], chunksize=4)) == [0, 3, 9, 27]
    assert (tmp_path / "steps").read_text() == "012" * 3


def test_a_context_that_outlives_its_call_does_not_save_for_the_next():
    contexts = []

    def call(_):
        for context in contexts:
            context.run(ftray.save_progress, "late")
        contexts.append(contextvars.copy_context())
        return ftray.load_progress(len(contexts))

    with FtrayExecutor(2) as executor:
        assert list(executor.map(call, "ab", chunksize=2)) == [1, 2]
