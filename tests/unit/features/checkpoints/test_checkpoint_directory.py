"""The checkpoint directory without a cluster or a server: faults, the order of records, and merged logs."""

from __future__ import annotations

import errno
import os
import pickle
import shutil
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.checkpoint_records import append
from support.fake_bucket import DENIED, EXPIRED, FakeBucket, always
from xxhash import xxh3_128_digest

from ftray.base import system
from ftray.cli import confirmation, main
from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import backlog, formats, log_index, merging
from ftray.features.checkpoints.catalog import delete_checkpoints, list_checkpoints
from ftray.features.checkpoints.formats import Large, Record
from ftray.features.checkpoints.locations import open_storage
from ftray.features.checkpoints.outages import REPORTS_MAX, Activity, Outages
from ftray.features.checkpoints.store import CheckpointStore

SAMPLES = Path(__file__).parent / "checkpoint_samples"


def key(number):
    return number.to_bytes(16, "little")


def put(store, *numbers, value=b"v"):
    for number in numbers:
        append(store, "f", [(key(number), Record([value]))])


def found(store, *numbers):
    return [record and record.values[0] for record in (store.lookup("f", key(number)) for number in numbers)]


def put_large(store, number, data):
    large = Large(xxh3_128_digest(data), len(data))
    name = formats.value_name(formats.group_of("f"), large.digest)
    is_kept = store.write_value(name, (formats.header(formats.VALUE_MAGIC), data))
    append(store, "f", [(key(number), Record([large]))] * is_kept)
    return name


@pytest.fixture
def job():
    """Opens a store. Its merges and retries run only when the test asks for them."""
    stores = []

    class Store(CheckpointStore):
        def _wake(self):
            pass

        def end(self):
            self.finish()
            self.close()

    def start(storage):
        stores.append(Store(storage))
        return stores[-1]

    yield start
    for store in stores:
        store.close()


@pytest.fixture
def virtual_sleep(monkeypatch):
    """Sleeping only advances the clock."""
    slept = [0.0]
    real = system.monotonic
    monkeypatch.setattr(system, "monotonic", lambda: real() + sum(slept))
    monkeypatch.setattr(system, "sleep", slept.append)


# --- opening ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "fault", [always(DENIED), always(DENIED, "write"), always(DENIED, "list"), always(FileNotFoundError("no bucket"))]
)
def test_a_directory_that_can_never_be_of_use_is_refused(job, fault):
    bucket = FakeBucket()
    bucket.fault = fault
    with pytest.raises(CheckpointError, match="cannot be used"):
        job(bucket)


@pytest.mark.parametrize("error", [EXPIRED, ConnectionResetError("reset"), OSError(errno.EBUSY, "slow down")], ids=str)
def test_a_job_starts_in_an_outage_and_finds_its_records_afterwards(job, caplog, virtual_sleep, error):
    bucket = FakeBucket()
    put(job(bucket), 1, 2, value=b"old")
    bucket.fault = always(error)
    store = job(bucket)
    assert found(store, 1) == [None]
    put(store, 1, value=b"new")
    bucket.fault = None
    store.writer.flush()
    assert found(store, 1, 2) == found(job(bucket), 1, 2) == [b"new", b"old"]
    assert len(caplog.messages) == 1


def test_the_first_lookup_waits_for_a_short_outage(job, virtual_sleep):
    def fault(operation, name):
        if system.monotonic() < ends_s:
            raise ConnectionResetError

    bucket = FakeBucket()
    put(job(bucket), 1)
    store = job(bucket)
    bucket.fault, ends_s = fault, system.monotonic() + log_index.OUTAGE_WAIT_S / 2
    assert found(store, 1) == [b"v"]


def test_a_read_only_folder_supplies_its_records(job, tmp_path, caplog, monkeypatch):
    def open_fd(path, flags, mode=0):
        if flags & os.O_WRONLY:
            raise OSError(errno.EROFS, "Read-only file system")
        return os.open(path, flags)

    put(job(open_storage(str(tmp_path))), 1)
    monkeypatch.setattr(system, "open_fd", open_fd)
    store = job(open_storage(str(tmp_path)))
    put(store, 2, 3)
    assert found(store, 1, 2) == [b"v", b"v"]
    store.end()
    assert ["Read-only" in each for each in caplog.messages] == [True, True]
    assert caplog.messages[1].startswith("2 checkpointed results could not be stored")


@pytest.mark.parametrize(("code", "works"), [(errno.EINVAL, True), (errno.EIO, False)])
def test_a_file_system_that_cannot_sync_directories_works(job, tmp_path, caplog, monkeypatch, code, works):
    def fsync(fd):
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fsync)
    put(job(open_storage(str(tmp_path / "new"))), 1)
    assert (not caplog.messages) == works


