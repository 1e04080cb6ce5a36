"""The scheduler of a pool by simple rules: no batch is at two workers, none is lost whoever dies, and order is kept."""

from __future__ import annotations

import random

import pytest

from ftray.util.batches import RETRIES, Batch, Function
from ftray.util.multiprocessing.scheduler import (
    AHEAD_MAX,
    AHEAD_US,
    BRIEF_US,
    BUNDLE_MAX,
    BUNDLE_US,
    STARTS_FAILED_MAX,
    Effect,
    Fail,
    Kill,
    PoolScheduler,
    Run,
    StartWorker,
    StopWorker,
)

DEATH = RuntimeError("killed")


def batch(index: int = 0, function: Function | None = None) -> Batch:
    return Batch(None, index, 0, function or Function(None, True), index)


def known(item_us: float) -> Function:
    function = Function(None, True)
    function.item_us = item_us
    return function


class Scheduler(PoolScheduler):
    """Remembers the latest run of each batch."""

    def __init__(self, *arguments: int | None) -> None:
        super().__init__(*arguments)
        self.run_of: dict[Batch, Run] = {}

    def take_effects(self) -> list[Effect]:
        effects = list(iter(self.next_effect, None))
        self.run_of |= {each: run for run in effects if isinstance(run, Run) for each in run.batches}
        return effects


def scheduler_of(size: int, batches_max: int | None = None, takes_bundles: bool = False) -> Scheduler:
    scheduler = Scheduler(size, batches_max)
    hired = [effect.number for effect in scheduler.take_effects() if isinstance(effect, StartWorker)]
    assert len(hired) == size
    for number in hired:
        scheduler.started(number, takes_bundles)
    return scheduler


def runs(scheduler: Scheduler) -> list[tuple[int, ...]]:
    """The worker and the batches of each new run."""
    found = [effect for effect in scheduler.take_effects() if isinstance(effect, Run)]
    return [(run.number, *(each.index for each in run.batches)) for run in found]


def test_batches_run_in_order_one_for_each_worker() -> None:
    scheduler = scheduler_of(2)
    batches = [batch(index) for index in range(4)]
    for each in batches:
        scheduler.submit([each])
    assert runs(scheduler) == [(1, 0), (2, 1)]
    scheduler.finished(scheduler.run_of[batches[1]])
    assert runs(scheduler) == [(2, 2)]
    scheduler.finished(scheduler.run_of[batches[1]])  # said again: it has another batch by now
    assert runs(scheduler) == []
    scheduler.finished(scheduler.run_of[batches[0]])
    assert runs(scheduler) == [(1, 3)]


def test_short_ones_go_ahead_as_far_as_they_are_expected_to_be_short() -> None:
    scheduler = scheduler_of(2)
    function = known(BRIEF_US / 4)
    batches = [batch(index, function) for index in range(20)]
    for each in batches:
        scheduler.submit([each])
    assert runs(scheduler) == [(1, 0), (2, 1), (1, 2), (2, 3), (1, 4), (2, 5), (1, 6), (2, 7)]
    scheduler.finished(scheduler.run_of[batches[0]])
    assert runs(scheduler) == [(1, 8)]
    unknown = scheduler_of(1)
    for index in range(3):
        unknown.submit([batch(index)])
    assert runs(unknown) == [(1, 0)]
    tiny = scheduler_of(1)
    for index in range(1000):
        tiny.submit([batch(index, known(1.0))])
    assert len(runs(tiny)) == AHEAD_MAX


@pytest.mark.parametrize(
    ("item_us", "count", "sent"), [(BRIEF_US, 20, 6), (AHEAD_US / 2, 20, 4), (AHEAD_US / 2, 3, 2), (AHEAD_US, 20, 2)]
)
def test_few_longer_batches_go_ahead_and_never_the_last(item_us, count, sent) -> None:
    scheduler = scheduler_of(2)
    function = known(item_us)
    scheduler.submit(batch(index, function) for index in range(count))
    assert len(runs(scheduler)) == sent


def test_the_batches_after_a_long_one_in_a_bundle_go_to_different_workers() -> None:
    scheduler = scheduler_of(3, None, True)
    function = known(1.0)
    function.bundle_max = 10
    scheduler.submit(batch(index, function) for index in range(30))
    first, *others = scheduler.take_effects()
    for run in others:
        scheduler.finished(run)
    scheduler.spread_after(first, 4)
    scheduler.narrow(first, 4, 5)
    assert runs(scheduler) == [(2, 5), (3, 6)]


