"""The programs. Each keeps all workers busy for `steps` steps of `STEP_S`, and checks its result.

Tasks sleep, so that four workers fit on a machine with two cores.
"""

from __future__ import annotations

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks.checks import check
from benchmarks.spot.clusters import Cluster, Progress
from benchmarks.spot.losses import WORKERS

STEPS = 100
STEP_S = 0.3
RESULT_BYTES = 1_000_000
DIGEST_BYTES = 32


def digest(number: int, *inputs: bytes) -> bytes:
    return hashlib.sha256(b"%d" % number + b"".join(each[-DIGEST_BYTES:] for each in inputs)).digest()


def filled(pattern: bytes) -> bytes:
    return pattern * (RESULT_BYTES // DIGEST_BYTES)


def compute(number: int, *inputs: bytes) -> bytes:
    time.sleep(STEP_S)
    return filled(digest(number, *inputs))


def iterative(cluster: Cluster, steps: int) -> None:
    """100 rounds, each of which needs the four 1 MB results of the last."""
    results: list[Any] = []
    expected: list[bytes] = []
    for _ in range(steps):
        results = [cluster.submit(compute, number, *results) for number in range(WORKERS)]
        expected = [digest(number, *expected) for number in range(WORKERS)]
        cluster.wait(results)
    check("the last round", cluster.get(results), [filled(each) for each in expected])


def independent(cluster: Cluster, steps: int) -> None:
    """400 independent results of 1 MB, collected at the end."""
    results = [cluster.submit(compute, number) for number in range(steps * WORKERS)]
    cluster.wait(results)
    for number, value in enumerate(cluster.get(results)):
        check(f"result {number}", value, filled(digest(number)))


def actors(cluster: Cluster, steps: int) -> None:
    """Four durable actors, with 100 calls each."""

    def client(number: int) -> None:
        add = cluster.counter(f"counter-{number}", STEP_S)
        for step in range(steps):
            check(f"the total of actor {number}", add(step, step + 1), (step + 1) * (step + 2) // 2)

    with ThreadPoolExecutor(WORKERS) as threads:
        list(threads.map(client, range(WORKERS)))


def count_up(saved: Progress, steps: int) -> int:
    done = saved.load()
    while done < steps:
        time.sleep(STEP_S)
        done += 1
        saved.save(done)
    return done


def progress(cluster: Cluster, steps: int) -> None:
    """Four tasks of 30 s, which save their progress every 0.3 s."""
    results = [cluster.submit(count_up, cluster.progress(f"task-{number}"), steps) for number in range(WORKERS)]
    check("the tasks' steps", cluster.get(results), [steps] * WORKERS)
