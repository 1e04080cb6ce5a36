"""The layout of a container, and reading its slices."""

from __future__ import annotations

import os
import pickle

import pytest

from ftray.store.containers import container_bytes, parts_of, read_pinned

SLICES = [b"first", b"", b"x" * 70_000, b"last"]


@pytest.fixture
def path(tmp_path):
    data = bytearray(container_bytes([len(each) for each in SLICES]))
    for offset, part in parts_of(SLICES, len(SLICES)):
        data[offset : offset + len(part)] = part
    (tmp_path / "container").write_bytes(data)
    return tmp_path / "container"


def from_file(path, size, *indexes):
    return read_pinned(-1, {b"c": indexes}, [(-2, size)], {0: (str(path), 0)}, {})


def test_a_container_is_a_pickle_of_its_slices(path):
    assert pickle.loads(path.read_bytes()) == SLICES


def test_slices_are_read_from_memory_and_from_files(path):
    size = path.stat().st_size
    assert from_file(path, size, 3, 0, 3).slices == [b"last", b"first", b"last"]
    path.write_bytes(bytes(4096) + path.read_bytes())
    fd = os.open(path, os.O_RDONLY)
    try:
        assert read_pinned(fd, {b"c": (2,)}, [(4096, size)], {}, {}).slices == [SLICES[2]]
    finally:
        os.close(fd)


@pytest.mark.parametrize("index", [1, 1_000_000, 1 << 62])
def test_an_absent_slice_is_no_damage(path, index):
    found = from_file(path, path.stat().st_size, index)
    assert found.lacks_slice and list(found.lost) == [b"c"] and not found.damaged


def test_any_damage_to_a_slice_or_its_entry_is_found(path):
    data = path.read_bytes()
    entry, start = 11 + 3 * 24, data.index(b"last")
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in (*range(entry, entry + 24), start)]
    for damaged in (*flipped, data[: start + 2], b""):
        path.write_bytes(damaged)
        assert list(from_file(path, len(data), 3).damaged) == [b"c"]
    path.unlink()
    assert "can't be read" in from_file(path, len(data), 3).damaged[b"c"]
