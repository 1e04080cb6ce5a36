"""Objects that are stored in borrowed space, and pins that are kept for the next task. The harness checks for leaks."""

from __future__ import annotations

import time

import pytest
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.features.current_core import get_core
from ftray.raylet.objects.store_service import StoreService

LARGE = 150_000


def value(number):
    return bytes([number % 256]) * LARGE


def following(data):
    return value(data[0] + 1)


def count_calls(name):
    """The body of a simulated test has a process of its own, so nothing has to be undone."""
    calls = []
    original = getattr(StoreService, name)
    setattr(StoreService, name, lambda *args: (calls.append(1), original(*args))[1])
    return calls


@simulated(nodes=0, driver_cpus=2, store_bytes=256 << 20)
def test_a_chain_needs_few_requests(cluster):
    step = ftray.remote(following)
    creations = count_calls("create")
    pins = count_calls("pin")
    ref = ftray.put(value(0))
    for _ in range(100):
        ref = step.remote(ref)
    assert ftray.get(ref) == value(100)
    assert len(creations) <= 12
    assert len(pins) <= 12


@simulated(nodes=0, driver_cpus=2, store_bytes=256 << 20)
def test_a_batch_needs_few_requests(cluster):
    step = ftray.remote(following)
    creations = count_calls("create")
    pins = count_calls("pin")
    assert ftray.get([step.remote(value(number)) for number in range(100)]) == list(map(value, range(1, 101)))
    assert len(creations) <= 30
    assert len(pins) <= 40


@pytest.mark.parametrize(("store_bytes", "count"), [(2 << 20, 16), (8 << 20, 40)])
def test_a_batch_larger_than_the_store(store_bytes, count):
    @simulated(nodes=1, driver_cpus=1, store_bytes=store_bytes)
    def run(cluster):
        step = ftray.remote(following)
        refs = [step.remote(step.remote(value(number))) for number in range(count)]
        assert [ftray.get(ref) for ref in refs] == list(map(value, range(2, count + 2)))

    run()


@simulated(nodes=0, driver_cpus=1)
def test_results_outlive_a_worker_that_dies_before_the_raylet_has_read_its_ledger(cluster):
    @ftray.remote(num_cpus=1)
    class Maker:
        def make(self, number):
            return value(number)

        def die(self):
            system.exit_now(1)

    maker = Maker.remote()
    creations = count_calls("create")
    refs = [maker.make.remote(number) for number in range(4)]
    ftray.wait(refs, num_returns=4, fetch_local=False)
    assert len(creations) < 4
    ftray.wait([maker.die.remote()])
    time.sleep(1)
    assert ftray.get(refs) == list(map(value, range(4)))


@simulated(nodes=0, driver_cpus=1, store_bytes=16 << 20)
def test_a_full_store_takes_loans_and_idle_pins_back(cluster):
    refs = [ftray.put(value(number)) for number in range(3)]
    refs.clear()
    nearly_all = bytes((16 << 20) - 8192)
    ref = ftray.remote(lambda: bytes((16 << 20) - 8192)).remote()
    assert ftray.get(ref) == nearly_all
    assert ref.binary() in get_core().objects.pins  # so it is in memory, and not in a file


@pytest.mark.parametrize("changed_at", [None, 0, 1000, LARGE - 1])
@simulated(nodes=0, driver_cpus=1)
def test_an_argument_is_stored_again_only_if_it_has_changed(cluster, changed_at):
    count = ftray.remote(lambda data: (time.sleep(0.1), data.count(1))[1])
    data = bytearray(LARGE)
    refs = [count.remote(data), count.remote(data)]
    if changed_at is not None:
        data[changed_at] = 1
    refs.append(count.remote(data))
    assert len(get_core().objects.pins) == (1 if changed_at is None else 2)
    assert ftray.get(refs) == [0, 0, data.count(1)]
    assert not get_core().objects.pins
    assert ftray.get(count.remote(data)) == data.count(1)