# --- failed writes ----------------------------------------------------------------------------------------------------


def test_each_outage_is_reported_once_and_loses_nothing(job, caplog):
    store = job(bucket := FakeBucket())
    for number in range(1, 41):
        bucket.fault = always(EXPIRED) if 5 <= number < 25 or 30 <= number < 35 else None
        put(store, number)
    assert found(job(bucket), *range(1, 41)) == [b"v"] * 40
    assert ["Renew the credentials" in each for each in caplog.messages] == [True, True]


def test_a_large_value_waits_in_memory_and_its_record_behind_it(job, caplog):
    store = job(bucket := FakeBucket())
    bucket.fault = lambda operation, name: name.endswith(".value") and always(EXPIRED)(operation, name)
    name = put_large(store, 1, b"large")
    put(store, 2)
    assert store.read(name, formats.HEADER_BYTES, 9) == b"large"
    assert found(job(bucket), 1, 2) == [None, b"v"]
    bucket.fault = None
    store.end()
    assert found(job(bucket), 1)[0].size == 5
    assert len(caplog.messages) == 1


def test_the_backlog_is_bounded_and_what_is_lost_is_counted(job, caplog, monkeypatch):
    monkeypatch.setattr(backlog, "RECORD_BYTES_MAX", 3 * backlog.size_of(Record([b"v"])))
    monkeypatch.setattr(backlog, "VALUE_BYTES_MAX", 10)
    store = job(bucket := FakeBucket())
    bucket.fault = always(EXPIRED)
    assert not store.write_value("name", [bytes(11)])
    for number in range(1, 6):
        store.writer.add("f", key(number), Record([b"v"]), bounded=True)
    bucket.fault = None
    store.end()
    assert found(job(bucket), 1, 2, 3, 4, 5) == [b"v"] * 3 + [None] * 2
    assert caplog.messages[-1].startswith("2 checkpointed results could not be stored")


def test_writes_are_retried_at_the_end_for_a_bounded_time(job, caplog, virtual_sleep):
    store = job(bucket := FakeBucket())
    bucket.fault = always(EXPIRED)
    put(store, 1)
    store.end()
    assert 3 < bucket.requests["write"] < 30
    assert caplog.messages[1].startswith("1 checkpointed result could not be stored")


def test_a_directory_that_fails_again_and_again_is_reported_less_often():
    outages = Outages()
    reports = 0
    for second in range(100):
        reports += outages.on_failure(Activity.WRITE_LOGS, OSError(), second, second)
        outages.on_success(Activity.WRITE_LOGS, second)
    assert reports == REPORTS_MAX + 1


@pytest.mark.parametrize("scheme", ["", "local://", "memory://"])
@pytest.mark.parametrize("size", [10, 17 << 20])
def test_a_failed_write_leaves_the_earlier_file(tmp_path, monkeypatch, scheme, size):
    class Unreadable:
        def __len__(self):
            return 1

    pytest.importorskip("fsspec")
    storage = open_storage(f"{scheme}{tmp_path}")
    name = formats.value_name("0" * 16, bytes(16))
    storage.write(name, [b"good"])
    with pytest.raises((OSError, TypeError)):
        storage.write(name, [bytes(size), Unreadable()])
    assert (list(storage.listing()), storage.read(name, 0, 9)) == ([name], b"good")


# --- order and merging ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("in_folder", [True, False])
def test_the_newer_record_counts_when_the_clock_steps_back(job, tmp_path, monkeypatch, in_folder):
    storage = open_storage(str(tmp_path)) if in_folder else FakeBucket()
    times = iter(range(2_000_000_000, 0, -1_000))
    monkeypatch.setattr(system, "wall_time", lambda: next(times))
    for run in range(3):
        store = job(storage)
        put(store, 1, value=b"first")
        put(store, 1, value=b"%d" % run)
        assert found(job(storage), 1) == [b"%d" % run]


@pytest.mark.parametrize("keeps_files", [False, True])
def test_a_job_merges_its_logs_while_it_runs_and_at_its_end(job, keeps_files):
    bucket = FakeBucket()
    numbers = range(1, 2 * merging.FAN_IN + 6)
    bucket.keeps_files = keeps_files
    store = job(bucket)
    for number in numbers:
        put(store, number)
        store._merge(at_end=False)
    for reads_max in (2 + 5, 1):
        later = FakeBucket(dict(bucket.files))
        later.concurrency = 1  # While the read of a merged log is slow, other threads would read its parts.
        assert found(job(later), *numbers) == [b"v"] * len(numbers)
        assert later.requests["read"] <= reads_max + (reads_max > 1 and keeps_files)
        store.finish()
    assert (bucket.requests["read"], len(bucket.logs())) == (0, len(numbers) + 3 if keeps_files else 1)
    assert list_checkpoints(bucket)["results"] == len(numbers)


