"""Unpickling that lets other threads have their turns gives the same values, and comes by often."""

from __future__ import annotations

import pickle
from typing import Any

import numpy as np
import pytest

from ftray.base.serialization import chunked_load
from ftray.base.serialization.chunked_load import loads_chunked
from ftray.base.serialization.codec import deserialize, serialize
from ftray.exceptions import SerializationError

pytestmark = pytest.mark.python_build

MB = 1 << 20


@pytest.mark.parametrize(
    "value",
    [
        None, 1, "text", "x" * 3 * MB, b"small", bytes(range(256)) * 20_000, bytearray(b"abc" * MB), [b"x" * 3 * MB, 7],
        [bytes, bytearray, bytes(5)], {"a": list(range(100_000)), "b": {i: str(i) for i in range(20_000)}},
        [bytearray(2 * MB)], np.arange(300_000), {"x": np.ones((300, 300)), "y": np.array(["a", None], dtype=object)},
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_values_are_the_same(value: Any) -> None:
    got = deserialize(serialize(value).to_bytes(), load=loads_chunked)
    assert type(got) is type(value)
    assert pickle.dumps(got, 4) == pickle.dumps(value, 4)  # Protocol 5 would show that arrays are read-only.


def test_damaged_values_are_reported() -> None:
    data = serialize(list(range(100_000))).to_bytes()
    with pytest.raises(SerializationError, match="can't be read back"):
        deserialize(data[:-10_000], load=loads_chunked)


@pytest.mark.parametrize("value", [list(range(1_000_000)), bytes(4 * MB), bytearray(4 * MB), [bytes(4 * MB)]])
def test_no_step_is_large(value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    data = serialize(value).to_bytes()
    steps: list[int] = []
    read = chunked_load._ChunkReader._take

    def counted(self: chunked_load._ChunkReader, size: int, /) -> Any:
        found = read(self, size)
        steps.append(len(found))
        return found

    monkeypatch.setattr(chunked_load._ChunkReader, "_take", counted)
    deserialize(data, load=loads_chunked)
    assert max(steps) <= MB
    assert sum(steps) >= len(data) - 200
