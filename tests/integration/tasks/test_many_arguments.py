"""A task whose small arguments are together so large that its worker reads them in place."""

from __future__ import annotations

import numpy as np
import pytest

import ftray
from ftray.base.wire.reactor import ALIGNED_BYTES_MIN

pytestmark = pytest.mark.usefixtures("session")


def test_arrays_of_any_size_arrive_aligned_and_without_a_copy_among_other_values():
    @ftray.remote
    def inspect(*values, last):
        arrays = [each for each in values if isinstance(each, np.ndarray)]
        assert all(each.ctypes.data % 64 == 0 and not each.flags.writeable for each in arrays)
        gaps = np.diff([each.ctypes.data for each in arrays])
        others = [each for each in values if not isinstance(each, np.ndarray)]
        return [(len(each), int(each[-1])) for each in arrays], others, ftray.get(last[0]), int(np.median(gaps))

    sizes = range(80_001, 80_001 + ALIGNED_BYTES_MIN // 80_000 + 1)
    refs = [ftray.put(np.full(size, size % 251, np.uint8)) for size in sizes]
    others = ["text", b"", bytes(200_000), {"a": None}]
    for index, value in enumerate(others):
        refs.insert(50 * index + 1, ftray.put(value))
    *found, gap = ftray.get(inspect.remote(*refs, last=ftray.put([ftray.put(7)])))
    assert found == [[(size, size % 251) for size in sizes], others, 7]
    assert 80_000 < gap < 81_000 and gap % 64 == 0


def test_an_actor_gets_copies_so_that_one_array_does_not_keep_the_others():
    def memory_of(value):
        while (base := getattr(value, "base", None)) is not None or (base := getattr(value, "obj", None)) is not None:
            value = base
        return value

    @ftray.remote
    class Keeper:
        def held_bytes(self, *arrays):
            return max(memoryview(memory_of(each)).nbytes for each in arrays)

    refs = [ftray.put(np.zeros(80_001, np.uint8)) for _ in range(ALIGNED_BYTES_MIN // 80_000 + 1)]
    assert ftray.get(Keeper.remote().held_bytes.remote(*refs)) < 100_000