def test_logs_that_another_job_has_merged_since_the_listing_are_found(job, caplog):
    put(first := job(bucket := FakeBucket()), 1, 2, 3, 4)
    second = job(bucket)
    first.end()
    assert (found(second, 1, 4), caplog.messages) == ([b"v", b"v"], [])


def test_a_merge_does_not_bring_back_deleted_results(job):
    put(store := job(bucket := FakeBucket()), 1, 2, 3)
    delete_checkpoints(bucket, ())
    put(store, 4, 5)
    store.end()
    assert found(job(bucket), 1, 2, 3, 4, 5) == [None] * 3 + [b"v"] * 2


@pytest.mark.parametrize("damage", ["cut between frames", "changed"])
def test_a_damaged_merged_log_does_not_replace_its_parts(job, damage):
    bucket = FakeBucket()
    bucket.keeps_files = True
    put(store := job(bucket), 1, 2, 3, 4)
    store.end()
    data = bucket.files[name := max(bucket.logs())]
    bucket.files[name] = data[: data.rindex(b"\xf7REC")] if damage != "changed" else data[:-1] + b"!"
    bucket.keeps_files = False
    for _ in range(2):
        store = job(bucket)
        assert found(store, 1, 2, 3, 4) == [b"v"] * 4
        store.end()


def test_logs_are_deleted_one_by_one_if_bulk_requests_are_denied(job):
    put(store := job(bucket := FakeBucket()), 1, 2, 3, 4)
    bucket.fault = always(DENIED, "discard")
    store.end()
    assert len(bucket.logs()) == 1


def test_a_log_that_a_job_appends_to_is_not_merged(job, tmp_path):
    pytest.importorskip("fsspec")
    for number in range(1, 5):
        put(job(open_storage(str(tmp_path))), number)
    before = sorted(tmp_path.iterdir())
    store = job(open_storage(f"local://{tmp_path}"))
    assert found(store, 1) == [b"v"]
    store.end()
    assert sorted(tmp_path.iterdir()) == before


def test_the_logs_of_5f46064_at_a_url_are_read_and_merged(job, tmp_path, caplog):
    """Never regenerate these files: they stand for users' directories."""
    pytest.importorskip("fsspec")
    folder = shutil.copytree(SAMPLES / "1-url", tmp_path / "copy")
    for _ in range(2):
        store = job(open_storage(f"local://{folder}"))
        records = [store.lookup("square", bytes([number]) * 16) for number in range(1, 6)]
        assert [pickle.loads(each.values[0]) for each in records] == ["newer", 4, 9, 16, 25]
        store.end()
        assert len(list(folder.iterdir())) == 1
    assert not caplog.messages


def test_large_values_are_looked_up_without_requests(job):
    bucket = FakeBucket()
    put_large(job(bucket), 1, b"large")
    store = job(later := FakeBucket(bucket.files))
    assert found(store, 1)[0].size == 5
    assert (later.requests["stat"], later.requests["read"]) == (0, 1)


# --- deleting ---------------------------------------------------------------------------------------------------------


def test_refused_deletions_fail_and_leave_no_record_without_its_value(job):
    bucket = FakeBucket()
    put_large(job(bucket), 1, b"large")
    bucket.keeps_files = True
    with pytest.raises(CheckpointError, match=r"\.log cannot be deleted: Access Denied"):
        delete_checkpoints(bucket, ())


@pytest.mark.parametrize(
    ("terminal", "words", "answer", "deletes"),
    [(True, [], "n\n", False), (True, [], "y\n", True), (True, ["--yes"], "", True), (False, [], "", True)],
)
def test_delete_names_its_target_and_asks_on_a_terminal(job, tmp_path, monkeypatch, terminal, words, answer, deletes):
    monkeypatch.setattr(confirmation, "_is_interactive", lambda: terminal)
    put(job(open_storage(str(tmp_path))), 1, 2)
    result = CliRunner().invoke(main, ["checkpoints", "delete", str(tmp_path), *words], input=answer)
    assert f"from {tmp_path}:\n  f: 2 results" in result.output
    assert ("Continue?" in result.output) == bool(answer)
    assert (result.exit_code, len(list(tmp_path.iterdir()))) == ((0, 0) if deletes else (1, 1))
