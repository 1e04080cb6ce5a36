"""Arrays rebuilt without unpickling equal the unpickled ones, and no other value takes that path."""

from __future__ import annotations

from pickle import PickleBuffer
from typing import Any

import numpy as np
import pytest

from ftray.base.serialization import arrays, codec
from ftray.base.serialization.arrays import aligned, load_array, load_stored_array, note_array
from ftray.base.serialization.codec import PACKED, deserialize, deserialize_args, serialize, serialize_args


def loaded(value: Any) -> tuple[Any, bytes]:
    """A value that has been unpickled and noted, as `get` does, and its bytes."""
    data = serialize(value).to_bytes()
    assert load_array(data) is None
    view = aligned(data)
    got = deserialize(view)
    note_array(view, got)
    return got, data


@pytest.fixture(autouse=True)
def nothing_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arrays, "_known", {})
    monkeypatch.setattr(arrays, "_latest", [arrays._NO_LAYOUT])


@pytest.mark.parametrize(
    "array",
    [
        np.arange(40), np.arange(40.0).reshape(5, 8), np.asfortranarray(np.arange(12.0).reshape(3, 4)), np.array(5),
        np.arange(7, dtype=">i2"), np.array([True, False]), np.arange(6, dtype=np.complex64).reshape(1, 2, 3),
        np.ones(1000, np.uint8),
    ],
    ids=lambda array: f"{array.dtype.str}{array.shape}",
)  # fmt: skip
def test_another_array_of_the_same_kind_is_made_of_its_buffer(array: Any) -> None:
    first, _ = loaded(array)
    other = np.empty_like(array)
    other[...] = ~array if array.dtype == bool else array * 2
    got = load_array(serialize(other).to_bytes())
    assert got is not None
    assert type(got) is np.ndarray
    assert np.array_equal(got, other)
    assert (got.dtype, got.shape, got.strides) == (first.dtype, first.shape, first.strides)
    assert got.flags.c_contiguous == first.flags.c_contiguous
    assert not got.flags.writeable
    with pytest.raises(ValueError):
        got.flags.writeable = True


def test_arrays_of_other_kinds_are_not_taken_for_it() -> None:
    loaded(np.arange(40))
    for other in (np.arange(41), np.arange(40.0), np.arange(40).reshape(4, 10), np.arange(40, dtype="u8")):
        assert load_array(serialize(other).to_bytes()) is None


class Reversed:
    """Unpickles as an array that differs from its buffer."""

    def __init__(self, array: Any) -> None:
        self.array = array

    def __reduce__(self) -> Any:
        return _reversed, (PickleBuffer(self.array),)


def _reversed(buffer: Any) -> Any:
    return np.frombuffer(buffer)[::-1]


@pytest.mark.parametrize(
    "value",
    [
        Reversed(np.arange(5.0)), {"a": np.arange(5)}, [np.arange(3), np.arange(3)], np.zeros((0, 5)),
        np.zeros(3, dtype=[("x", "f8")]), np.array(["2024-01-01"], dtype="M8[D]"), np.array(["text"]),
        np.ma.masked_array([1, 2], [True, False]), np.arange(10)[::2], memoryview(b"abc"),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_nothing_else_is_remembered(value: Any) -> None:
    data = serialize(value).to_bytes()
    if data[0] == PACKED:
        note_array(view := aligned(data), deserialize(view))
        again = load_array(data)
        assert again is None or (type(value) is np.ndarray and np.array_equal(again, value))


def test_the_layout_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arrays, "KNOWN_MAX", 10)
    for size in range(1, 30):
        loaded(np.arange(size))
        assert 1 <= len(arrays._known) <= 10


LAYOUTS = [
    np.arange(6), np.arange(6, dtype=np.longlong), np.arange(6.0), np.arange(6, dtype=">i8"), np.array(5),
    np.arange(6).reshape(2, 3), np.asfortranarray(np.arange(6).reshape(2, 3)), np.frombuffer(bytes(48), np.int64),
    np.arange(6, dtype=np.dtype("i8", metadata={"unit": "m"})), np.zeros((0, 3)),
]  # fmt: skip


def test_a_cached_pickle_is_the_one_that_numpy_makes() -> None:
    for array in LAYOUTS * 2:
        assert serialize(array).to_bytes() == codec._serialize_plain(array).to_bytes()
        assert serialize(array).size == len(serialize(array).to_bytes())


@pytest.mark.parametrize("array", LAYOUTS[:-1], ids=range(len(LAYOUTS) - 1))
def test_a_stored_array_is_a_read_only_view(array: Any) -> None:
    data = memoryview(bytearray(serialize(array).to_bytes())).toreadonly()
    assert load_stored_array(data) is None
    first = deserialize(data)
    note_array(data, first)
    got = load_stored_array(data)
    assert got.__array_interface__ == first.__array_interface__
    assert got.dtype.metadata == array.dtype.metadata
    with pytest.raises(ValueError):
        got.flags.writeable = True


def test_arrays_that_arrive_as_bytes_are_aligned() -> None:
    kept = []  # Otherwise each would get the address of the last.
    for size in range(1, 10_000, 97):
        array = np.arange(size, dtype=np.uint8)
        first, data = loaded(array)
        (argument,), named = deserialize_args(
            serialize_args((array,), {"x": [array + 1]}, type(...)).payload.to_bytes()
        )
        kept += [first, load_array(data), deserialize(data), deserialize(bytearray(data)), argument, named["x"][0]]
        assert all(np.array_equal(each, array) for each in kept[-6:-1])
    assert {each.ctypes.data % 64 for each in kept} == {0}
    assert not any(each.flags.writeable for each in kept)
