"""The checkpoint directory without a cluster: records, damage, a full disk, the commands, and the stored samples."""

from __future__ import annotations

import errno
import json
import os
import pickle
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.checkpoint_records import append
from xxhash import xxh3_128_digest

from ftray.base import system
from ftray.cli import main
from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.formats import Large, Record
from ftray.features.checkpoints.locations import open_storage
from ftray.features.checkpoints.store import CheckpointStore, read_value

SAMPLES = Path(__file__).parent / "checkpoint_samples"
A = b"a" * 16
B = b"b" * 16
C = b"c" * 16


def opened(location):
    return CheckpointStore(open_storage(str(location)))


def large_record(store, function, data):
    large = Large(xxh3_128_digest(data), len(data))
    name = formats.value_name(formats.group_of(function), large.digest)
    store.storage.write(name, (formats.header(formats.VALUE_MAGIC), data))
    return Record([large])


def run(*words, code=0):
    result = CliRunner().invoke(main, ["checkpoints", *map(str, words)])
    assert result.exit_code == code, result.output
    return json.loads(result.output) if "--json" in words else result.output


@pytest.mark.parametrize("scheme", ["", "file://", "memory://"])
def test_jobs_share_a_directory_and_the_newest_record_counts(tmp_path, scheme):
    if scheme == "memory://":
        pytest.importorskip("fsspec")
    location = f"{scheme}{tmp_path}/new/folder"
    one = opened(location)
    two = opened(location)
    append(one, "f", [(A, Record([b"old"]))])
    append(two, "f", [(A, Record([b"new" * 99])), (B, Record([]))])
    append(one, "f", [(C, large := large_record(one, "f", b"x" * 99))])
    assert (one.lookup("f", C), one.lookup("f", B)) == (large, None)
    later = opened(location)
    assert [later.lookup("f", key) for key in (A, B, C)] == [Record([b"new" * 99]), Record([]), large]
    assert run("delete", location, "--json")["results"] == 3
    assert opened(location).lookup("f", A) is None


def test_records_are_synced_once_for_each_batch(tmp_path, monkeypatch):
    store = opened(tmp_path)
    synced = []
    store.writer.own_log("f")
    monkeypatch.setattr(system, "fsync", lambda fd: synced.append(system.file_size(fd)))
    append(store, "f", [(A, Record([b"1"])), (B, Record([b"2"]))])
    assert synced == [(tmp_path / store.writer.own_log("f")).stat().st_size]


@pytest.mark.parametrize(
    ("suffix", "change", "says"),
    [
        (".log", lambda data: data[:8] + b"\2" + data[9:], "has format version 2, but"),
        (".log", lambda data: b"something else", "is not a checkpoint file"),
        (".log", lambda data: data[:-1] + bytes([data[-1] ^ 1]), "damaged bytes"),
        (".value", lambda data: data[:-1], "has the wrong size"),
        (".value", lambda data: data[:-1] + b"y", "is damaged"),
        (".value", lambda data: data[:8] + b"\2" + data[9:], "has format version 2, but"),
    ],
)
def test_an_unusable_file_is_a_miss_and_one_warning(tmp_path, caplog, suffix, change, says):
    store = opened(tmp_path)
    append(store, "f", [(A, large_record(store, "f", b"x" * 99))])
    (path,) = tmp_path.glob(f"*{suffix}")
    path.write_bytes(change(path.read_bytes()))
    os.utime(path, (1, 1))
    later = opened(tmp_path)
    assert [later.lookup("f", A), later.lookup("f", A)] == [None, None]
    (warning,) = caplog.messages
    assert says in warning
    assert path.name in warning


