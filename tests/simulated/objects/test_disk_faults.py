"""Full and slow disks while objects are spilled and transferred."""

from __future__ import annotations

import pytest
from support.simulation import simulated

import ftray
from ftray.exceptions import OutOfDiskError
from property_tests.searches.cluster.scenario import Fault

SIZE = 3 << 20


@simulated(nodes=1, store_bytes=1 << 20)
def test_a_fetch_into_a_file_waits_for_a_full_disk(cluster):
    parts = [ftray.put(bytes(600_000)) for _ in range(2)]  # The second does not fit beside the first.
    cluster.world.inject(Fault("disk_full", target=0, duration_ms=5_000))
    assert ftray.get(ftray.remote(max_retries=0)(lambda a, b: len(a + b)).remote(*parts)) == 1_200_000


@simulated(nodes=1, store_bytes=1 << 20)
def test_a_fetch_onto_a_disk_that_stays_full_does_not_lose_the_object(cluster):
    large = ftray.put(bytes(SIZE))
    cluster.world.inject(Fault("disk_full", target=0, duration_ms=40_000))
    with pytest.raises(OutOfDiskError):
        ftray.get(ftray.remote(max_retries=0)(lambda data: len(data)).remote(large))
    assert len(ftray.get(large)) == SIZE
