"""Programs in the style of the tutorials of `concurrent.futures`."""

from __future__ import annotations

import math
import zlib
from concurrent.futures import as_completed
from random import Random
from typing import TYPE_CHECKING

from benchmarks.checks import check

if TYPE_CHECKING:
    from benchmarks.everyday.run import Run


def is_prime(number: int) -> bool:
    return all(number % divisor for divisor in range(2, math.isqrt(number) + 1))


def executor_primes(run: Run) -> None:
    numbers = range(10**6, 10**6 + run.scaled(5_000))
    with run.timed(), run.executor() as executor:
        found = list(executor.map(is_prime, numbers))
    check("the primes", found, [is_prime(number) for number in numbers])


def executor_checksums(run: Run) -> None:
    blocks = [Random(seed).randbytes(1_000) * 1_000 for seed in range(run.scaled(200))]
    with run.timed(), run.executor() as executor:
        numbers = {executor.submit(zlib.crc32, block): number for number, block in enumerate(blocks)}
        found = {numbers[future]: future.result() for future in as_completed(numbers)}
    check("the checksums", found, dict(enumerate(map(zlib.crc32, blocks))))


def executor_steps(run: Run) -> None:
    """Each call needs the result of the one before it."""
    steps = run.scaled(2_000)
    total = 0
    with run.timed(), run.executor() as executor:
        for step in range(steps):
            total = executor.submit(sum, (total, step)).result()
    check("the total", total, sum(range(steps)))
