"""Pipelines that are timed beside the same work with a window, which the program keeps by hand.

Role: each function draws one kind of program. A *step* submits the work for one block, and returns its last futures.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random

from property_tests.searches.scheduling.judge import Trait
from property_tests.searches.scheduling.memory_programs import draw_small_stores
from property_tests.searches.scheduling.owner import Future, Owner
from property_tests.searches.scheduling.program import BLOCK_BYTES, Cluster, Program
from property_tests.searches.scheduling.record import Work

Step = Callable[[], Sequence[Future]]


def fold(rng: Random) -> Program:
    """Each block updates a state that the next one needs: `w = update(w, load())`, perhaps with a task between."""
    cluster, count = draw_small_stores(rng)
    load_ms, update_ms = rng.choice(((100, 0.1), (1, 20), (30, 30)))
    load = Work("load", load_ms, BLOCK_BYTES)
    update = Work("update", update_ms, rng.choice((0, 0, BLOCK_BYTES)))
    has_gradient = rng.random() < 0.5

    def begin(owner: Owner) -> Step:
        state = owner.submit(update)

        def step() -> Sequence[Future]:
            nonlocal state
            change = owner.submit(load)
            if has_gradient:
                change = owner.submit(Work("gradient", 0.1), state, change)
            state = owner.submit(update, state, change)
            return [owner.submit(Work("report"), state) if update.stored_bytes else state]

        return step

    return _with_window(cluster, 2 * count, begin)


def second_consumer(rng: Random) -> Program:
    """A fast and a slow consumer read each block, or each of them reads one of a task's two returns."""
    cluster, count = draw_small_stores(rng)
    load = Work("load", rng.choice((1, 5, 10)), BLOCK_BYTES)
    reads = [Work("glance", rng.uniform(1, 10)), Work("study", rng.uniform(30, 60))]
    rng.shuffle(reads)
    form = rng.choice(("actors", "returns", "task and actor"))
    if form == "returns":
        cluster = replace(cluster, store_bytes=2 * cluster.store_bytes)

    def begin(owner: Owner) -> Step:
        readers = [partial(owner.call, owner.create_actor("reader"), read) for read in reads]
        if form == "task and actor":
            readers[0] = partial(owner.submit, reads[0])

        def step() -> Sequence[Future]:
            blocks = owner.submit_twins(load) if form == "returns" else [owner.submit(load)] * 2
            return [read(block) for read, block in zip(readers, blocks)]

        return step

    return _with_window(cluster, 2 * count, begin)


def repeated_stage(rng: Random) -> Program:
    """One function makes each block and takes it again, before it goes to a slow actor."""
    cluster, count = draw_small_stores(rng)
    load = Work("load", rng.choice((1, 5)), BLOCK_BYTES)
    times = rng.randint(1, 2)
    read = Work("read", rng.uniform(30, 60))

    def begin(owner: Owner) -> Step:
        reader = owner.create_actor("reader")

        def step() -> Sequence[Future]:
            block = owner.submit(load)
            for _ in range(times):
                block = owner.submit(load, block)
            return [owner.call(reader, read, block)]

        return step

    return _with_window(cluster, count, begin)


def ordered_after_loss(rng: Random) -> Program:
    """An actor reads converted blocks in order, and a node with loaded blocks is lost."""
    cluster = Cluster(2, rng.randint(2, 3), separate_head=True)
    convert = Work("convert", rng.uniform(200, 300))
    read = Work("read", convert.duration_ms / cluster.cpus)
    count = 30 * cluster.cpus

    def begin(owner: Owner) -> Step:
        reader = owner.create_actor("reader", on_own_node=True)
        return lambda: [owner.call(reader, read, owner.submit(convert, owner.submit(Work("load", 1, BLOCK_BYTES))))]

    def lose_node(owner: Owner) -> None:
        owner.sleep(2 * convert.duration_ms)
        owner.kill_last_node()

    program = _with_window(cluster, count, begin)
    assert program.windowed is not None
    return replace(program, jobs=program.jobs | {"fault": lose_node}, windowed=program.windowed | {"fault": lose_node})


def new_consumer(rng: Random) -> Program:
    """A function's blocks go to an actor, and right after that to the driver, which reads with `as_completed`."""
    cluster, count = draw_small_stores(rng)
    load = Work("load", rng.choice((1, 5)), BLOCK_BYTES)
    read = Work("read", rng.uniform(20, 50))

    def main(owner: Owner, window: int) -> None:
        reader = owner.create_actor("reader")
        _run_steps(owner, lambda: [owner.call(reader, read, owner.submit(load))], count, window)
        for start in range(0, count, window):
            for block in owner.as_completed(owner.submit_all([load] * min(window, count - start))):
                owner.get(block)
                owner.sleep(read.duration_ms)

    windowed = {"main": partial(main, window=_window_of(cluster))}
    return Program(cluster, {"main": partial(main, window=count)}, Trait.PIPELINE, windowed=dict(windowed))


def _with_window(cluster: Cluster, count: int, begin: Callable[[Owner], Step]) -> Program:
    def main(window: int) -> Callable[[Owner], None]:
        return lambda owner: _run_steps(owner, begin(owner), count, window)

    return Program(cluster, {"main": main(count)}, Trait.PIPELINE, windowed={"main": main(_window_of(cluster))})


def _window_of(cluster: Cluster) -> int:
    return 2 * cluster.total_cpus


def _run_steps(owner: Owner, step: Step, count: int, window: int) -> None:
    unfinished: deque[Sequence[Future]] = deque()
    for _ in range(count):
        if len(unfinished) == window:
            owner.get(*unfinished.popleft())
        unfinished.append(step())
    owner.get(*(future for futures in unfinished for future in futures))
