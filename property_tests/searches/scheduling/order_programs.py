"""Programs with plenty of memory, in which the order of one owner's tasks matters.

Role: each function draws one kind of program.
"""

from __future__ import annotations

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
    varied,
    with_background,
)
from property_tests.searches.scheduling.record import Work


def graph(rng: Random) -> Program:
    """A random graph of plain tasks."""
    functions = [
        Work(f"stage{number}", rng.uniform(20, 300), rng.choice((0, BLOCK_BYTES)), rng.choice((0, 0, 100 * MIB)))
        for number in range(rng.randint(1, 4))
    ]
    works = [work for function in functions for work in varied(rng, function, rng.randint(8, 30))]
    if rng.random() < 0.5:
        rng.shuffle(works)
    return _graph_of(rng, works, reach=rng.choice((4, 16, 100)), arguments_max=rng.randint(1, 3))


def many_tasks(rng: Random) -> Program:
    """Hundreds or thousands of tasks, which are so short that several queue at each worker."""
    count = rng.choice((300, 300, 500, 500, 1_000, 3_000))
    works = varied(rng, Work("short", rng.uniform(0.3, 2.0)), count)
    return _graph_of(rng, works, reach=count, arguments_max=rng.randint(0, 1))


def _graph_of(rng: Random, works: list[Work], reach: int, arguments_max: int) -> Program:
    """Draws a graph in which each task takes its arguments from the `reach` tasks before it."""
    earlier = [range(max(0, number - reach), number) for number in range(len(works))]
    arguments = [rng.sample(each, min(len(each), rng.randint(0, arguments_max))) for each in earlier]

    def main(owner: Owner) -> None:
        futures: list[Future] = []
        for work, numbers in zip(works, arguments):
            futures.append(owner.submit(work, *(futures[number] for number in numbers)))
        owner.get(*futures)

    return Program(draw_cluster(rng), {"main": main}, Trait.PLAIN_GRAPH)


def chains(rng: Random) -> Program:
    """A plain task beside chains whose steps store their state."""
    cluster = draw_cluster(rng)
    width = cluster.total_cpus + rng.randint(0, 3)
    steps = backlog(rng, Work("step", rng.uniform(120, 250), BLOCK_BYTES), cluster.total_cpus, 3_000)
    after_ms = rng.uniform(300, 900)

    def main(owner: Owner) -> None:
        ends = owner.submit_all(steps[:width])
        for step in steps[width:]:
            ends.append(owner.submit(step, ends.pop(0)))
        owner.sleep(after_ms)
        owner.get(owner.submit(Work("plain", 20)))
        owner.get(*ends)

    return with_background(rng, Program(cluster, {"main": main}))


def priorities(rng: Random) -> Program:
    """Batches of different priorities, which arrive while earlier ones run."""
    cluster = draw_cluster(rng)
    work = Work("ranked", rng.uniform(100, 250))
    batches = [
        (backlog(rng, replace(work, priority=rng.randint(-1, 2)), cluster.total_cpus, 1_000), rng.choice((0, 150, 400)))
        for _ in range(rng.randint(2, 4))
    ]

    def main(owner: Owner) -> None:
        futures = []
        for works, pause_ms in batches:
            futures += owner.submit_all(works)
            owner.sleep(pause_ms)
        owner.get(*futures)

    return Program(cluster, {"main": main})


def lost_result(rng: Random) -> Program:
    """A result is lost with its node, while later tasks wait."""
    cluster = Cluster(rng.choice((2, 2, 3)), rng.randint(1, 2), separate_head=True)
    work = Work("part", rng.uniform(80, 200))
    later = backlog(rng, work, cluster.total_cpus - cluster.cpus, 3_000)
    after_ms = rng.uniform(0, 400)

    def main(owner: Owner) -> None:
        first = owner.submit(replace(work, stored_bytes=BLOCK_BYTES))
        owner.wait([first])
        futures = owner.submit_all(later)
        owner.sleep(after_ms)
        owner.kill_node_of(first)
        owner.get(first)
        owner.get(*futures)

    return with_background(rng, Program(cluster, {"main": main}))


def retries(rng: Random) -> Program:
    """Some tasks of a backlog crash their worker once."""
    cluster = draw_cluster(rng)
    works = backlog(rng, Work("part", rng.uniform(100, 250)), cluster.total_cpus, 2_500)
    scripts = dict.fromkeys(rng.sample(range(len(works) // 2), rng.randint(1, 2)), Owner.crash_once)

    def main(owner: Owner) -> None:
        owner.get(*(owner.submit(work, script=scripts.get(number)) for number, work in enumerate(works)))

    return with_background(rng, Program(cluster, {"main": main}))
