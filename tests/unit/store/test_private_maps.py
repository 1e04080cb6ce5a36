"""Copy-on-write views of stored objects, which tensors and Polars frames are built on."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

from ftray.base.serialization.memory import private_view
from ftray.store.arena import Arena

DATA = bytes(range(251)) * 80


@pytest.fixture
def arena() -> Iterator[Arena]:
    made = Arena.create(64 << 20)
    made.write_view(9_000, len(DATA))[:] = DATA
    yield made
    made.close()


@pytest.mark.parametrize("object_bytes", [1 << 20, 40 << 20])
def test_a_write_changes_only_that_view_which_keeps_the_pin(arena: Arena, object_bytes: int) -> None:
    released = []
    part = arena.read_view(8_960, object_bytes, lambda: released.append(True))[40 : 40 + len(DATA)]
    first = private_view(part)
    second = private_view(part)
    assert first is not None and second is not None and first == DATA
    first[:] = bytes(len(DATA))
    assert second == DATA and part == DATA
    del part, first
    assert not released
    del second
    assert released


def test_other_memory_has_no_private_view(arena: Arena) -> None:
    view = arena.read_view(9_000, len(DATA), lambda: None)
    arena.close()
    assert private_view(view) is None and private_view(memoryview(DATA)) is None


def test_plain_values_import_no_data_library() -> None:
    program = """
import sys
from ftray.base.serialization.codec import deserialize, serialize
deserialize(serialize({"a": range(3), "b": lambda: 1}).to_bytes())
assert not {"torch", "polars", "pyarrow", "numpy", "ftray.base.serialization.memory"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
