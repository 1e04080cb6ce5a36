"""The tests that every back end of checkpoint directories must pass (`ftray/features/checkpoints/storage.py`)."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import formats, url_storage
from ftray.features.checkpoints.catalog import delete_checkpoints, list_checkpoints
from ftray.features.checkpoints.directory import Directory
from ftray.features.checkpoints.formats import Record
from ftray.features.checkpoints.locations import open_storage
from ftray.features.checkpoints.progress_files import ProgressFiles
from ftray.features.checkpoints.pruning import prune_checkpoints
from ftray.features.checkpoints.store import CheckpointStore

GROUP = formats.group_of("f")
KEY = b"k" * 16
LOG = formats.log_name(GROUP, 1, bytes(8))
VALUE = formats.value_name(GROUP, KEY)
PROGRESS = formats.progress_name(GROUP, KEY)


class BrokenChunk:
    """A chunk at which a write fails."""

    def __len__(self):
        return 1


class StorageContract:
    """A subclass has the fixture `location`, a directory that does not exist yet."""

    @pytest.fixture
    def storage(self, location):
        storage = open_storage(location)
        storage.create()
        return storage

    def test_a_file_is_read_in_ranges(self, storage):
        storage.write(VALUE, (b"01", bytearray(b"23"), memoryview(b"45")))
        ranges = {(0, 6): b"012345", (2, 3): b"234", (4, 100): b"45", (3, 0): b"", (6, 1): b"", (9, 1): b""}
        assert {each: storage.read(VALUE, *each) for each in ranges} == ranges

    def test_an_empty_file_is_stored(self, storage):
        storage.write(LOG, ())
        assert (storage.stat(LOG).size, storage.read(LOG, 0, 64), list(storage.listing())) == (0, b"", [LOG])

    def test_a_file_that_is_sent_in_pieces_arrives_whole(self, storage, monkeypatch):
        monkeypatch.setattr(url_storage, "PIECE_BYTES", 100_000)
        data = os.urandom(350_000)
        storage.write(VALUE, (data[:7], data[7:]))
        assert storage.read(VALUE, 0, len(data)) == data

    def test_a_missing_file_is_not_found(self, storage):
        storage.write(LOG, (b"log",))
        with pytest.raises(FileNotFoundError):
            storage.stat(VALUE)
        with pytest.raises(FileNotFoundError):
            storage.read(VALUE, 0, 1)

    def test_a_listing_has_only_this_directory_and_agrees_with_stat(self, storage, location):
        neighbour = open_storage(location + "2")
        neighbour.create()
        neighbour.write(LOG, (b"log",))
        storage.write(VALUE, (b"value",))
        ((name, listed),) = storage.listing().items()
        stat = storage.stat(VALUE)
        assert (name, stat.size) == (VALUE, 5)
        assert listed is None or (listed.size, listed.stamp // 10**9) == (5, stat.stamp // 10**9)

    def test_the_changes_of_another_client_are_seen_at_once(self, storage, location):
        storage.write(PROGRESS, (b"the first",))
        storage.write(LOG, (b"log",))
        assert set(storage.listing()) == {PROGRESS, LOG}
        other = open_storage(location)
        other.write(PROGRESS, (b"next",))
        other.delete(LOG)
        assert (storage.stat(PROGRESS).size, storage.read(PROGRESS, 0, 9)) == (4, b"next")
        assert list(storage.listing()) == [PROGRESS]

    def test_a_deleted_file_can_be_written_again(self, storage):
        storage.write(VALUE, (b"value",))
        storage.delete(VALUE)
        storage.write(VALUE, (b"value",))
        assert storage.read(VALUE, 0, 5) == b"value"

    @pytest.mark.parametrize("name", [VALUE, PROGRESS], ids=["value", "progress"])
    def test_a_write_that_is_cut_short_leaves_the_earlier_file(self, storage, location, monkeypatch, name):
        monkeypatch.setattr(url_storage, "PIECE_BYTES", 100_000)
        storage.write(name, (b"earlier",))
        with pytest.raises((OSError, TypeError)):
            open_storage(location).write(name, (bytes(300_000), BrokenChunk()))
        assert (storage.read(name, 0, 100), list(storage.listing())) == (b"earlier", [name])

    def test_threads_write_at_the_same_time(self, storage):
        names = [formats.log_name(GROUP, number, bytes(8)) for number in range(8)]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda name: storage.write(name, (name.encode(),)), names))
        assert [storage.read(name, 0, 100).decode() for name in sorted(storage.listing())] == names

    def test_the_last_of_many_saves_of_progress_is_stored(self, storage):
        files = ProgressFiles(Directory(storage))
        for step in range(10):
            files.write(("f", KEY), "", [b"%d" % step])
        files.close()
        assert [read() for read in files.read(("f", KEY), "")] == [b"9"]

    def test_results_are_pruned_found_again_and_deleted(self, storage, location):
        keys = [b"%16d" % number for number in range(5)]
        first = CheckpointStore(storage)
        first.writer.add("f", keys[0], Record([b"replaced"]), bounded=False)
        first.writer.flush()
        for key in keys:
            first.writer.add("f", key, Record([key]), bounded=False)
            first.writer.flush()
        first.finish()
        first.close()
        assert [prune_checkpoints(storage)["results"] for _ in range(2)] == [1, 0]
        second = CheckpointStore(open_storage(location))
        assert [second.lookup("f", key).values[0] for key in keys] == keys
        second.close()
        storage.write(VALUE.replace(GROUP, formats.group_of("other")), (b"value",))
        assert delete_checkpoints(storage, ["f"])["results"] == 5
        assert list_checkpoints(storage)["results"] == 0


class BucketContract(StorageContract):
    """For object stores. A subclass also has the fixture `forbid`, a function after which every request gets 403."""

    def test_a_prefix_without_objects_is_an_empty_directory(self, storage):
        assert storage.listing() == {}

    def test_a_missing_bucket_is_refused_and_not_created(self, location):
        storage = open_storage(location.partition("://")[0] + "://absent/job")
        with pytest.raises(CheckpointError, match="cannot be used"):
            CheckpointStore(storage)
        with pytest.raises(FileNotFoundError):
            storage.listing()

    def test_a_forbidden_bucket_is_refused(self, storage, forbid):
        storage.write(VALUE, (b"value",))
        forbid()
        for request, *arguments in (
            (storage.listing,),
            (storage.stat, VALUE),
            (storage.read, VALUE, 0, 5),
            (storage.write, LOG, (b"log",)),
            (storage.delete, VALUE),
        ):
            with pytest.raises(PermissionError):
                request(*arguments)
        with pytest.raises(CheckpointError, match="cannot be used"):
            CheckpointStore(storage)
