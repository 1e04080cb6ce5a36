"""Equal values have equal digests wherever they are stored, and different ones do not."""

from __future__ import annotations

import copy
from collections import namedtuple
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from types import SimpleNamespace

import numpy as np
import pytest

from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.digests import comparable_form, digest_of, digest_of_item, sample_of
from ftray.base.wire.messages import INLINE, Value
from ftray.base.wire.task_messages import SLICED
from ftray.owner.lineage.comparison import digest_in
from ftray.worker.execution.slicing import slice_returns


@pytest.mark.parametrize("value", [list(range(500)), bytes(70_000), np.arange(5_000)], ids=type)
def test_a_value_has_one_digest_in_the_store_in_a_reply_and_in_a_container(value):
    serialized = serialize(value)
    _, container = slice_returns([serialized], SLICED, 100_000)
    container.write_into(memoryview(bytearray(container.size)))
    assert digest_of(serialized) == digest_in(Value(INLINE, 0), serialized.to_bytes()) == container.checksums()[0]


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


def digest_of_value(value):
    return digest_of(comparable_form(value, serialize(value)))


def test_the_id_of_a_class_that_a_task_defines_does_not_count():
    def rows(text):
        return digest_of_value([namedtuple("Row", "checksum")(text * 32)])

    assert rows("a") == rows("a") != rows("b")


@pytest.mark.parametrize("prefix_bytes", [0, 10_000])
def test_what_a_worker_has_done_with_a_class_does_not_count(prefix_bytes):
    @dataclass
    class Row:
        number: int

    Row.__qualname__ = "Row"  # as at the top of a script

    def rows(number):
        return digest_of_value([bytes(prefix_bytes), Row(0), Row(number)])

    first = rows(1)
    Row.cache = {"number": 1}
    assert first == rows(1) != rows(2)


@pytest.mark.parametrize("name", ["f8", "M8[s]", "O"])
@pytest.mark.parametrize("holder", [dict, SimpleNamespace])
def test_it_does_not_count_which_arrays_share_a_dtype_object(name, holder):
    def arrays(make_dtype):
        return digest_of_value(holder(left=np.zeros(3, make_dtype()), right=np.zeros(4, make_dtype())))

    shared = np.dtype(name)
    assert arrays(lambda: shared) == arrays(lambda: copy.copy(shared))


@pytest.mark.parametrize("dtype", ["f4", ">i8", "m8[ms]", "U3", [("x", "i1")], np.dtype("f8", metadata={"unit": "m"})])
def test_an_array_keeps_its_dtype(dtype):
    array = np.zeros(3, dtype)
    loaded = deserialize(serialize(SimpleNamespace(plain=np.zeros(3), array=array)).to_bytes()).array
    assert (loaded.dtype, loaded.dtype.metadata) == (array.dtype, array.dtype.metadata)


def test_records_of_two_classes_differ():
    assert digest_of_value(namedtuple("Feet", "length")(1)) != digest_of_value(namedtuple("Metres", "length")(1))


def test_a_function_counts_with_its_code_and_the_values_that_it_has_captured():
    def model(weight):
        def predict(depth):
            return weight * predict(depth - 1) if depth else 1

        return predict

    assert digest_of_value(model(0.5)) == digest_of_value(model(0.5)) != digest_of_value(model(0.6))
    assert digest_of_value(lambda x: x + x) != digest_of_value(lambda x: x * x)
    assert digest_of_value(lambda x: x + 1) != digest_of_value(lambda x: x + 2)
    assert digest_of_value(lambda x: min(x)) != digest_of_value(lambda x: max(x))
    assert digest_of_value(lambda: lambda x: x + 1) == digest_of_value(lambda: lambda x: x + 1)
    assert digest_of_value(lambda: lambda x: x + 1) != digest_of_value(lambda: lambda x: x + 2)
    assert digest_of_value(lambda x: x in {1, 2}) != digest_of_value(lambda x: x in {1, 3})


