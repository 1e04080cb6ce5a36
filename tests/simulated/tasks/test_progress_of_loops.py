"""Loops that save progress without a key get their own values or an error, wherever their task crashes."""

from __future__ import annotations

import contextvars
import itertools
import threading

import numpy as np
import pytest
from support.simulated.checkpoints import warnings_logged
from support.simulation import simulated

import ftray
from ftray.api import task_progress
from ftray.base import system
from ftray.exceptions import ProgressError
from ftray.features.progress.values import NO_KEY
from ftray.util.queue import Queue

STEPS = []
CRASH_AT = [0]
"""Simulated processes share this module."""


def is_retry():
    return ftray.get_runtime_context().get_attempt_number() > 0


def step():
    """Counts a step of work, or crashes before it."""
    if len(STEPS) == CRASH_AT[0] and not is_retry():
        system.exit_now(1)
    STEPS.append(None)


def run(task, crash_at=-1):
    STEPS.clear()
    CRASH_AT[0] = crash_at
    return ftray.get(ftray.remote(lambda: task()).remote())


def fit(amount):
    first, total = ftray.load_progress((0, 0))
    for epoch in range(first, 2):
        step()
        total += amount
        ftray.save_progress((epoch + 1, total))
    return total


def restore(default=None):
    return ftray.load_progress(default)


def store(value):
    ftray.save_progress(value)


def fit_with_helpers(amount):
    first, total = restore() or (0, 0)
    for epoch in range(first, 2):
        step()
        total += amount
        store((epoch + 1, total))
    return total


def other_arguments():
    return [fit(amount) for amount in (1, 2, 3)]


def equal_arguments():
    return [fit(1) for _ in range(2)] + [fit(1), fit(1)]


def mapped():
    return list(map(fit, (1, 2)))


def one_after_the_other():
    total = 0
    for number in range(ftray.load_progress(0), 2):
        step()
        ftray.save_progress(number + 1)
    first, total = ftray.load_progress((0, 0))
    while first < 3:
        step()
        first, total = first + 1, total + 5
        ftray.save_progress((first, total))
    return total


def inner_loop_saves():
    totals = []
    for amount in (1, 2):
        first, total = ftray.load_progress((0, 0))
        for epoch in range(first, 2):
            step()
            total += amount
            ftray.save_progress((epoch + 1, total))
        totals.append(total)
    return totals


def both_loops_save():
    totals = ftray.load_progress([])
    for amount in range(len(totals) + 1, 4):
        first, total = ftray.load_progress((0, 0))
        for epoch in range(first, 2):
            step()
            total += amount
            ftray.save_progress((epoch + 1, total))
        totals.append(total)
        ftray.save_progress(totals)
    return totals


def outer_loop_calls_the_inner():
    totals = ftray.load_progress([])
    while len(totals) < 3:
        totals.append(fit(1))
        ftray.save_progress(totals)
    return totals


def threads_in_another_order():
    totals = {}
    for amount in (2, 1) if is_retry() else (1, 2):
        thread = threading.Thread(target=contextvars.copy_context().run, args=(fit_into, Results(totals), amount))
        thread.start()
        thread.join()
    return totals


class Results:
    def __init__(self, totals):
        self.totals = totals

    def __reduce__(self):
        return Results, ({},)


def fit_into(results, amount):
    results.totals[amount] = fit(amount)


def interleaved():
    def fit_slowly(amount):
        first, total = ftray.load_progress((0, 0))
        for epoch in range(first, 2):
            yield
            step()
            total += amount
            ftray.save_progress((epoch + 1, total))
        totals[amount] = total

    totals = {}
    list(itertools.zip_longest(fit_slowly(1), fit_slowly(2)))
    return totals


def another_order():
    return {amount: fit(amount) for amount in ((2, 1) if is_retry() else (1, 2))}


def reloads():
    while (done := ftray.load_progress(0)) < 3:
        step()
        ftray.save_progress(done + 1)
    return done


def reloads_through_helpers():
    while True:
        if (done := restore(0)) == 3:
            return done
        step()
        store(done + 1)


def reads_back():
    if ftray.load_progress() is None:
        ftray.save_progress(1)
    for number in range(ftray.load_progress(), 3):
        step()
        ftray.save_progress(number + 1)
    return ftray.load_progress(0)


def caller_reads_back():
    fit(2)
    return ftray.load_progress()


def one_loop_with_helpers():
    return fit_with_helpers(2), ftray.load_progress()


def unsteady_argument():
    def train(scratch):
        for number in range(ftray.load_progress(0), 3):
            step()
            ftray.save_progress(number + 1)

    return train(system.urandom(8))


