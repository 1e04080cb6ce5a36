"""Work that waits makes the processes that hold its resources or space in unreachable cycles collect them."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.processes import wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.features.current_core import get_core
from ftray.util.placement_group import placement_group, remove_placement_group

pytestmark = pytest.mark.heavy

LIMIT_S = 30.0


@pytest.fixture(scope="module", autouse=True)
def cluster() -> Iterator[None]:
    thresholds = gc.get_threshold()
    with Cluster(heads=1, nodes=0, object_store_bytes=20_000_000, config={"spill_bytes_max": 1}) as made:
        made.add_node(num_cpus=1, resources={"rare": 1})
        made.connect()
        made.add_node(num_cpus=0, resources={"there": 1})
        gc.set_threshold(0)  # Python never collects by itself.
        try:
            yield
        finally:
            gc.set_threshold(*thresholds)
            ftray.shutdown()


def forget(value) -> None:
    cycle = [value]
    cycle.append(cycle)


@ftray.remote(num_cpus=0, resources={"rare": 1})
class Holder:
    def ping(self) -> bool:
        return True


def leave_an_actor() -> None:
    gc.set_threshold(0)
    actor = Holder.remote()
    ftray.get(actor.ping.remote(), timeout=LIMIT_S)
    forget(actor)


def test_a_task_gets_what_an_actor_in_the_garbage_of_another_node_has():
    @ftray.remote(num_cpus=0, resources={"there": 1})
    class Careless:
        def run(self) -> str:
            leave_an_actor()
            return ftray.get_runtime_context().get_node_id()

    careless = Careless.remote()
    assert ftray.get(careless.run.remote(), timeout=LIMIT_S) != ftray.get_runtime_context().get_node_id()
    assert ftray.get(ftray.remote(lambda: 1).options(resources={"rare": 1}).remote(), timeout=LIMIT_S) == 1


def test_a_method_that_sleeps_collects(tmp_path):
    @ftray.remote(num_cpus=0)
    class Sleeper:
        def run(self) -> None:
            leave_an_actor()
            (tmp_path / "left").touch()
            time.sleep(2 * LIMIT_S)

    sleeper = Sleeper.remote()
    sleeper.run.remote()
    wait_until((tmp_path / "left").exists)
    assert ftray.get(Holder.remote().ping.remote(), timeout=LIMIT_S)
    ftray.kill(sleeper)


def test_a_finaliser_may_call_ftray_to_make_room_for_a_group():
    class Reservation:
        def __init__(self) -> None:
            self.group = placement_group([{"rare": 1}])
            assert self.group.wait(LIMIT_S)

        def __del__(self) -> None:
            remove_placement_group(self.group)

    forget(Reservation())
    Reservation()


def test_a_full_store_has_large_garbage_collected():
    forget(ftray.put(bytes(12_000_000)))
    ftray.put(bytes(12_000_000))


WAITS = {
    "get": lambda ref: ftray.get(ref, timeout=LIMIT_S),
    "await": lambda ref: asyncio.run(asyncio.wait_for(ref, LIMIT_S)),
    "future": lambda ref: ref.future().result(LIMIT_S),
    "poll": lambda ref: wait_until(ref.future().done, LIMIT_S),
}


@pytest.mark.parametrize(("how", "in_main"), [("get", False), ("await", False), ("future", True), ("poll", True)])
def test_finalisers_run_in_the_thread_that_waits(how, in_main):
    threads = []

    class Witness:
        def __del__(self) -> None:
            threads.append(threading.current_thread())

    def program() -> None:
        leave_an_actor()
        forget(Witness())
        get_core().garbage._allowed_ms = 0.0  # The heap of a test run is large, so its collections are far apart.
        WAITS[how](Holder.remote().ping.remote())
        assert threads == [threading.current_thread()]

    with ThreadPoolExecutor(1) as pool:
        program() if in_main else pool.submit(program).result()