def test_records_that_did_not_fit_on_the_disk_are_written_later(tmp_path, caplog, monkeypatch):
    def full(fd, data, offset):
        os.pwrite(fd, data[:-3], offset)
        raise OSError(errno.ENOSPC, "No space left on device")

    store = opened(tmp_path)
    append(store, "f", [(A, Record([b"1"]))])
    with monkeypatch.context() as patch:
        patch.setattr(system, "pwrite", full)
        append(store, "f", [(B, Record([b"2" * 50]))])
        append(store, "f", [(B, Record([b"2" * 50]))])
        append(store, "g", [(B, Record([b"2"]))])
    assert ["cannot be stored" in message for message in caplog.messages] == [True]
    append(store, "f", [(C, Record([b"3"]))])
    assert [opened(tmp_path).lookup("f", key).values for key in (A, B, C)] == [[b"1"], [b"2" * 50], [b"3"]]
    assert opened(tmp_path).lookup("g", B) == Record([b"2"])
    assert len(list(tmp_path.iterdir())) == 2


def test_a_job_goes_on_after_its_directory_is_removed(tmp_path):
    store = opened(tmp_path / "d")
    append(store, "f", [(A, Record([b"1" * 999]))])
    shutil.rmtree(tmp_path / "d")
    append(store, "f", [(B, Record([b"2"]))])
    assert [store.lookup("f", A), opened(tmp_path / "d").lookup("f", B)] == [None, Record([b"2"])]


def test_unusable_locations_are_refused(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    for location in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(CheckpointError, match="cannot be used"):
            opened(location)
    with pytest.raises(CheckpointError, match="fsspec") as raised:
        opened("nosuch://user:secret@host/path")
    assert "secret" not in str(raised.value)
    monkeypatch.setitem(sys.modules, "fsspec.core", None)
    with pytest.raises(CheckpointError, match="pip install fsspec"):
        opened("memory://folder")


def test_the_commands_touch_only_checkpoints(tmp_path, monkeypatch):
    others = [tmp_path / name for name in ("notes.txt", "ftray-1.log", "data.value", "x.tmp")]
    for path in others:
        path.write_text("mine")
    store = opened(tmp_path)
    append(store, "f", [(A, Record([b"1"])), (B, large_record(store, "f", b"x" * 99))])
    append(store, "g[red]\x1b", [(C, Record([b"1"]))])
    listed = run("list", tmp_path, "--json")
    assert [(x["function"], x["results"], x["files"]) for x in listed["checkpoints"]] == [
        ("f", 2, 2), ("g[red]\x1b", 1, 1),
    ]  # fmt: skip
    assert listed["size_bytes"] == sum(path.stat().st_size for path in tmp_path.iterdir() if path not in others)
    assert "g[red]" in (text := run("list", tmp_path))
    assert "\x1b" not in text
    assert "nothing was deleted" in run("delete", tmp_path, "--function", "f", "--function", "h", code=1)
    assert "deleted 2 results" in run("delete", tmp_path, "--function", "f")
    monkeypatch.setenv("FTRAY_CHECKPOINT_DIR", str(tmp_path))
    assert run("delete", "--json")["results"] == 1
    assert sorted(tmp_path.iterdir()) == sorted(others)
    assert "no checkpoints" in run("list")
    assert not run("list", tmp_path / "missing", "--json", code=1)["ok"]
    run("delete", "", code=2)


def test_the_samples_of_version_1_are_read(tmp_path, caplog):
    """Never regenerate these files: they stand for users' directories."""
    store = opened(shutil.copytree(SAMPLES / "1", tmp_path / "copy"))
    assert [pickle.loads(value) for value in store.lookup("square", A).values] == [49, "seven"]
    record = store.lookup("square", B)
    assert record.classes == {"0" * 32: "__main__:Point"}
    (large,) = record.values
    read = partial(store.storage.read, formats.value_name(formats.group_of("square"), large.digest))
    assert pickle.loads(b"".join(read_value(read, large))) == list(range(100))
    assert run("list", SAMPLES / "1", "--json")["checkpoints"][0]["function"] == "square"
    assert not caplog.messages
