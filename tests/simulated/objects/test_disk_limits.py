"""Spilling leaves a part of the disk free."""

from __future__ import annotations

import time

import pytest
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import OutOfDiskError

MIB = 1 << 20


@simulated(nodes=0, store_bytes=MIB, settings={"spill_free_percent": 16.0, "store_room_wait_ms": 500})
def test_spilling_stops_at_the_free_share_and_goes_on_when_others_make_room(cluster):
    free = [160 * MIB]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(system, "disk_bytes", lambda path: 1_000 * MIB)
        patch.setattr(system, "free_disk_bytes", lambda path: free[0])
        time.sleep(1)
        kept = ftray.put(bytes(600_000))
        for size in (600_000, 2 * MIB):
            with pytest.raises(OutOfDiskError, match="spill_free_percent"):
                ftray.put(bytes(size))
        free[0] += 10 * MIB
        time.sleep(1)
        assert [len(each) for each in ftray.get([kept, ftray.put(bytes(2 * MIB))])] == [600_000, 2 * MIB]
