"""Baselines that need no installation, measured like ftray.

Role: as `measures.py`. The standard library's process pools have two processes, and run the same function as ftray. A
plain copy into shared memory is the rate that no store can beat.
"""

from __future__ import annotations

import mmap
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor

from benchmarks.micro import nodes
from benchmarks.micro.measures import IN_FLIGHT, PUT_BYTES, SETTLE_S, Samples, calls_of_executor, rates
from benchmarks.micro.remote import make_block, nothing

PROCESSES = 2


def executor_sync() -> Samples:
    with ProcessPoolExecutor(PROCESSES) as pool:
        yield from rates(lambda: pool.submit(nothing).result())


def executor_in_flight(processes: int = PROCESSES) -> Samples:
    with ProcessPoolExecutor(processes) as pool:
        yield from calls_of_executor(pool)


def executor_of_one() -> Samples:
    return executor_in_flight(1)


def pool_sync() -> Samples:
    with multiprocessing.Pool(PROCESSES) as pool:
        yield from rates(lambda: pool.apply(nothing))


def pool_in_flight() -> Samples:
    with multiprocessing.Pool(PROCESSES) as pool:

        def batch() -> None:
            for result in [pool.apply_async(nothing) for _ in range(IN_FLIGHT)]:
                result.get()

        yield from rates(batch, IN_FLIGHT)


def copy_warm() -> Samples:
    """Gigabytes per second of a copy into shared memory that was written before."""
    block = make_block(PUT_BYTES)
    with mmap.mmap(nodes.shared_block(), PUT_BYTES) as mapped:
        mapped[:] = block.data
        while True:
            time.sleep(SETTLE_S)
            started = time.perf_counter()
            mapped[:] = block.data
            yield PUT_BYTES / 1e9 / (time.perf_counter() - started)
