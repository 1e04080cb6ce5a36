"""Baselines that need no installation, measured like ftray.

Role: the standard library's process pools, with two processes, the same function, one by one and 1,000 in flight; and a
plain copy into shared memory, which no store can beat. DBOS is the exception: it runs in an interpreter that the user
names.
"""

from __future__ import annotations

import mmap
import multiprocessing
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor

from ftray.perf.micro import checkpoints, machines, nodes
from ftray.perf.micro.broadcasts import copies
from ftray.perf.micro.definitions import COPIES, EXECUTOR, MEMCPY, POOL, SOCKET
from ftray.perf.micro.measures import IN_FLIGHT, PUT_BYTES, SETTLE_S, Samples, calls_of_executor, rates
from ftray.perf.micro.remote import make_block, nothing

PROCESSES = 2


def executor_sync() -> Samples:
    with ProcessPoolExecutor(PROCESSES) as pool:
        yield from rates(lambda: pool.submit(nothing).result())


def executor_in_flight(processes: int = PROCESSES) -> Samples:
    with ProcessPoolExecutor(processes) as pool:
        yield from calls_of_executor(pool)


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


PEERS: Mapping[str, Mapping[str, Callable[[], Samples]]] = {
    EXECUTOR: {
        "tasks-sync": executor_sync,
        "tasks-1000": executor_in_flight,
        "executor-1": lambda: executor_in_flight(1),
    },
    POOL: {"tasks-sync": pool_sync, "tasks-1000": pool_in_flight},
    MEMCPY: {"put-100mb": copy_warm},
    SOCKET: {"nodes-transfer": nodes.bare_socket, "machines-transfer": machines.bare_socket},
    checkpoints.DBOS: {"checkpoint-sync": checkpoints.dbos_steps},
    COPIES: {"nodes-broadcast": copies},
}
"""Baseline -> benchmark name -> its equivalent measurement."""
