"""Programs in which jobs, large requests, blocked tasks and stuck processes compete for CPUs.

Role: each function draws one kind of program.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from property_tests.searches.scheduling.judge import Trait
from property_tests.searches.scheduling.owner import Owner, Script
from property_tests.searches.scheduling.program import (
    Cluster,
    Program,
    backlog,
    draw_cluster,
    run_all,
    varied,
    with_background,
)
from property_tests.searches.scheduling.record import Work
from property_tests.searches.scheduling.tolerances import STUCK_MS


def group(rng: Random) -> Program:
    """A placement group that needs a whole node, beside a backlog of small tasks."""
    cluster = draw_cluster(rng)
    work = Work("group", 200, cpus=cluster.cpus)
    bundles = rng.choice((1, cluster.cpus))
    return _beside_small_tasks(rng, cluster, lambda owner: owner.hold_group(work, bundles))


def large_task(rng: Random) -> Program:
    """Tasks that need several CPUs, beside a backlog of small ones."""
    cluster = draw_cluster(rng)
    works = varied(rng, Work("large", 200, cpus=rng.randint(2, cluster.cpus)), rng.randint(1, 2))
    return _beside_small_tasks(rng, cluster, run_all(works))


def large_actor(rng: Random) -> Program:
    """An actor that needs CPUs, beside a backlog of small tasks."""
    cluster = draw_cluster(rng)
    cpus = rng.randint(1, cluster.cpus)

    def use_actor(owner: Owner) -> None:
        actor = owner.create_actor("large", cpus)
        owner.get(owner.call(actor, Work("serve", 200)))
        owner.kill(actor)

    return _beside_small_tasks(rng, cluster, use_actor)


def _beside_small_tasks(rng: Random, cluster: Cluster, ask: Script) -> Program:
    duration_ms = rng.choice((300, 800, 2_000, 2_000, 4_000))
    small = backlog(rng, Work("small", duration_ms), cluster.total_cpus, 5 * duration_ms + 1_000)
    after_ms = duration_ms * rng.uniform(0.3, 2.0)
    is_one_job = rng.random() < 0.4

    def main(owner: Owner) -> None:
        futures = owner.submit_all(small if is_one_job else [])
        owner.sleep(after_ms)
        ask(owner)
        owner.get(*futures)

    return Program(cluster, {"main": main} if is_one_job else {"main": main, "sweep": run_all(small)})


def jobs(rng: Random) -> Program:
    """A plain job beside others, most of which submit from several parent tasks."""
    count = rng.choice((2, 2, 2, 3))
    cluster = draw_cluster(rng, (count, 2 * count))
    scripts = {}
    for number in range(count):
        leaves = backlog(rng, Work(f"leaf{number}", rng.uniform(200, 350)), cluster.total_cpus // count, 6_500)
        parents = rng.choice((0, 2, 4, 6)) if number else 0
        after_ms = rng.uniform(0, 400)
        if parents:
            scripts[f"nested{number}"] = _nested(leaves, parents, after_ms)
        else:
            scripts[f"plain{number}"] = run_all(leaves, after_ms)
    return Program(cluster, scripts, Trait.BUSY_JOBS)


def _nested(leaves: Sequence[Work], parents: int, after_ms: float) -> Script:
    def script(owner: Owner) -> None:
        owner.sleep(after_ms)
        owner.get(*(owner.submit(Work("parent"), script=run_all(leaves[first::parents])) for first in range(parents)))

    return script


def blocked_tasks(rng: Random) -> Program:
    """An unrelated task behind many that wait in `get` for a long one."""
    cluster = Cluster(rng.choice((1, 1, 1, 2)), 2)
    long = Work("long", rng.uniform(3_000, 5_000))
    waiters = varied(rng, Work("waiter", 20), cluster.nodes * rng.randint(14, 24))
    after_ms = rng.choice((0, 300))

    def main(owner: Owner) -> None:
        awaited = owner.submit(long)
        futures = [owner.submit(work, script=lambda task: task.get(*task.borrowed), lend=[awaited]) for work in waiters]
        owner.sleep(after_ms)
        owner.get(owner.submit(Work("unrelated", 50)))
        owner.get(*futures)

    return with_background(rng, Program(cluster, {"main": main}))


def held_gil(rng: Random) -> Program:
    """One of many short tasks holds the GIL, while others are queued at its worker."""
    works = varied(rng, Work("short", rng.uniform(0.1, 0.6)), rng.randint(200, 400))
    held_ms = STUCK_MS + rng.uniform(1_000, 2_000)
    scripts: dict[int, Script] = {rng.randrange(60, len(works) - 60): lambda task: task.freeze(held_ms)}

    def main(owner: Owner) -> None:
        owner.get(*(owner.submit(work, script=scripts.get(number)) for number, work in enumerate(works)))

    return with_background(rng, Program(draw_cluster(rng), {"main": main}))


def suspended_driver(rng: Random) -> Program:
    """A driver is suspended while it has all CPUs, and another job needs them."""
    cluster = draw_cluster(rng)
    own = backlog(rng, Work("own", rng.uniform(150, 400)), cluster.total_cpus, 1_500)
    other = varied(rng, Work("other", 150), rng.randint(1, 2 * cluster.total_cpus))
    after_ms = rng.uniform(300, 800)
    suspended_ms = STUCK_MS + rng.uniform(1_000, 2_000)

    def suspended(owner: Owner) -> None:
        futures = owner.submit_all(own)
        owner.sleep(after_ms)
        owner.freeze(suspended_ms)
        owner.get(*futures)

    scripts = {"main": run_all(other, after_ms + rng.uniform(0, 500)), "suspended": suspended}
    return with_background(rng, Program(cluster, scripts))
