"""Programs with long backlogs of unequal or queued requests, with many owners, and with repeated losses.

Role: each function draws one kind of program. Their faults are many short delays, or computing that takes no virtual
time. So each states when it is due, or has a larger form whose steps are compared with its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

import ftray
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from property_tests.searches.scheduling import tolerances
from property_tests.searches.scheduling.owner import Owner
from property_tests.searches.scheduling.program import MIB, Cluster, Program, draw_cluster, run_all, varied
from property_tests.searches.scheduling.record import Work

RESTART_MS = 1_000.0
"""The time to notice that a node's process has ended, and to start an actor on another node."""


def _growing(draw: Callable[[int], Program], count: int) -> Program:
    return replace(draw(count), larger=draw(tolerances.GROWTH * count))


def own_amounts(rng: Random) -> Program:
    """A backlog of short or slow tasks that each state their own `memory`, in a random or sorted order."""
    cluster = draw_cluster(rng)
    work = Work("sized", rng.choice((0.2, 8, 60, 60)))
    arrange = rng.choice((list, list, sorted, partial(sorted, reverse=True)))

    def draw(count: int) -> Program:
        sizes = arrange(rng.sample(range(MIB, 20 * MIB), count))
        works = [replace(each, memory_bytes=size) for each, size in zip(varied(rng, work, count), sizes, strict=True)]
        return Program(cluster, {"main": run_all(works)})

    return _growing(draw, 50)


class _Member:
    def serve(self) -> None:
        pass


def _start_member(**options: Any) -> tuple[Any, Any]:
    """Returns an actor and a call of it."""
    actor_class: Any = ftray.remote(_Member)
    actor = actor_class.options(num_cpus=1, **options).remote()
    return actor, actor.serve.remote()


def queued_groups(rng: Random) -> Program:
    """Far more placement groups than fit, equal or each with its own `memory`. Each is removed once it is ready."""
    return _queued_groups(rng, lambda group: (None, group.ready()))


def groups_with_tasks(rng: Random) -> Program:
    """Far more placement groups than fit, each with a task that is submitted at once."""
    function: Any = ftray.remote(lambda: None)
    return _queued_groups(rng, lambda group: (None, function.options(**_inside(group)).remote()))


def groups_with_actors(rng: Random) -> Program:
    """Far more placement groups than fit, each with an actor that is created at once."""
    return _queued_groups(rng, lambda group: _start_member(**_inside(group)))


def _inside(group: Any) -> dict[str, Any]:
    return {"scheduling_strategy": PlacementGroupSchedulingStrategy(group)}


def _queued_groups(rng: Random, use: Callable[[Any], tuple[Any, Any]]) -> Program:
    """`use` returns what must stay alive, and the reference to wait for."""
    cluster = Cluster(rng.choice((1, 2)), 2)
    step_bytes = rng.choice((0, 1))

    def main(count: int, owner: Owner) -> None:
        groups = [placement_group([{"CPU": 1, "memory": MIB + step_bytes * number}]) for number in range(count)]
        for group, (_, ref) in zip(groups, list(map(use, groups)), strict=True):
            ftray.get(ref)
            remove_placement_group(group)

    return _growing(lambda count: Program(cluster, {"main": partial(main, count)}), 25)


def queued_actors(rng: Random) -> Program:
    """Far more actors than fit, equal or each with its own `memory`. Each is killed after one call."""
    cluster = Cluster(rng.choice((1, 2)), 2)
    step_bytes = rng.choice((0, 1))

    def main(count: int, owner: Owner) -> None:
        for actor, ref in [_start_member(memory=MIB + step_bytes * number) for number in range(count)]:
            ftray.get(ref)
            ftray.kill(actor)

    return _growing(lambda count: Program(cluster, {"main": partial(main, count)}), 50)


def submitting_actors(rng: Random) -> Program:
    """More actors than CPUs each submit a batch of short tasks, round after round. Their CPUs are half busy."""
    cluster = Cluster(1, 2)
    batch = [Work("short", 0.5)] * rng.randint(15, 30)
    count = rng.randint(3, 5)
    rounds = 10

    def main(owner: Owner) -> None:
        actors = [owner.create_actor("submitter") for _ in range(count)]
        for _ in range(rounds):
            owner.get(*(owner.call(actor, Work("submit"), script=run_all(batch)) for actor in actors))

    work_ms = rounds * count * sum(work.duration_ms for work in batch) / cluster.total_cpus
    return Program(cluster, {"main": main}, due_ms=2 * work_ms + 2 * tolerances.WORKER_START_MS)


class _Client:
    async def call(self, duration_ms: float) -> str:
        await asyncio.sleep(duration_ms / 1000.0)
        return str(ftray.get_runtime_context().get_node_id())


def async_actor_losses(rng: Random) -> Program:
    """An async actor with a limit on retries loses several nodes, each while it runs many calls at once."""
    losses = rng.choice((2, 3))
    concurrency = rng.randint(10, 30)
    retries = rng.choice((3, 4, 8))
    duration_ms = rng.uniform(200, 500)
    waves = losses + 2

    def main(owner: Owner) -> None:
        actor_class: Any = ftray.remote(_Client)
        options = {"max_restarts": -1, "max_task_retries": retries, "max_concurrency": concurrency, "num_cpus": 1}
        actor = actor_class.options(**options).remote()
        refs = [actor.call.remote(duration_ms) for _ in range(waves * concurrency)]
        for wave in range(1, losses + 1):
            node_id = ftray.get(refs[: wave * concurrency])[-1]
            owner.sleep(duration_ms / 2)
            owner.kill_node(node_id)
        ftray.get(refs)

    due_ms = waves * duration_ms + (losses + 1) * (duration_ms / 2 + RESTART_MS)
    return Program(Cluster(losses + 1, 1, separate_head=True), {"main": main}, due_ms=due_ms)
