"""Work that waits makes the processes that hold its resources or space in unreachable cycles collect them."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest
from integration.harness import wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.worker.core import get_core

pytestmark = pytest.mark.heavy

LIMIT_S = 30.0


@pytest.fixture(scope="module", autouse=True)
def cluster() -> Iterator[None]:
    thresholds = gc.get_threshold()
    with Cluster(heads=1, nodes=0, object_store_bytes=20_000_000) as made:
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


def test_a_finaliser_may_call_ftray_to_make_room_for_a_group():
    class Reservation:
        def __init__(self) -> None:
            self.group = placement_group([{"rare": 1}])
            assert self.group.wait(LIMIT_S)

        def __del__(self) -> None:
            remove_placement_group(self.group)

    forget(Reservation())
    Reservation()


def test_a_store_that_spills_has_large_garbage_collected():
    make = ftray.remote(lambda: bytes(6_000_000))
    first = make.remote()
    ftray.wait([first], fetch_local=False)
    object_id = first.binary()
    forget(first)
    del first
    kept = [ftray.put(bytes(6_000_000)) for _ in range(4)] + [make.remote() for _ in range(4)]
    wait_until(lambda: object_id not in get_core().runtime.entries)
    del kept