def test_what_is_behind_a_long_one_comes_back_in_order() -> None:
    scheduler = scheduler_of(2)
    function = known(1.0)
    batches = [batch(index, function) for index in range(8)]
    for each in batches:
        scheduler.submit([each])
    assert [index for number, index in runs(scheduler) if number == 1] == [0, 2, 4, 6]
    late = batch(8, known(1e9))
    scheduler.submit([late])
    for index in (2, 4, 6):
        scheduler.on_returned(scheduler.run_of[batches[index]])
    assert function.item_us == AHEAD_US
    assert runs(scheduler) == []  # it is not thought to be short any more
    scheduler.on_returned(scheduler.run_of[batches[2]])  # said again
    for index in (1, 3, 5, 7):
        scheduler.finished(scheduler.run_of[batches[index]])
    assert runs(scheduler) == [(2, 2)]
    assert [each.index for each in scheduler.pending] == [4, 6, 8]


@pytest.mark.parametrize(
    ("item_us", "is_small", "batches_max", "takes_bundles", "largest"),
    [
        (1.0, True, None, True, BUNDLE_MAX),
        (BUNDLE_US / 5, True, None, True, 5),
        (1.0, False, None, True, 1),
        (1.0, True, 10_000, True, 1),
        (1.0, True, None, False, 1),
    ],
)
def test_bundles_grow_only_for_short_and_small_batches(item_us, is_small, batches_max, takes_bundles, largest) -> None:
    scheduler = scheduler_of(1, batches_max, takes_bundles)
    function = known(item_us)
    scheduler.submit(batch(index, function) for index in range(3_000))
    sizes = []
    while sent := scheduler.take_effects():
        for run in sent:
            sizes.append(len(run.batches))
            run.is_small = is_small
            scheduler.finished(run)
    assert (sizes[0], max(sizes), sum(sizes)) == (1, largest, 3_000)


@pytest.mark.parametrize(("count", "expected"), [(2, [(1, 0), (2, 1)]), (5, [(1, 0, 1, 2), (2, 3, 4)])])
def test_idle_workers_share_a_small_map(count: int, expected: list[tuple[int, ...]]) -> None:
    scheduler = scheduler_of(2, takes_bundles=True)
    function = Function(None, True, 1.0, BUNDLE_MAX)
    scheduler.submit(batch(index, function) for index in range(count))
    assert runs(scheduler) == expected


def test_nothing_overtakes_the_rest_of_a_bundle_that_ends_early() -> None:
    scheduler = scheduler_of(1, takes_bundles=True)
    function = Function(None, True, 1.0, 4)
    scheduler.submit(batch(index, function) for index in range(8))
    first, second = scheduler.take_effects()
    assert [each.index for each in scheduler.narrow(first, 1, 2)] == [0]
    scheduler.finished(first)
    assert runs(scheduler) == []
    scheduler.on_returned(second)
    assert runs(scheduler) == [(1, 2, 3, 4, 5), (1, 6, 7)]


def test_a_closed_pool_keeps_an_idle_worker_for_batches_that_may_come_back() -> None:
    scheduler = scheduler_of(2)
    scheduler.submit(batch(index, known(1.0)) for index in range(3))
    scheduler.close()
    _, other, behind = scheduler.take_effects()
    scheduler.finished(other)
    assert scheduler.take_effects() == []
    scheduler.on_returned(behind)
    assert runs(scheduler) == [(2, 2)]


def test_how_long_calls_take_is_learnt() -> None:
    scheduler = scheduler_of(1)
    function = Function(None, True)
    ten = scheduler.take(Batch(None, 0, 0, function, None, 10))
    scheduler.measured(ten, 1_000.0)
    assert function.item_us == 100.0
    scheduler.measured(ten, 1_080.0)
    assert function.item_us == 101.0
    scheduler.measured(ten, 50_000.0)
    assert function.item_us == 5_000.0


def test_a_killer_convicts_itself() -> None:
    scheduler = scheduler_of(1)
    function = known(1.0)
    batches = [batch(index, function) for index in range(3)]  # the last one kills
    for each in batches:
        scheduler.submit([each])
    number = 1
    rest = set(range(3))
    alive = 3
    while alive:
        sent = [index for _, index in runs(scheduler)]
        if 2 in sent:
            scheduler.died(number, DEATH)
            effects = scheduler.take_effects()
            alive -= Fail(batches[2], DEATH) in effects
            rest -= {effect.batch.index for effect in effects if isinstance(effect, Fail)}
            if StartWorker(number + 1) in effects:
                number += 1
                scheduler.started(number)
        else:
            assert len(sent) == 1  # alone, after the first death
            scheduler.finished(scheduler.run_of[batches[sent[0]]])
            rest.discard(sent[0])
            alive -= 1
    assert not rest
    assert [each.deaths for each in batches] == [1, 0, RETRIES + 1]


