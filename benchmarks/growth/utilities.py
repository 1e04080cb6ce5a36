"""Programs of the libraries in `ftray.util`, and of the key-value store."""

from __future__ import annotations

import asyncio
import operator
from typing import Any

from benchmarks.checks import check
from benchmarks.growth.actors import started_counter
from benchmarks.growth.meter import Run
from benchmarks.growth.tasks import remote_echo
from benchmarks.processes import CPUS
from ftray.experimental.internal_kv import _internal_kv_del, _internal_kv_get, _internal_kv_list, _internal_kv_put
from ftray.util import ActorPool, FtrayExecutor, map_unordered
from ftray.util.multiprocessing import Pool
from ftray.util.queue import Queue

ON_CLUSTER: dict[str, Any] = {"num_cpus": 1}
"""With an option, a pool runs in the session through every interface. The suite `everyday` has the other kind."""


def mapped(run: Run, size: int) -> None:
    with run.measured():
        values: list[Any] = list(map_unordered(remote_echo(), range(size)))
    check("values", sorted(values), list(range(size)))


def actor_pool(run: Run, size: int, method: str) -> None:
    pool: Any = ActorPool([started_counter() for _ in range(CPUS)])
    with run.measured():
        values = list(getattr(pool, method)(lambda actor, value: actor.echo.remote(value), range(size)))
    check("values", sorted(values), list(range(size)))


def queue(run: Run, size: int, durable: bool = False) -> None:
    """The queue is filled item by item. Then half of the items leave through `get`, and half through `take`."""
    items = Queue(durable=durable)
    items.qsize()
    with run.measured():
        for i in range(size):
            items.put(i)
        values = [items.get() for _ in range(size // 2)]
        while len(values) < size:
            with items.take() as item:
                values.append(item)
    items.shutdown()
    check("values", values, list(range(size)))


def queue_waiters(run: Run, size: int) -> None:
    items = Queue()
    items.qsize()

    async def exchange() -> list[int]:
        readers = [asyncio.create_task(items.get_async()) for _ in range(size)]
        for i in range(size):
            await items.put_async(i)
        return list(await asyncio.gather(*readers))

    with run.measured():
        values = asyncio.run(exchange())
    items.shutdown()
    check("values", sorted(values), list(range(size)))


def pool(run: Run, size: int) -> None:
    with Pool(CPUS, ray_remote_args=ON_CLUSTER) as workers:
        workers.map(abs, range(CPUS))
        with run.measured():
            results = [workers.apply_async(abs, (i,)) for i in range(size)]
            values = [result.get() for result in results] + list(workers.imap(abs, range(size)))
    check("values", values, 2 * list(range(size)))


def executor(run: Run, size: int) -> None:
    with FtrayExecutor(CPUS, **ON_CLUSTER) as workers:
        list(workers.map(abs, range(CPUS)))
        with run.measured():
            futures = [workers.submit(abs, i) for i in range(size)]
            values = [future.result() for future in futures]
    check("values", values, list(range(size)))


def joblib_calls(run: Run, size: int) -> None:
    import joblib

    from ftray.util.joblib import register_ftray

    register_ftray()
    with joblib.parallel_config("ftray", ray_remote_args=ON_CLUSTER), run.measured():
        values = joblib.Parallel(CPUS)(joblib.delayed(abs)(i) for i in range(size))
    check("values", values, list(range(size)))


def dask_graph(run: Run, size: int) -> None:
    """A running sum, in which each step also feeds the total, so that no steps can be fused."""
    from ftray.util.dask import ftray_dask_get

    graph: dict[Any, Any] = {("sum", 0): 0, "total": (sum, [("sum", i + 1) for i in range(size)])}
    graph |= {("sum", i + 1): (operator.add, ("sum", i), 1) for i in range(size)}
    with run.measured():
        total = ftray_dask_get(graph, "total")
    check("total", total, sum(range(size + 1)))


def key_values(run: Run, size: int) -> None:
    """Each key is written, listed by its own prefix, read and deleted."""
    keys = [f"file/{i}/state".encode() for i in range(size)]
    with run.measured():
        for key in keys:
            _internal_kv_put(key, key)
        values = [_internal_kv_get(_internal_kv_list(key)[0]) for key in keys]
        for key in keys:
            _internal_kv_del(key)
    check("values", values, keys)
