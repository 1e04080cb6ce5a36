"""Threads that wait are woken by their own results, and by nothing else."""

from __future__ import annotations

import time

import pytest
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import FtrayError, GetTimeoutError
from ftray.owner.shell.runtime import waiting

pytestmark = pytest.mark.heavy
THREADS = 16
SLEEPS = []
"""One for each time that a thread goes to sleep. All simulated processes share it."""


@pytest.fixture(autouse=True)
def count_sleeps(monkeypatch):
    real = waiting.wait_lock
    monkeypatch.setattr(waiting, "wait_lock", lambda lock, timeout_s: SLEEPS.append(timeout_s) or real(lock, timeout_s))


@ftray.remote(num_cpus=0)
class Source:
    def item(self):
        time.sleep(2)
        return 1

    def items(self, count):
        for _ in range(count):
            time.sleep(2)
            yield 1


WAYS = {
    "get": lambda source: lambda: ftray.get(source.item.remote()),
    "timeout": lambda source: lambda: ftray.get(source.item.remote(), timeout=float("inf")),
    "wait": lambda source: lambda: len(ftray.wait([source.item.remote()], timeout=500)[0]),
    "generators": lambda source: lambda: ftray.get(next(source.items.remote(1))),
    "one generator": lambda source: lambda shared=source.items.remote(THREADS): ftray.get(next(shared)),  # noqa: B008
}


def wait_in_threads(way, source):
    """The results arrive two seconds apart."""
    wait = WAYS[way](source)
    results = []
    threads = [system.Thread(target=lambda: results.append(wait())) for _ in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sum(results)


@pytest.mark.parametrize("way", WAYS)
@simulated()
def test_threads_of_a_driver_sleep_until_their_results(cluster, way):
    assert wait_in_threads(way, Source.remote()) == THREADS
    assert len(SLEEPS) <= 4 * THREADS


@simulated()
def test_threads_of_a_task_sleep_until_their_results(cluster):
    assert ftray.get(ftray.remote(wait_in_threads).remote("get", Source.remote())) == THREADS
    assert len(SLEEPS) <= 6 * THREADS


@simulated()
def test_a_threaded_actor_sleeps_until_borrowed_results(cluster):
    @ftray.remote(max_concurrency=THREADS)
    class Reader:
        def read(self, refs):
            return ftray.get(refs[0])

    reader = Reader.remote()
    source = Source.remote()
    assert sum(ftray.get([reader.read.remote([source.item.remote()]) for _ in range(THREADS)])) == THREADS
    assert len(SLEEPS) <= 8 * THREADS


@simulated(seeds=(0, 1))
def test_timeouts_and_errors_end_the_waits(cluster):
    ref = ftray.remote(lambda: time.sleep(1_000)).remote()
    ended = []

    def wait(timeout_s):
        try:
            ftray.get(ref, timeout=timeout_s)
        except FtrayError as error:
            ended.append(timeout_s if isinstance(error, GetTimeoutError) else None)

    threads = [system.Thread(target=wait, args=(timeout_s,)) for timeout_s in (1, None, 3, None, 2, None)]
    for thread in threads:
        thread.start()
    time.sleep(3.5)
    assert ended == [1, 2, 3]
    ftray.cancel(ref, force=True)
    for thread in threads:
        thread.join()
    assert ended[3:] == [None] * 3