def test_a_batch_waits_for_a_worker_that_has_started() -> None:
    scheduler = Scheduler(1)
    scheduler.submit([batch()])
    assert scheduler.take_effects() == [StartWorker(1)]
    scheduler.started(1)
    assert runs(scheduler) == [(1, 0)]


def test_a_lost_batch_goes_first_on_another_worker_and_fails_in_the_end() -> None:
    scheduler = scheduler_of(1)
    killer = batch(0)
    other = batch(1)
    scheduler.submit([killer])
    scheduler.submit([other])
    number = 1
    for _ in range(RETRIES):
        scheduler.take_effects()
        scheduler.died(number, DEATH)
        assert scheduler.take_effects() == [StartWorker(number + 1)]
        number += 1
        scheduler.started(number)
        assert [index for _, index in runs(scheduler)] == [0]
    scheduler.died(number, DEATH)
    effects = scheduler.take_effects()
    assert Fail(killer, DEATH) in effects and StartWorker(number + 1) in effects
    scheduler.started(number + 1)
    assert runs(scheduler) == [(number + 1, 1)]


@pytest.mark.parametrize(("evidence", "deaths"), [({"is_unsent": True}, 0), ({"lost_node": "a"}, 1)])
def test_a_batch_outlasts_many_workers_that_were_dead_before_it_came(evidence, deaths) -> None:
    scheduler = scheduler_of(2 * RETRIES)
    innocent = batch()
    scheduler.submit([innocent])
    for number in range(1, 2 * RETRIES + 1):
        assert runs(scheduler) == [(number, 0)]
        scheduler.died(number, DEATH, **evidence)
    assert innocent.deaths == deaths


@pytest.mark.parametrize("evidence", [lambda number: {"is_unsent": True}, lambda number: {"lost_node": str(number)}])
def test_a_batch_fails_if_all_its_new_workers_or_their_nodes_die(evidence) -> None:
    scheduler = scheduler_of(1)
    killer = batch()
    scheduler.submit([killer])
    for number in range(1, RETRIES + 3):
        if Fail(killer, DEATH) in scheduler.take_effects():
            return
        scheduler.died(number, DEATH, **evidence(number))
        scheduler.started(number + 1)
    assert Fail(killer, DEATH) in scheduler.take_effects()


def test_an_idle_worker_that_dies_is_replaced_and_gets_nothing() -> None:
    scheduler = scheduler_of(2)
    scheduler.died(1, DEATH)
    assert scheduler.take_effects() == [StartWorker(3)]
    scheduler.submit([batch(0)])
    scheduler.submit([batch(1)])
    assert runs(scheduler) == [(2, 0)]
    scheduler.started(3)
    assert runs(scheduler) == [(3, 1)]


def test_a_worker_leaves_after_its_last_batch() -> None:
    scheduler = scheduler_of(1, batches_max=1)
    first = batch(0)
    scheduler.submit([first])
    scheduler.submit([batch(1)])
    scheduler.take_effects()
    scheduler.finished(scheduler.run_of[first])
    assert scheduler.take_effects() == [StopWorker(1), StartWorker(2)]
    scheduler.started(2)
    assert runs(scheduler) == [(2, 1)]


def test_close_finishes_the_work_and_lets_everybody_leave() -> None:
    scheduler = scheduler_of(2)
    one = batch(0)
    two = batch(1)
    three = batch(2)
    scheduler.feeds = 1
    for each in (one, two):
        scheduler.submit([each])
    scheduler.take_effects()
    scheduler.close()
    scheduler.finished(scheduler.run_of[one])
    assert scheduler.take_effects() == []  # a feed may have more
    scheduler.submit([three])
    scheduler.feeds -= 1
    assert runs(scheduler) == [(1, 2)]
    scheduler.finished(scheduler.run_of[two])
    scheduler.finished(scheduler.run_of[three])
    assert sorted(effect.number for effect in scheduler.take_effects() if isinstance(effect, StopWorker)) == [1, 2]
    scheduler.on_exited(1)
    assert not scheduler.over
    scheduler.died(2, DEATH)  # also a way to leave
    assert scheduler.over and scheduler.take_effects() == []


def test_without_a_worker_that_starts_everything_fails() -> None:
    scheduler = Scheduler(1)
    waiting = batch()
    scheduler.submit([waiting])
    for number in range(1, STARTS_FAILED_MAX + 1):
        scheduler.take_effects()
        scheduler.died(number, DEATH)
    assert scheduler.take_effects() == [StartWorker(STARTS_FAILED_MAX + 1)]
    scheduler.died(STARTS_FAILED_MAX + 1, DEATH)
    assert scheduler.take_effects() == [Fail(waiting, DEATH)]
    late = batch()
    scheduler.submit([late])
    assert scheduler.take_effects() == [Fail(late, DEATH)]


