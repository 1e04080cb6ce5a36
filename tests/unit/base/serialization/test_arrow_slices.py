"""A slice of Arrow data is pickled without its parent, and is equal to the original."""

from __future__ import annotations

import decimal
import pickle
from collections.abc import Callable
from typing import Any

import pytest

from ftray.base.serialization.codec import deserialize, serialize
from ftray.util.serialization import deregister_serializer, register_serializer

pa = pytest.importorskip("pyarrow", minversion="18")

ROWS = 3_000
NUMBERS = [None if i % 7 == 3 else i for i in range(ROWS)]


def column(make: Callable[[int], Any], kind: Any = None) -> Any:
    return pa.array([None if i is None else make(i) for i in NUMBERS], kind)


def text(i: int) -> str:
    return f"{i}" if i % 3 else f"a string that is too long for a view: {i}"


def ints(values: Any, kind: str = "int32") -> Any:
    return pa.array(values, kind)


ARRAYS: dict[str, Callable[[], Any]] = {
    "null": lambda: pa.nulls(ROWS),
    "int": lambda: column(int),
    "no nulls": lambda: ints(range(ROWS)),
    "bool": lambda: column(lambda i: i % 3 == 0),
    "timestamp": lambda: column(int, pa.timestamp("us", "Europe/Rome")),
    "decimal": lambda: column(decimal.Decimal, pa.decimal256(50, 2)),
    "fixed binary": lambda: column(lambda i: i.to_bytes(3), pa.binary(3)),
    "string": lambda: column(text),
    "large binary": lambda: column(text, pa.large_binary()),
    "string view": lambda: column(text, pa.string_view()),
    "binary view": lambda: column(text, pa.binary_view()),
    "list": lambda: column(lambda i: [i, None][: i % 3]),
    "list of views": lambda: column(lambda i: [text(i)] * (i % 3), pa.large_list(pa.string_view())),
    "list view": lambda: column(lambda i: [i] * (i % 3), pa.list_view(pa.int64())),
    "fixed list": lambda: column(lambda i: [i, None], pa.list_(pa.int64(), 2)),
    "map": lambda: column(lambda i: [(text(i), [i])], pa.map_(pa.string(), pa.list_(pa.int64()))),
    "struct": lambda: column(lambda i: {"a": i, "b": [{"c": text(i)}]}),
    "struct of views": lambda: column(lambda i: {"a": text(i)}, pa.struct([pa.field("a", pa.string_view(), False)])),
    "dictionary": lambda: pa.DictionaryArray.from_arrays(column(lambda i: i % 3), ["z", "y", "x", "w"], ordered=True),
    "sliced dictionary": lambda: pa.DictionaryArray.from_arrays(column(lambda i: i % 3), column(text)[4:8]),
    "list of dictionaries": lambda: pa.ListArray.from_arrays(range(ROWS + 1), ARRAYS["dictionary"]()),
    "sparse union": lambda: pa.UnionArray.from_sparse(ints([0, 1] * (ROWS // 2), "int8"), [column(int), column(text)]),
    "dense union": lambda: pa.UnionArray.from_dense(
        ints([0, 1] * (ROWS // 2), "int8"), ints(range(ROWS)), [column(int), column(text)]
    ),
    "runs": lambda: pa.RunEndEncodedArray.from_arrays(ints(range(2, ROWS + 1, 2)), column(text)[: ROWS // 2]),
    "extension": lambda: pa.ExtensionArray.from_storage(pa.uuid(), column(lambda i: i.to_bytes(16), pa.binary(16))),
    "tensor": lambda: pa.ExtensionArray.from_storage(pa.fixed_shape_tensor(pa.int64(), [2]), ARRAYS["fixed list"]()),
    "struct of extensions": lambda: pa.StructArray.from_arrays([ARRAYS["tensor"](), ARRAYS["runs"]()], ["a", "b"]),
}


def sent(value: Any) -> tuple[Any, int]:
    packed = serialize(value)
    return deserialize(packed.to_bytes()), packed.size


@pytest.mark.parametrize("name", ARRAYS)
def test_a_slice_of_each_type_travels_alone(name: str) -> None:
    whole = ARRAYS[name]()
    for start, rows in [(0, 0), (ROWS, 0), (0, 10), (1_003, 10), (ROWS - 1, 1), (5, 1_000), (0, ROWS)]:
        part = whole.slice(start, rows)
        got, size = sent(part)
        got.validate(full=True)
        assert type(got) is type(part) and got.type == part.type and got.null_count == part.null_count
        assert got.to_pylist() == part.to_pylist()
        assert size < 2_500 + 1.2 * whole.get_total_buffer_size() * rows / ROWS


def test_tables_batches_and_chunked_arrays_keep_their_metadata() -> None:
    schema = pa.schema([pa.field("n", pa.int64(), metadata={"unit": "m"}), ("s", pa.string())], {"by": "me"})
    batch = pa.record_batch([column(int), column(text)], schema)
    table = pa.Table.from_batches([batch, batch]).slice(ROWS - 4, 9)
    for part in (table, batch.slice(50, 9), table["s"]):
        got, size = sent({"in": [part]})
        assert got["in"][0].equals(part) and size < 3_000
    assert sent(table)[0].schema.equals(schema, check_metadata=True)


def test_a_slice_of_a_pandas_frame_travels_alone() -> None:
    pandas = pytest.importorskip("pandas")
    part = pa.table({"n": column(int), "s": column(text)}).to_pandas(types_mapper=pandas.ArrowDtype).iloc[70:80]
    got, size = sent(part)
    assert got.equals(part) and size < 4_000


@pytest.mark.parametrize("name", ["int", "string", "string view", "struct"])
def test_a_whole_array_is_not_copied(name: str) -> None:
    whole = ARRAYS[name]()
    addresses = {buffer.address for buffer in whole.buffers() if buffer is not None}
    assert {pa.py_buffer(buffer).address for buffer in serialize(whole).buffers} == addresses


def test_the_pickle_is_pyarrows_own() -> None:
    packed = serialize(column(text)[5:9])
    assert b"ftray" not in packed.inband
    assert pickle.loads(packed.inband, buffers=packed.buffers).equals(column(text)[5:9])


def test_a_registered_serializer_wins() -> None:
    register_serializer(pa.Int64Array, serializer=len, deserializer=str)
    try:
        assert sent(column(int)[:5])[0] == "5"
    finally:
        deregister_serializer(pa.Int64Array)
