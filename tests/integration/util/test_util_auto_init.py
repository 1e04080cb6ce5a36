"""What is built on ftray begins a session by itself, or joins the one that the environment names."""

from __future__ import annotations

from typing import Any

import pytest
from support.processes import Driver, run_driver

EACH_FIRST = """
import dask, joblib
from ftray.util import ActorPool, FtrayExecutor, as_completed, map_unordered
from ftray.util.dask import ftray_dask_get
from ftray.util.joblib import register_ftray
from ftray.util.multiprocessing import Pool
from ftray.util.queue import Queue

@ftray.remote
class Adder:
    def add(self, x):
        return x + 1

def in_actor_pool():
    pool = ActorPool([])
    pool.push(Adder.remote())
    return list(pool.map(lambda actor, x: actor.add.remote(x), [6]))[0]

def in_pool():
    with Pool(1) as pool:
        return pool.apply(abs, (-7,))

def in_joblib():
    register_ftray()
    with joblib.parallel_config("ftray"):
        return joblib.Parallel()(joblib.delayed(abs)(x) for x in (-7, -8))[0]

def in_queue():
    queue = Queue()
    queue.put(7)
    return queue.get()

def in_executor():
    with FtrayExecutor() as executor:
        return executor.submit(abs, -7).result()

say(in_actor_pool(), ftray.is_initialized())
for first in (
    in_pool, in_executor, in_joblib, in_queue,
    lambda: next(map_unordered(ftray.remote(abs), [-7])),
    lambda: list(as_completed([])) or 7,
    lambda: dask.delayed(abs)(-7).compute(scheduler=ftray_dask_get),
):
    ftray.shutdown()
    say(first(), ftray.is_initialized())
"""


@pytest.mark.slow
def test_each_begins_a_session_unless_it_has_process_workers() -> None:
    with run_driver(EACH_FIRST, timeout_s=50) as driver:
        assert driver.out.splitlines() == ["7 True", *["7 False"] * 3, *["7 True"] * 4]


def test_a_pool_joins_the_session_that_the_environment_names(session: Any) -> None:
    code = """
    from ftray.util.multiprocessing import Pool
    with Pool(1) as pool:
        say(pool.apply(abs, (-7,)), ftray.get_runtime_context().get_node_id())
    """
    with Driver(code, {"FTRAY_ADDRESS": session["address"]}) as driver:
        assert driver.finish() == 0, driver.dump()
        assert driver.out.split() == ["7", session.node_id]
