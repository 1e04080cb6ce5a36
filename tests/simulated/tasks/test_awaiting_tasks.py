"""A task that waits for its subtasks in a coroutine or a future lends its CPU, until they or the task end."""

from __future__ import annotations

import asyncio
import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray


@ftray.remote
def one(seconds=0):
    time.sleep(seconds)
    return 1


@ftray.remote
def ones():
    yield 1


async def awaited():
    return await one.remote()


async def as_future():
    return await one.remote().as_future()


async def streamed():
    return sum([await ref async for ref in ones.remote()])


WAITS = {
    "await": lambda: asyncio.run(awaited()),
    "as_future": lambda: asyncio.run(as_future()),
    "async for": lambda: asyncio.run(streamed()),
    "future": lambda: one.remote().future().result(),
}


def free_cpus():
    return ftray.available_resources().get("CPU", 0)


@pytest.mark.parametrize("how", WAITS)
@simulated(cpus=1)
def test_tasks_that_hold_all_cpus_get_their_subtasks(cluster, how):
    parent = ftray.remote(lambda: WAITS[how]())
    assert ftray.get([parent.remote() for _ in range(3)], timeout=60) == [1, 1, 1]


@simulated(cpus=1)
def test_a_task_takes_its_cpu_back(cluster):
    @ftray.remote
    def parent():
        asyncio.run(awaited())
        wait_until(lambda: not free_cpus())
        time.sleep(10)  # In virtual time, the task goes on working, and must keep its CPU.
        return free_cpus()

    assert ftray.get(parent.remote()) == 0


@pytest.mark.parametrize("fails", [False, True])
@simulated(cpus=1)
def test_a_worker_goes_on_after_its_task_has_left_a_future_behind(cluster, fails):
    @ftray.remote
    def parent():
        future = one.options(num_cpus=0).remote(70).future()
        wait_until(free_cpus)
        assert not fails
        return future.done()

    ftray.wait([parent.remote()])
    assert ftray.get([one.remote() for _ in range(10)], timeout=60) == [1] * 10
