"""A subclass of numpy's array arrives with its attributes, and a write to a copy of a mapped file does not vanish."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ftray.base.serialization.codec import deserialize, dump_inband, serialize
from ftray.exceptions import SerializationError


class Measured(np.ndarray):
    def __array_finalize__(self, source: Any) -> None:
        self.unit = getattr(source, "unit", "none")


class Slotted(np.ndarray):
    __slots__ = ("unit",)


class Mapped(np.memmap):
    pass


class OwnPickle(np.ndarray):
    def __reduce__(self) -> Any:
        return str, ("its own",)


def sent(value: Any) -> Any:
    return deserialize(serialize(value).to_bytes())


def captured(value: Any) -> Any:
    return deserialize(dump_inband(lambda: value))()


@pytest.mark.parametrize("copy", [sent, captured])
@pytest.mark.parametrize("kind", [Measured, Slotted, Mapped])
def test_attributes_arrive(kind: type, copy: Any) -> None:
    array: Any = np.arange(6.0).view(kind)[::2]
    array.unit = ["m", array]
    loaded = copy(array)
    assert (type(loaded), loaded.tolist(), loaded.unit[0]) == (kind, [0, 2, 4], "m")
    assert loaded.unit[1] is loaded and loaded.flags.writeable


def test_an_attribute_that_cannot_be_pickled_is_refused() -> None:
    array: Any = np.zeros(1).view(Measured)
    array.unit = threading.Lock()
    with pytest.raises(SerializationError, match="lock"):
        serialize(array)


def test_a_class_with_its_own_pickle_keeps_it() -> None:
    array: Any = np.zeros(1).view(OwnPickle)
    array.unit = "m"
    assert sent(array) == "its own"
    assert sent(np.ma.array([1, 2], mask=[0, 1])).tolist() == [1, None]


@pytest.mark.parametrize("copy", [sent, captured])
@pytest.mark.parametrize("kind", [np.memmap, Mapped])
def test_the_copy_of_a_map_that_writes_to_its_file_is_read_only(kind: Any, copy: Any, tmp_path: Path) -> None:
    whole = kind(tmp_path / "data", "f8", "w+", shape=4)
    whole[:] = 7
    for array in (whole, whole[::2], kind(tmp_path / "data", "f8", "r+")):
        for loaded in (copy(array), copy(copy(array))):
            assert type(loaded) is kind and loaded.tolist() == array.tolist()
            assert not loaded.flags.writeable
    for array in (whole.copy(), kind(tmp_path / "data", "f8", "c"), copy(whole).copy()):
        assert copy(array).flags.writeable
