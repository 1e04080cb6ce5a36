"""Programs of actors, durable actors and placement groups."""

from __future__ import annotations

import asyncio
import os
import random
from typing import Any

import ftray
from benchmarks.checks import check
from benchmarks.growth.meter import Run
from benchmarks.growth.tasks import count_errors, remote_echo
from ftray.exceptions import ActorDiedError, TaskCancelledError
from ftray.util import DurableDict
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

CONCURRENCY = 40
SLOW_CALL_S = 0.1


class Counter:
    def __init__(self) -> None:
        self.count = 0
        self.entries: DurableDict[int, int] = DurableDict()

    def add(self, amount: int) -> int:
        self.count += amount
        return self.count

    def store(self, key: int) -> int:
        self.entries[key] = key
        return len(self.entries)

    def echo(self, value: int) -> int:
        return value

    def crash_once(self) -> None:
        if not ftray.get_runtime_context().was_current_actor_reconstructed:
            os._exit(1)

    def forward(self, other: Any) -> None:
        other.add.remote(1)


class Barrier:
    def __init__(self, parties: int) -> None:
        self.parties = parties
        self.waiting: list[asyncio.Future[int]] = []

    async def meet(self) -> int:
        """Returns the caller's place. The cancellations of `asyncio.Barrier` would take quadratic time themselves."""
        self.waiting.append(asyncio.get_running_loop().create_future())
        if len(self.waiting) == self.parties:
            for place, future in enumerate(self.waiting):
                future.set_result(place)
        return await self.waiting[-1]

    async def nap(self, value: int) -> int:
        await asyncio.sleep(SLOW_CALL_S)
        return value


def started_counter(**options: Any) -> Any:
    counter: Any = ftray.remote(**{"num_cpus": 0, **options})(Counter).remote()
    ftray.get(counter.add.remote(0))
    return counter


def calls(run: Run, size: int, **options: Any) -> None:
    counter = started_counter(**options)
    with run.measured():
        counts = ftray.get([counter.echo.remote(i) for i in range(size)])
    check("counts", counts, list(range(size)))


def dependent_calls(run: Run, size: int) -> None:
    counter, echo = started_counter(), remote_echo()
    with run.measured():
        counts = ftray.get([counter.add.remote(echo.remote(1)) for _ in range(size)])
    check("count", counts[-1], size)


def waiting_calls(run: Run, size: int) -> None:
    """All calls of an async actor run at once."""
    barrier: Any = ftray.remote(max_concurrency=size)(Barrier).remote(size)
    ftray.get(barrier.__ray_ready__.remote())
    with run.measured():
        places = ftray.get([barrier.meet.remote() for _ in range(size)])
    check("places", sorted(places), list(range(size)))


def cancelled_calls(run: Run, size: int) -> None:
    """Running calls of an async actor are cancelled in random order."""
    barrier: Any = ftray.remote(max_concurrency=size + 1)(Barrier).remote(size + 1)
    refs = [barrier.meet.remote() for _ in range(size)]
    ftray.get(barrier.nap.remote(0))
    with run.measured():
        for ref in random.Random(size).sample(refs, size):
            ftray.cancel(ref)
        count = count_errors(refs, TaskCancelledError)
    check("cancelled calls", count, size)


def calls_from_tasks(run: Run, size: int, **options: Any) -> None:
    counter = started_counter(**options)
    add: Any = ftray.remote(lambda handle: ftray.get(handle.add.remote(1)))
    with run.measured():
        counts = ftray.get([add.remote(counter) for _ in range(size)])
    check("counts", sorted(counts), list(range(1, size + 1)))


def named(run: Run, size: int) -> None:
    names = [f"{i} of {size}" for i in range(size)]
    cls: Any = ftray.remote(num_cpus=0)(Counter)
    with run.measured():
        actors = [cls.options(name=name).remote() for name in names]
        counts = ftray.get([ftray.get_actor(name).add.remote(1) for name in names])
        for actor in actors:
            ftray.kill(actor)
    check("counts", counts, [1] * size)


def pending(run: Run, size: int) -> None:
    """Actors wait for a resource that no node has, and are killed."""
    cls: Any = ftray.remote(resources={"absent": 1})(Counter)
    with run.measured():
        actors = [cls.remote() for _ in range(size)]
        refs = [actor.add.remote(1) for actor in actors]
        for actor in actors:
            ftray.kill(actor)
        count = count_errors(refs, ActorDiedError)
    check("errors", count, size)


def restart(run: Run, size: int) -> None:
    counter = started_counter(max_restarts=1, max_task_retries=1)
    with run.measured():
        counter.crash_once.remote()
        values = ftray.get([counter.echo.remote(i) for i in range(size)])
    check("values", values, list(range(size)))


def lost_nodes(run: Run, size: int) -> None:
    """An async actor loses its node twice while its calls run."""
    node = run.cluster.add_node(num_cpus=1)
    options = {"num_cpus": 1, "max_restarts": -1, "max_task_retries": 8, "max_concurrency": CONCURRENCY}
    actor: Any = ftray.remote(**options)(Barrier).remote(1)
    with run.measured():
        refs = [actor.nap.remote(i) for i in range(size)]
        for loss in (1, 2):
            ftray.wait(refs, num_returns=max(1, loss * size // 5))
            run.cluster.remove_node(node, allow_graceful=False)
            node = run.cluster.add_node(num_cpus=1)
        values = ftray.get(refs)
    ftray.kill(actor)
    run.cluster.remove_node(node, allow_graceful=False)
    check("values", values, list(range(size)))


def durable_entries(run: Run, size: int) -> None:
    counter = started_counter(durable=True)
    with run.measured():
        ftray.get([counter.store.remote(i) for i in range(size)])
        ftray.kill(counter, no_restart=False)
        count = ftray.get(counter.store.remote(0))
    check("entries", count, size)


def durable_keys(run: Run, size: int) -> None:
    counter = started_counter(durable=True)
    with run.measured():
        counts = ftray.get([counter.add.options(idempotency_key=f"order {i // 2}").remote(1) for i in range(2 * size)])
    check("count", counts[-1], size)


def durable_forwards(run: Run, size: int) -> None:
    sender, receiver = started_counter(durable=True), started_counter(durable=True)
    with run.measured():
        ftray.get([sender.forward.remote(receiver) for _ in range(size)])
        while ftray.get(receiver.add.remote(0)) < size:
            pass
    check("count", ftray.get(receiver.add.remote(0)), size)


def queued_groups(run: Run, size: int) -> None:
    """Two groups fit at once, and each is removed when it is ready."""
    with run.measured():
        for group in [placement_group([{"CPU": 1}]) for _ in range(size)]:
            check("the group is ready", group.wait(600), True)
            remove_placement_group(group)


def bundles(run: Run, size: int) -> None:
    """One group, with a task in each bundle."""
    echo = remote_echo(num_cpus=0.001)
    with run.measured():
        group = placement_group([{"CPU": 0.001}] * size)
        strategies = [PlacementGroupSchedulingStrategy(group, i) for i in range(size)]
        values = [ftray.get(echo.options(scheduling_strategy=each).remote(i)) for i, each in enumerate(strategies)]
        remove_placement_group(group)
    check("values", values, list(range(size)))
