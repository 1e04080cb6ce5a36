"""The layout of a container, and reading its slices."""

from __future__ import annotations

import mmap
import os
import pickle
import random

import pytest

from ftray.base.wire.store_messages import SLICE_TRIMMED
from ftray.store.containers import Trim, container_bytes, parts_of, read_pinned, trim_file
from ftray.store.records import UNSEALED, Created
from ftray.store.spill_io import SpillDamagedError
from ftray.store.table import ObjectTable
from property_tests.validators.object_store import check_table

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
    entry = 11 + 3 * 24
    start = data.index(b"last")
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in (*range(entry, entry + 24), start)]
    for damaged in (*flipped, data[: start + 2], b""):
        path.write_bytes(damaged)
        assert list(from_file(path, len(data), 3).damaged) == [b"c"]
    path.unlink()
    assert "can't be read" in from_file(path, len(data), 3).damaged[b"c"]


def test_a_trimmed_file_has_only_the_needed_slices(path):
    new = path.with_name("trimmed")
    size, _ = trim_file(str(path), str(new), path.stat().st_size, {3}, bool)
    assert size == new.stat().st_size and from_file(new, size, 3).slices == [b"last"]
    found = from_file(new, size, 2)
    assert found.lost == {b"c": SLICE_TRIMMED} and not found.damaged and not found.lacks_slice


def test_trimming_gives_damage_no_new_checksum(path):
    path.write_bytes(path.read_bytes().replace(b"last", b"lost"))
    with pytest.raises(SpillDamagedError):
        trim_file(str(path), str(path.with_name("trimmed")), path.stat().st_size, {3}, bool)
    assert not path.with_name("trimmed").exists()


def test_trimming_in_a_crowded_arena_harms_no_slice(path):
    rng = random.Random(0)
    table = ObjectTable(1 << 18)
    path.write_bytes(bytes(table.capacity_bytes))
    stored = {}
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped, memoryview(mapped) as arena:
        for step in range(300):
            slices = [rng.randbytes(rng.randrange(1, 9_000)) for _ in range(8)]
            name = b"%d" % step
            made = table.create(name, container_bytes(list(map(len, slices))), b"client", b"owner")
            if isinstance(made, Created):
                for offset, part in parts_of(slices, len(slices)):
                    arena[made.offset + offset :][: len(part)] = part
                table.seal(name, b"client")
                assert table.begin_trim(name) is None, "it is pinned"
                table.release(name, b"client")
                stored[name] = slices
            name = rng.choice(list(stored))
            stored[name] = [each if rng.random() < 0.6 else b"" for each in stored[name]]
            job = table.begin_trim(name)
            assert table.pin(name, b"client") is UNSEALED
            trim = Trim(file.fileno(), job.offset, job.size, {i for i, each in enumerate(stored[name]) if each})
            if trim.size < job.size:
                trim.move(arena[job.offset :], arena[table.place_trimmed(job.number, trim.size) :])
            if rng.random() < 0.3:
                table.free(name)
                del stored[name]
            check_table(table)
            table.end_trim(job.number, trim.size, 0)
            check_table(table)
            assert {x.object_id: pickle.loads(arena[x.offset :][: x.size]) for x in table.rows()} == stored
