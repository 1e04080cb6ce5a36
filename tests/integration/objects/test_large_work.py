"""Order, priorities, slices and large values with real processes."""

from __future__ import annotations

import numpy as np
import pytest

import ftray
from ftray.experimental import get_object_locations
from ftray.operations.admin.state import ClusterState
from ftray.owner.shell.objects.parallel_copy import PART_BYTES, copy_in_parallel
from ftray.util.state.api import connect

SESSION = {"num_cpus": 2, "object_store_memory": 32 << 20}
pytestmark = pytest.mark.heavy


@ftray.remote
def load(number):
    return np.full(1 << 20, number, np.uint8)


@ftray.remote
def total(*blocks):
    return sum(int(block[0]) for block in blocks)


def spilled_bytes():
    with connect(None, 60) as connection:
        return sum(node["store"]["spilled_bytes_total"] for node in ClusterState(connection).memory(1)["nodes"])


@pytest.mark.usefixtures("session")
def test_stages_that_exceed_the_store_are_not_spilled():
    before = spilled_bytes()
    gate = total.remote()
    results = [load.remote(gate) for _ in range(128)]
    results = [total.remote(block) for block in results]
    assert ftray.get(results) == [0] * 128
    assert spilled_bytes() - before < 16 << 20


@pytest.mark.usefixtures("session")
def test_a_shuffle_that_exceeds_the_store_keeps_its_pieces_apart():
    @ftray.remote(num_returns=40)
    def cut(maker):
        return [np.full(10_000, 100 * maker + index, np.int32) for index in range(40)]

    pieces = [cut.remote(maker) for maker in range(40)]
    sums = ftray.get([total.remote(*column) for column in zip(*pieces, strict=True)])
    assert sums == [100 * sum(range(40)) + 40 * index for index in range(40)]
    assert ftray.get(pieces[3][7])[-1] == pieces[3][7].future().result()[-1] == 307
    (location,) = get_object_locations([pieces[3][7]]).values()
    assert location["node_ids"] == [ftray.get_runtime_context().get_node_id()]
    assert 40_000 < location["object_size"] < 41_000


@pytest.mark.parametrize(("value", "error"), [("high", TypeError), (True, TypeError), (float("nan"), ValueError)])
def test_a_priority_is_a_finite_number(value, error):
    with pytest.raises(error, match="priority"):
        load.options(priority=value)


@pytest.mark.parametrize("size", [1, 4 * PART_BYTES, 5 * PART_BYTES + 3])
def test_a_parallel_copy_writes_exactly_its_range(size):
    data = np.random.default_rng(0).bytes(size)
    target = bytearray(size + 10)
    copy_in_parallel(memoryview(target), 7, data)
    assert target == bytes(7) + data + bytes(3)