def test_workers_that_die_together_while_they_start_count_as_one_failure() -> None:
    scheduler = Scheduler(8)
    for _ in range(STARTS_FAILED_MAX + 1):
        assert scheduler.broken is None
        for effect in scheduler.take_effects():
            scheduler.died(effect.number, DEATH)
    assert scheduler.broken is DEATH


def test_a_lost_result_gets_a_worker_even_after_the_last_one_has_exited() -> None:
    scheduler = scheduler_of(1)
    lost = batch()
    scheduler.submit([lost])
    scheduler.close()
    (run,) = scheduler.take_effects()
    scheduler.finished(run)
    assert scheduler.take_effects() == [StopWorker(1)]
    scheduler.on_exited(1)
    scheduler.retry([lost], DEATH)
    assert scheduler.take_effects() == [StartWorker(2)]
    scheduler.started(2)
    assert [run.batches for run in scheduler.take_effects()] == [[lost]]


def test_terminate_drops_what_runs_and_what_waits() -> None:
    scheduler = scheduler_of(1)
    running = batch(0)
    waiting = batch(1)
    scheduler.submit([running])
    scheduler.submit([waiting])
    scheduler.take_effects()
    scheduler.terminate(DEATH)
    assert set(scheduler.take_effects()) == {Kill(1), Fail(running, DEATH), Fail(waiting, DEATH)}
    assert scheduler.over
    scheduler.finished(scheduler.run_of[running])
    scheduler.died(1, DEATH)
    assert scheduler.take_effects() == []


@pytest.mark.parametrize("seed", range(30))
def test_whatever_happens_each_batch_has_one_end(seed: int) -> None:
    rng = random.Random(seed)
    scheduler = Scheduler(rng.randint(1, 4), rng.choice([None, 1, 3]))
    hired: set[int] = set()
    functions = [Function(None, True), known(1.0), known(AHEAD_US / 3)]
    running: dict[int, list[Run]] = {}
    leaving: set[int] = set()
    ends: dict[int, int] = {}
    order: list[int] = []
    submitted = 0

    def end(done: Batch) -> None:
        ends[done.index] = ends.get(done.index, 0) + 1

    def carry_out(effect: Effect) -> None:
        if isinstance(effect, StartWorker):
            hired.add(effect.number)
        elif isinstance(effect, Run):
            queue = running.setdefault(effect.number, [])
            assert effect.number not in leaving
            in_flight = {each for other in running.values() for run in other for each in run.batches}
            assert in_flight.isdisjoint(effect.batches)
            queue.append(effect)
            at_worker = [each for run in queue for each in run.batches]
            assert len(at_worker) == 1 or not any(each.solo for each in at_worker)
            order.extend(each.index for each in effect.batches if each.index not in order)
        elif isinstance(effect, StopWorker):
            assert not running.get(effect.number)
            leaving.add(effect.number)
        elif isinstance(effect, Fail):
            end(effect.batch)

    def step() -> None:
        kind = rng.random()
        busy = sorted(number for number, queue in running.items() if queue)
        if kind < 0.4 and hired:
            number = hired.pop()
            scheduler.started(number, rng.random() < 0.8)
        elif kind < 0.7 and busy:
            number = rng.choice(busy)
            run = running[number].pop(0)
            last = rng.randrange(len(run.batches))
            for done in scheduler.narrow(run, last, last + 1) + run.batches:
                end(done)
            assert scheduler.finished(run)
            scheduler.measured(run, rng.choice([0.5, 0.5, 10.0, 3 * AHEAD_US]))
        elif kind < 0.8 and busy:
            number = rng.choice(busy)
            queued = running[number][1:]
            running[number] = running[number][:1]
            for each in queued:
                scheduler.on_returned(each)
        elif kind < 0.85 and busy:
            number = rng.choice(busy)
            del running[number]
            scheduler.died(number, DEATH)
        elif leaving:
            number = leaving.pop()
            scheduler.on_exited(number)

    for _ in range(200):
        if submitted < 100 and rng.random() < 0.5:
            function = rng.choice([*functions, Function(None, True, 1.0, 4)])
            for _ in range(rng.choice([1, 1, 9])):
                scheduler.submit([batch(submitted, function)])
                submitted += 1
        step()
        for effect in scheduler.take_effects():
            carry_out(effect)
    scheduler.close()
    for _ in range(5000):
        for effect in scheduler.take_effects():
            carry_out(effect)
        if scheduler.over:
            break
        step()
    assert scheduler.over
    assert ends == dict.fromkeys(range(submitted), 1)
    assert order == sorted(order)
