"""Programs that fill the object store or the workers' memory.

Role: each function draws one kind of program.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from random import Random

from property_tests.searches.scheduling.judge import Trait
from property_tests.searches.scheduling.owner import Future, Owner
from property_tests.searches.scheduling.program import (
    BLOCK_BYTES,
    MIB,
    Cluster,
    Program,
    backlog,
    draw_cluster,
    run_all,
    varied,
    with_background,
)
from property_tests.searches.scheduling.record import Work

HEAP_BYTES = 4_000 * MIB
BLOCKS_PER_READER = 5
"""A pipeline's store holds this many blocks for each CPU of the cluster, and for one further consumer."""

# --- heaps ------------------------------------------------------------------------------------------------------------


def large_input(rng: Random) -> Program:
    """One call of a function takes over half of a node's memory, and its other calls take next to none."""
    cluster = replace(draw_cluster(rng), heap_bytes=HEAP_BYTES)
    works = backlog(rng, Work("convert", rng.uniform(300, 600), heap_bytes=MIB), cluster.total_cpus - 1, 4_000)
    large = Work("convert", rng.uniform(4_000, 6_000), heap_bytes=int(HEAP_BYTES * rng.uniform(0.5, 0.62)))
    works.insert(rng.choice((0, rng.randrange(2 * cluster.total_cpus))), large)
    return with_background(rng, Program(cluster, {"main": run_all(works)}))


def large_heaps(rng: Random) -> Program:
    """All calls of one function have a large heap, and those of another function have none."""
    cluster = replace(draw_cluster(rng), heap_bytes=HEAP_BYTES)
    hungry = Work("hungry", rng.uniform(600, 1_000), heap_bytes=int(HEAP_BYTES * rng.uniform(0.08, 0.55)))
    works = varied(rng, hungry, 2 * cluster.total_cpus) + varied(rng, Work("lean", 200), rng.randint(0, 20))
    return with_background(rng, Program(cluster, {"main": run_all(works)}))


# --- full stores ------------------------------------------------------------------------------------------------------


def long_reader(rng: Random) -> Program:
    """An actor's long calls hold most of a store, and unrelated results fit beside their arguments."""
    cluster = replace(draw_cluster(rng), store_bytes=rng.randint(20, 30) * BLOCK_BYTES)
    parts = rng.randint(2, 3)
    load = Work("load", 1, int(cluster.store_bytes * rng.uniform(0.61, 0.7) / parts))
    read = Work("read", rng.uniform(1_000, 2_000))
    unrelated = varied(rng, Work("unrelated", rng.choice((0.5, 20, 100)), BLOCK_BYTES), rng.randint(3, 6))

    def main(owner: Owner) -> None:
        reader = owner.create_actor("reader")
        blocks = owner.submit_all([load] * parts)
        owner.wait(blocks, parts)
        reads = [owner.call(reader, read, block) for block in blocks]
        for work in unrelated:
            owner.get(owner.submit(work))
        owner.get(*reads)

    return with_background(rng, Program(cluster, {"main": main}))


def actors_in_turn(rng: Random) -> Program:
    """Each of several actors is handed all its blocks before the next one gets any."""
    count = rng.randint(3, 6)
    blocks = rng.randint(6, 10)
    cluster = replace(draw_cluster(rng), store_bytes=max(MIB, rng.randint(2 * count + 1, 3 * count) * BLOCK_BYTES))
    load = _draw_load(rng)
    read = Work("read", rng.uniform(250, 500))

    def main(owner: Owner) -> None:
        actors = [owner.create_actor("shard") for _ in range(count)]
        owner.get(*(owner.call(actor, read, owner.submit(load)) for actor in actors for _ in range(blocks)))

    return with_background(rng, Program(cluster, {"main": main}))


def barrier(rng: Random) -> Program:
    """The driver waits for more blocks than the stores hold, before anything reads them."""
    cluster, count = draw_small_stores(rng)
    load = _draw_load(rng)
    read = Work("read", 10)
    reads_early = rng.random() < 0.5

    def main(owner: Owner) -> None:
        blocks = owner.submit_all([load] * count)
        if reads_early:
            gates = [owner.submit(Work("gate"), script=lambda task: task.wait(task.borrowed, count), lend=blocks)]
        else:
            gates = []
            owner.wait(blocks, count)
        owner.get(*(owner.submit(read, block, *gates) for block in blocks))

    return with_background(rng, Program(cluster, {"main": main}, Trait.BARRIER))


# --- pipelines --------------------------------------------------------------------------------------------------------


def task_source(rng: Random) -> Program:
    """A pipeline of tasks that is submitted stage by stage: loads, perhaps maps or pairs, and readers."""
    shape = rng.choice(("loads", "maps", "pairs"))

    def source(owner: Owner, load: Work, count: int) -> Iterable[tuple[Future, ...]]:
        blocks = owner.submit_all([load] * count)
        if shape == "maps":
            blocks = [owner.submit(replace(load, function="map"), block) for block in blocks]
        return zip(blocks[: count // 2], blocks[count // 2 :]) if shape == "pairs" else zip(blocks)

    return _pipeline(rng, source)


def generator_source(rng: Random) -> Program:
    """A generator task feeds slower readers."""
    return _pipeline(rng, lambda owner, load, count: zip(owner.generate(load, count)))


def actor_source(rng: Random) -> Program:
    """An actor feeds slower readers."""

    def source(owner: Owner, load: Work, count: int) -> Iterable[tuple[Future, ...]]:
        actor = owner.create_actor("source")
        return ((owner.call(actor, load),) for _ in range(count))

    return _pipeline(rng, source)


def wait_loop(rng: Random) -> Program:
    """The driver reads blocks one by one with `wait` and `get`, more slowly than tasks make them."""
    cluster, count = draw_small_stores(rng)
    load = _draw_load(rng)
    read_ms = rng.uniform(20, 50)

    def main(owner: Owner) -> None:
        blocks = owner.submit_all([load] * count)
        while blocks:
            (block,) = owner.wait(blocks)
            blocks.remove(block)
            owner.get(block)
            owner.sleep(read_ms)

    return with_background(rng, Program(cluster, {"main": main}, Trait.PIPELINE))


def _pipeline(rng: Random, source: Callable[[Owner, Work, int], Iterable[tuple[Future, ...]]]) -> Program:
    """Draws a pipeline. `source` submits a given number of loads, and gives the arguments of each reader. Readers are
    tasks, or one actor."""
    cluster, count = draw_small_stores(rng)
    load = _draw_load(rng)
    has_actor = rng.random() < 0.35
    read = Work("read", rng.uniform(20, 50) * (1 if has_actor else cluster.total_cpus))

    def main(owner: Owner) -> None:
        if has_actor:
            reader = owner.create_actor("reader")
            owner.get(*(owner.call(reader, read, *blocks) for blocks in source(owner, load, count)))
        else:
            owner.get(*(owner.submit(read, *blocks) for blocks in source(owner, load, count)))

    return with_background(rng, Program(cluster, {"main": main}, Trait.PIPELINE))


def draw_small_stores(rng: Random) -> tuple[Cluster, int]:
    """A cluster, and an even number of blocks that exceeds all its stores."""
    cluster = draw_cluster(rng, (2, 3))
    blocks = BLOCKS_PER_READER * (cluster.total_cpus + 1) + rng.randint(0, 4)
    return replace(cluster, store_bytes=blocks * BLOCK_BYTES), 2 * (blocks * cluster.nodes // 2 + rng.randint(8, 14))


def _draw_load(rng: Random) -> Work:
    return Work("load", rng.choice((0.5, 1, 5, 10)), BLOCK_BYTES)
