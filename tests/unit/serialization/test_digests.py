"""Equal values have equal digests wherever they are stored, and different ones do not."""

from __future__ import annotations

from collections import namedtuple

import numpy as np
import pytest

from ftray.lineage.comparison import digest_in
from ftray.serialization.codec import deserialize, serialize
from ftray.serialization.digests import digest_of, sample_of
from ftray.wire.messages import INLINE, Value
from ftray.wire.task_messages import SLICED
from ftray.worker.execution.slicing import slice_returns


@pytest.mark.parametrize("value", [list(range(500)), bytes(70_000), np.arange(5_000)], ids=type)
def test_a_value_has_one_digest_in_the_store_in_a_reply_and_in_a_container(value):
    serialized = serialize(value)
    _, container = slice_returns([serialized], SLICED, 100_000)
    container.write_into(memoryview(bytearray(container.size)))
    assert [digest_of(serialized)] == [digest_in(Value(INLINE, 0), serialized.to_bytes())] == container.digests()


@pytest.mark.parametrize("digest", [digest_of, sample_of])
def test_the_padding_of_a_structured_array_does_not_count(digest):
    def records(garbage, number):
        array = np.full(160_000, garbage, "u1").view(np.dtype([("flag", "u1"), ("number", "f8")], align=True))
        array["flag"] = 1
        array["number"] = number
        return digest(serialize(array))

    assert records(0, 1.0) == records(255, 1.0) != records(0, 2.0)


def test_a_digest_covers_each_byte_and_a_sample_notices_another_order():
    rows = np.arange(100_000)
    edited = rows.copy()
    edited[1_234] = 0
    assert digest_of(serialize(rows)) != digest_of(serialize(edited))
    assert sample_of(serialize(rows.copy())) == sample_of(serialize(rows)) != sample_of(serialize(np.roll(rows, 1)))


def test_the_id_of_a_class_that_a_task_defines_does_not_count():
    def rows(text):
        return digest_of(serialize([namedtuple("Row", "checksum")(text * 32)]))

    assert rows("a") == rows("a") != rows("b")
@pytest.mark.skipif(np.finfo(np.longdouble).nmant != 63, reason="long doubles have no padding here")
def test_the_padding_of_long_doubles_does_not_count():
    def numbers(garbage, number):
        array = np.full(100, number, np.longdouble)
        array.view("u1")[10 :: array.itemsize] = garbage
        return digest_of(serialize(array))

    assert numbers(0, 1.0) == numbers(255, 1.0) != numbers(0, 2.0)


@pytest.mark.slow
def test_masked_numbers_and_the_cache_of_their_type_do_not_count():
    pandas = pytest.importorskip("pandas")

    def column(garbage, number):
        series = pandas.Series(pandas.arrays.IntegerArray(np.array([garbage, number]), np.array([True, False])))
        assert deserialize(serialize(series).to_bytes()).equals(series)
        series.dtype._cache = {"itemsize": 8} if garbage else {}
        return digest_of(serialize(series))

    assert column(0, 1) == column(255, 1) != column(0, 2)
