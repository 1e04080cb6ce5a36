"""Which files of a task count, how they are compared, and the limits of that work."""

from __future__ import annotations

import dataclasses
import fcntl
import os
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.features.checkpoints.footprints import contents, records, task_files
from ftray.features.checkpoints.footprints.paths import Roots, paths_in
from ftray.features.checkpoints.footprints.records import File, Footprint, Kind
from ftray.features.checkpoints.footprints.task_files import Access, TaskFiles, Use


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/a").write_text("1")


def task_with(*arguments):
    files = TaskFiles(Roots(os.getcwd()), time.time())
    files.add_arguments(paths_in(arguments))
    return files


def access(name, use=Use.READ):
    return Access(os.fsencode(os.path.abspath(name)), True, use)


def why_stale(footprint):
    files = records.decode(records.encode(footprint)).files
    return records.why_stale(files, {file: contents.status_of(file, Roots(os.getcwd())) for file in files})


def test_an_edit_within_one_tick_of_the_clock_is_noticed(monkeypatch):
    monkeypatch.setattr(contents, "TICK_NS", 10**12)
    monkeypatch.setattr(contents, "stamp_of", lambda found: found.st_size)
    footprint = task_with("data/a").take(())
    assert why_stale(footprint) == ""
    Path("data/a").write_text("2")
    assert why_stale(footprint) == "the file data/a changed"


@pytest.mark.parametrize("size", [1, 2 * task_files.SMALL_BYTES])
def test_an_edit_while_the_task_runs_is_noticed(size):
    os.truncate("data/a", size)
    task = task_with("data/a")
    task.add(access("data/a"))
    os.truncate("data/a", size + 1)
    assert why_stale(task.take(())) == "the file data/a changed"


def test_a_folder_among_the_arguments_counts_as_a_whole_unless_the_task_writes_there():
    reader = task_with({"input": [Path("data")]}).take(())
    writer = task_with("data", ".", "/")
    writer.add(access("data/b", Use.WRITE))
    Path("data/b").touch()
    assert writer.take(()).files == ()
    assert why_stale(reader) == "the folder data changed"


def test_a_lost_output_is_written_again_only_if_its_input_is_there():
    task = task_with("data/a", "output")
    Path("output").touch()
    footprint = task.take(["output"])
    os.unlink("output")
    assert why_stale(footprint) == "the file output, whose path was returned, is gone"
    os.unlink("data/a")
    assert why_stale(footprint) == ""


def test_a_file_too_large_to_hash_counts_by_its_time(monkeypatch):
    monkeypatch.setattr(contents, "HASHED_BYTES_MAX", 0)
    os.truncate("data/a", 2 * task_files.SMALL_BYTES)
    footprint = task_with("data/a").take(())
    assert why_stale(footprint) == ""
    os.utime("data/a", (0, 0))
    assert why_stale(footprint) == "the file data/a changed"


def test_files_beyond_the_limit_are_reported(monkeypatch):
    monkeypatch.setattr(task_files, "FILES_MAX", 3)
    task = task_with()
    for name in "abcdef":
        task.add(access(name))
    footprint = task.take(())
    assert (len(footprint.files), footprint.caveats) == (3, (records.TOO_MANY_FILES,))


def test_hashing_keeps_the_locks_of_the_process():
    with open("data/a", "r+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        assert task_with("data/a").take(()).files[0].digest
        assert "POSIX" in Path(f"/proc/self/fdinfo/{file.fileno()}").read_text()


def test_paths_are_found_in_objects_and_cycles():
    @dataclasses.dataclass(slots=True)
    class Settings:
        parts: list

    settings = Settings(["data/a", "\0", "\ud800", "x" * 999])
    settings.parts.append(settings)
    assert [file.name for file in task_with(settings).take(()).files] == [b"data/a"]


NAMES = st.sets(st.sampled_from([b"a", b"b", b"c", b"d"]))


@given(st.lists(st.tuples(NAMES, NAMES), max_size=4))
def test_the_inputs_of_a_call_are_what_some_subtask_reads_and_none_writes(subtasks):
    parts = [
        Footprint(tuple(File(Kind.INPUT, name, b"", 0, name) for name in read), written=tuple(written))
        for read, written in subtasks
    ]
    expected = {name for read, _ in subtasks for name in read} - {name for _, written in subtasks for name in written}
    assert {file.name for file in records.for_record(parts).files} == expected
    assert records.for_record(parts).inputs_digest == records.for_record(parts[::-1]).inputs_digest


def test_hashing_a_file_needs_no_further_stat(tmp_path, monkeypatch):
    path = tmp_path / "input"
    path.write_bytes(b"content")
    state = contents.state_of(bytes(path))
    stats = []
    with monkeypatch.context() as patch:
        patch.setattr(contents, "_locked", {})
        patch.setattr(os, "stat", lambda *arguments, stat=os.stat: stats.append(arguments) or stat(*arguments))
        assert contents.file_digest(bytes(path), Kind.INPUT, state, sampled=False)
    assert not stats
