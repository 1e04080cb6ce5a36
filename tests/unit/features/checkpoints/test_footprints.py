"""Which files of a task count, how they are compared, and the limits of that work."""

from __future__ import annotations

import fcntl
import os
import re
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.features.checkpoints.footprints import contents, records, system_calls, task_files
from ftray.features.checkpoints.footprints.aftermath import Aftermath, Terms, mark_of
from ftray.features.checkpoints.footprints.listener import APPEND, EXISTS, MOVE, READ, STAT, UPDATE, WRITE
from ftray.features.checkpoints.footprints.paths import Roots
from ftray.features.checkpoints.footprints.records import File, Footprint, Kind
from ftray.features.checkpoints.footprints.task_files import TaskFiles


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/a").write_text("1")


def task_with(*uses):
    """A task that is about to do each operation on its path."""
    files = TaskFiles(Roots(os.getcwd()), lambda path: False, nullcontext)
    for operation, name in uses:
        path = os.fsencode(os.path.abspath(name))
        state = contents.state_of(path)
        files.add((1, True, operation, path, os.getcwdb(), state and state.stat, b"", b""))
    return files


def why_stale(task, aftermath=None):
    footprint = task if isinstance(task, Footprint) else task.take(has_ended=True)
    footprint = records.decode(records.encode(records.for_record([footprint], b"job")))
    statuses = {file: contents.status_of(file, Roots(os.getcwd())) for file in footprint.files}
    terms = Terms(aftermath=aftermath or Aftermath())
    held = dict.fromkeys(terms.aftermath.shared, b"")
    return records.why_stale(footprint.files, statuses, lambda *found: terms.excuses(held, b"key", footprint, *found))


def test_an_edit_within_one_tick_of_the_clock_is_noticed(monkeypatch):
    monkeypatch.setattr(contents, "TICK_NS", 10**12)
    monkeypatch.setattr(contents, "stamp_of", lambda found: found.st_size)
    footprint = task_with((READ, "data/a")).take(True)
    assert why_stale(footprint) == ""
    Path("data/a").write_text("2")
    assert why_stale(footprint) == "the file data/a changed"


@pytest.mark.parametrize("size", [1, 2 * contents.SMALL_BYTES])
def test_an_edit_while_the_task_runs_is_noticed(size):
    os.truncate("data/a", size)
    task = task_with((READ, "data/a"))
    os.truncate("data/a", size + 1)
    assert why_stale(task) == "the file data/a changed"


@pytest.mark.parametrize(("operation", "counts"), [(READ, False), (UPDATE, False), (STAT, True), (EXISTS, False)])
def test_the_time_of_a_file_counts_only_if_the_task_has_seen_nothing_else(operation, counts):
    footprint = task_with((operation, "data/a")).take(True)
    os.utime("data/a", (0, 0))
    assert bool(why_stale(footprint)) == counts
    os.unlink("data/a")
    assert why_stale(footprint) == "the file data/a is gone"


def test_a_log_and_a_temporary_file_do_not_count_and_a_removed_file_does():
    task = task_with((APPEND, "log"), (WRITE, "temporary"), (WRITE, "data/a"))
    Path("log").touch()
    os.unlink("data/a")
    assert [(file.kind, file.name) for file in task.take(True).files] == [(Kind.ABSENT, b"data/a")]


def test_the_files_of_a_renamed_folder_are_outputs():
    task = task_with((WRITE, "data"), (MOVE, "published"))
    os.rename("data", "published")
    footprint = task.take(True)
    assert why_stale(footprint) == ""
    Path("published/a").write_text("22")
    assert why_stale(footprint) == "the file published/a changed"


def test_a_lost_output_is_written_again_unless_its_input_was_cleaned_up():
    task = task_with((READ, "data/a"), (WRITE, "output"))
    Path("output").touch()
    footprint = task.take(True)
    os.unlink("output")
    assert why_stale(footprint) == "the file output is gone"
    os.unlink("data/a")
    assert why_stale(footprint) == "the file data/a is gone"
    assert why_stale(footprint, Aftermath(cleaned=set(map(mark_of, footprint.files)))) == ""
    assert why_stale(footprint, Aftermath(is_interrupted=True)) == ""


def test_a_file_too_large_to_hash_counts_by_its_time(monkeypatch):
    monkeypatch.setattr(contents, "HASHED_BYTES_MAX", 0)
    os.truncate("data/a", 2 * contents.SMALL_BYTES)
    footprint = task_with((READ, "data/a")).take(True)
    assert why_stale(footprint) == ""
    os.utime("data/a", (0, 0))
    assert why_stale(footprint) == "the file data/a changed"


def test_a_call_beyond_the_limit_is_trusted_only_by_its_own_job_or_on_the_users_word(monkeypatch):
    monkeypatch.setattr(task_files, "FILES_MAX", 3)
    footprint = records.for_record([task_with(*((READ, name) for name in "abcdef")).take(True)], b"job")
    assert (len(footprint.files), footprint.unchecked) == (3, records.TOO_MANY_FILES)
    assert "FTRAY_TRUST_CHECKPOINTS=1" in Terms(b"another job").why_untrusted(footprint)
    assert Terms(b"job").why_untrusted(footprint) == Terms(b"another job", trusts=True).why_untrusted(footprint) == ""


def test_hashing_keeps_the_locks_of_the_process():
    with open("data/a", "r+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        assert task_with((READ, "data/a")).take(True).files[0].digest
        assert "POSIX" in Path(f"/proc/self/fdinfo/{file.fileno()}").read_text()


NAMES = st.sets(st.sampled_from([b"a", b"b", b"c", b"d"]))


@given(st.lists(st.tuples(NAMES, NAMES), max_size=4))
def test_the_inputs_of_a_call_are_what_some_subtask_reads_and_none_writes(subtasks):
    parts = [
        Footprint(tuple(File(Kind.INPUT, name, b"", 0, name) for name in read - written), written=tuple(written))
        for read, written in subtasks
    ]
    expected = {name for read, _ in subtasks for name in read} - {name for _, written in subtasks for name in written}
    assert {file.name for file in records.for_record(parts, b"").files} == expected
    assert records.for_record(parts, b"").inputs_digest == records.for_record(parts[::-1], b"").inputs_digest


@pytest.mark.parametrize(
    ("machine", "header"), [("x86_64", "x86_64-linux-gnu/asm/unistd_64.h"), ("aarch64", "asm-generic/unistd.h")]
)
def test_the_numbers_of_the_system_calls_are_the_kernels(machine, header):
    if not (path := Path("/usr/include", header)).exists():
        pytest.skip("needs the kernel's headers")
    numbers = {name: int(x) for name, x in re.findall(r"#define __NR(?:3264)?_(\w+)\s+(\d+)", path.read_text())}
    numbers.setdefault("newfstatat", numbers.get("fstatat"))
    assert system_calls.SECCOMP_NUMBERS[machine] == numbers["seccomp"]
    for name, call in system_calls.CALLS.items():
        assert getattr(call, machine) == numbers.get(name) or (machine, name) in {
            ("aarch64", "stat"),
            ("aarch64", "lstat"),
        }