def test_the_attributes_and_captured_values_of_a_tasks_own_definitions_count():
    def definitions(captured, of_class, of_function):
        @dataclass
        class Tile:
            scale = of_class

            def __call__(self):
                return captured

        def function():
            pass

        function.weight = of_function
        return digest_of_value([Tile(), function])

    assert definitions(0, 0, 0) == definitions(0, 0, 0)
    assert len({definitions(0, 0, 0), definitions(1, 0, 0), definitions(0, 1, 0), definitions(0, 0, 1)}) == 4


def digest_of_part(value):
    digest = digest_of(comparable_form(value, serialize(value), is_part=True))
    assert digest == digest_of_item(value, serialize(value))
    return digest


@dataclass(frozen=True)
class Key:
    number: int


Pair = namedtuple("Pair", "left right")
IMMUTABLE = [str, bytes, Decimal, Key, date.fromordinal, lambda number: (number,), lambda number: Pair(number, 0)]
HOLDERS = [
    tuple,
    lambda items: items * 100,
    lambda items: {"items": items, "array": np.zeros(3)},
    lambda items: [SimpleNamespace(item=item) for item in items * 3],
    lambda items: np.fromiter(items, object),
]


@pytest.mark.parametrize("make", IMMUTABLE)
def test_it_does_not_count_which_equal_constants_of_a_part_are_one_object(make):
    for holder in HOLDERS:
        shared = digest_of_part(holder([make(500)] * 2))
        assert shared == digest_of_part(holder([make(500), make(500)]))
        assert shared != digest_of_part(holder([make(500), make(501)]))


def test_a_part_counts_with_the_class_and_the_identity_of_each_instance():
    first, second = SimpleNamespace(number=1), SimpleNamespace(number=2)
    start = [first, second, *[Key, Pair] * 3]
    assert len({digest_of_part([*start, last]) for last in (first, second, Key, Pair, int, 0, 1)}) == 7


def test_parts_with_cycles_or_very_many_paths_have_digests():
    def values(number):
        looped = [number]
        looped.append(looped)
        node = SimpleNamespace(number=number)
        node.parent = node
        doubled = (number,)
        for _ in range(60):
            doubled = doubled, doubled
        return looped, node, doubled

    for first, again, other in zip(values(1), values(1), values(2)):
        assert digest_of_part(first) == digest_of_part(again) != digest_of_part(other)


@pytest.mark.slow
def test_the_addresses_and_timings_in_fitted_models_do_not_count():
    pytest.importorskip("sklearn")
    from scipy import spatial, stats
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.linear_model import Ridge
    from sklearn.model_selection import GridSearchCV

    def models(seed):
        points = np.random.default_rng(seed).random((100, 2))
        return [
            TfidfVectorizer(stop_words=["the"]).fit([f"the word{seed}"]),
            GridSearchCV(Ridge(), {"alpha": [1, 2]}, cv=2).fit(points, points[:, 0]),
            spatial.KDTree(points),
            stats.norm(seed),
        ]

    for first, again, other in zip(models(1), models(1), models(2)):
        digest = digest_of_part(first)
        stats.norm.rvs()
        assert digest == digest_of_part(again) != digest_of_part(other), first


def test_arrays_of_times_keep_their_units():
    units = ["M8[s]", "M8[1000ms]", "M8[ms]"]
    for order in (units, units[::-1]):
        loaded = deserialize(serialize([np.zeros(1, unit) for unit in order]).to_bytes())
        assert [array.dtype.str[1:] for array in loaded] == order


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


@pytest.mark.slow
def test_the_dtypes_that_pandas_has_cached_do_not_count():
    pandas = pytest.importorskip("pandas")
    times = pandas.date_range("2020", periods=4)
    packed = serialize(pandas.DataFrame({"count": range(4), "share": 0.5, "time": times}, index=times)).to_bytes()

    def pieces():
        frame = deserialize(packed)
        return [frame.take([2, 1]), frame.tail(2)]

    pandas.core.dtypes.cast._maybe_promote_cached.cache_clear()
    pandas.core.array_algos.take._get_take_nd_function_cached.cache_clear()
    assert digest_of_value(pieces()) == digest_of_value(pieces())
    assert all(map(pandas.DataFrame.equals, deserialize(serialize(pieces()).to_bytes()), pieces()))