RIGHT = {
    other_arguments: ([2, 4, 6], 6),
    equal_arguments: ([2, 2, 2, 2], 8),
    mapped: ([2, 4], 4),
    one_after_the_other: (15, 5),
    inner_loop_saves: ([2, 4], 4),
    both_loops_save: ([2, 4, 6], 6),
    outer_loop_calls_the_inner: ([2, 2, 2], 6),
    threads_in_another_order: ({1: 2, 2: 4}, 4),
    interleaved: ({1: 2, 2: 4}, 4),
    another_order: ({1: 2, 2: 4}, 4),
    reloads: (3, 3),
    reloads_through_helpers: (3, 3),
    reads_back: (3, 2),
    caller_reads_back: ((2, 4), 2),
    one_loop_with_helpers: ((4, (2, 4)), 2),
    unsteady_argument: (None, 3),
}
"""The result of each task, and its number of steps."""


@pytest.mark.python_build
@simulated()
def test_each_loop_resumes_from_its_own_progress_and_repeats_no_step(cluster):
    with warnings_logged("ftray.worker") as warnings:
        for task, (result, steps) in RIGHT.items():
            for crash_at in range(-1, steps):
                assert (run(task, crash_at), len(STEPS)) == (result, steps), (task.__name__, crash_at)
    assert not [text for text in warnings if "progress" in text]


def remembered(amount):
    if (total := ftray.load_progress()) is None:
        step()
        ftray.save_progress(total := 2 * amount)
    return total


def fit_by_reloading(amount):
    while True:
        epoch, total = ftray.load_progress((0, 0))
        if epoch == 2:
            return total
        step()
        ftray.save_progress((epoch + 1, total + amount))


def fit_slowly_with_helpers(amount):
    for number in range(restore(0), amount):
        yield
        store(number + 1)


def chunks():
    while True:
        if (first := ftray.load_progress(0)) == 4:
            return first
        for number in range(first, first + 2):
            step()
            ftray.save_progress(number + 1)


@pytest.mark.python_build
@simulated()
def test_a_load_that_may_get_another_loops_value_raises(cluster):
    for task in (
        lambda: [fit_with_helpers(1), fit_with_helpers(2)],
        lambda: [fit(1), fit_with_helpers(2)],
        lambda: [remembered(1), remembered(2)],
        lambda: [fit_by_reloading(1), fit_by_reloading(2)],
        lambda: [each for pair in zip(*map(fit_slowly_with_helpers, (1, 2)), strict=True) for each in pair],
        chunks,
    ):
        for crash_at in range(-1, 2):
            with pytest.raises(ProgressError, match=r"test_progress_of_loops.py, line \d+.*Pass key="):
                run(task, crash_at)


@simulated()
def test_a_retry_that_skips_a_loop_does_not_give_its_value_to_the_next(cluster):
    def task(function):
        for amount in (1, 2)[is_retry() :]:
            total = function(amount)
            step()
        return total

    assert run(lambda: task(fit), 2) == run(lambda: task(fit_with_helpers), 2) == run(lambda: task(remembered), 1) == 4


@pytest.mark.parametrize(("reader", "total"), [(None, 101), ("several loads", 2)])
@simulated()
def test_a_value_of_an_earlier_release_goes_to_the_only_loop(cluster, reader, total):
    def task():
        line = b"{}" if reader is None else b'{"reader":"%s"}' % reader.encode()
        data = line + b"\n" + task_progress.dump_inband((1, 100))
        task_progress._progress_of_caller("test").values.set(NO_KEY, data)
        return fit(1), fit(2)

    assert run(task) == (total, 4)


@pytest.mark.parametrize("kind", [int, np.int8])
@simulated()
def test_a_retry_that_leaves_out_finished_work_reads_no_value_of_that(cluster, tmp_path, kind):
    def unfinished_folds():
        left = [amount for amount in (1, 2, 3) if not (tmp_path / str(amount)).exists()]
        for at in range(len(left)):
            (tmp_path / str(left[at])).write_text(str(fit(kind(left[at]))))

    run(unfinished_folds, crash_at=3)
    assert [(tmp_path / name).read_text() for name in "123"] == ["2", "4", "6"]


@simulated()
def test_a_retry_that_draws_other_settings_reads_no_value_of_the_former_model(cluster):
    class Model:
        def __init__(self, rate):
            self.rate = rate

        def train(self):
            first, total = ftray.load_progress((0, 0))
            for epoch in range(first, 2):
                total += self.rate
                ftray.save_progress((epoch + 1, total))
                step()
            return total

    assert run(lambda: [Model(10 if is_retry() else 1).train() for _ in range(2)], crash_at=2) == [20, 20]


@simulated()
def test_each_item_of_a_queue_has_its_own_value(cluster):
    @ftray.remote(max_retries=1)
    def consume(queue):
        totals = []
        for _ in range(queue.unfinished()):
            with queue.take() as amount:
                first, total = ftray.load_progress((0, 0))
                for epoch in range(first, 2):
                    step()
                    total += amount
                    ftray.save_progress((epoch + 1, total))
                totals.append(total)
        return totals

    queue = Queue()
    queue.put_nowait_batch([1, 2, 3])
    CRASH_AT[0] = 3
    assert ftray.get(consume.remote(queue)) == [4, 6]
