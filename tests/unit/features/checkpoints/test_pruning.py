"""Which code is obsolete, and that pruning keeps every other result whenever it is interrupted."""

from __future__ import annotations

import ast
import errno
import itertools
import shutil
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from xxhash import xxh3_128_digest

from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import formats, run_recorder
from ftray.features.checkpoints.bookkeeper import Bookkeeper
from ftray.features.checkpoints.catalog import delete_checkpoints, list_checkpoints
from ftray.features.checkpoints.formats import Large, Record
from ftray.features.checkpoints.locations import open_storage
from ftray.features.checkpoints.pruning import prune_checkpoints
from ftray.features.checkpoints.run_recorder import SILENCE_S, RunRecorder, constants_in
from ftray.features.checkpoints.runs import Driver, Run, Variant, encode_run, ended_name, find_obsolete
from ftray.features.checkpoints.store import CheckpointStore

SAMPLES = Path(__file__).parent / "checkpoint_samples"
_clock = itertools.count()


def tag(letter):
    return letter.encode() * 8


def variant(letter):
    """A capital letter stands for the same code with other data."""
    return Variant({"body": tag(letter.lower())}, [tag(letter)])


def run(edition, program=b"job", finished=True, defines="fg", driver=None, **calls):
    tags = {function: [variant(letter) for letter in letters] for function, letters in calls.items()}
    return Run(program, "job.py", b"%d" % edition, list(defines), float(next(_clock)), tags, finished, driver)


HISTORIES = {
    "an edit": ([run(1, f="a", g="x"), run(2, f="b", g="x")], "a"),
    "a reverted edit": ([run(1, f="a"), run(2, f="b"), run(1, f="a")], "b"),
    "a removed function": ([run(1, f="a", g="x"), run(2, f="a", defines="f")], "x"),
    "a function that was not reached": ([run(1, f="a", g="x"), run(2, f="b")], "a"),
    "a closure that was not reached": ([run(1, f="ab"), run(2, f="c")], ""),
    "a shorter sweep": ([run(1, f="ab"), run(2, f="ac")], ""),
    "other settings without an edit": ([run(1, f="a"), run(1, f="b")], ""),
    "other settings after an unrelated edit": ([run(1, f="a"), run(2, f="A")], ""),
    "an edit that has failed": ([run(1, f="a"), run(2, f="b", finished=False)], ""),
    "a failure that was fixed": ([run(1, f="a", finished=False), run(2, f="b")], "a"),
    "a revert that was killed": ([run(1, f="a"), run(2, f="b"), run(1, f="a", finished=False)], ""),
    "no finished run": ([run(1, f="a", finished=False), run(2, f="b", finished=False)], ""),
    "another program's function of that name": ([run(1, f="a"), run(2, b"other", f="b")], ""),
    "code that another program calls": ([run(1, f="a"), run(1, b"other", f="a"), run(2, f="b")], ""),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_code_is_obsolete_only_if_all_its_programs_have_replaced_it(history):
    runs, letters = HISTORIES[history]
    files = {ended_name(each): each for each in runs}
    obsolete = find_obsolete(files)
    assert obsolete.tags == set(map(tag, letters))
    rest = {name: each for name, each in files.items() if name not in obsolete.runs}
    assert find_obsolete(rest).tags <= obsolete.tags


def test_only_an_immutable_literal_that_is_bound_once_is_a_constant():
    script = "A = -1, 'a'\nB: int = 1 << 9\nC = int(x)\nD = []\nE = 1\nif x: E = 2\nF = 1\nfrom x import F\nG: int"
    assert list(constants_in(ast.parse(script))) == ["A", "B"]


def record_runs(storage, *runs):
    for each in runs:
        storage.write(ended_name(each), (encode_run(each),))


def commit(store, number, letter, value):
    large = Large(xxh3_128_digest(value), len(value))
    name = formats.value_name(formats.group_of("f"), large.digest)
    store.write_value(name, (formats.header(formats.VALUE_MAGIC), value))
    store.writer.add("f", b"%16d" % number, Record([large], code_tags=tag(letter)), bounded=False)
    store.writer.flush()


def fill(location, jobs):
    """Code `a` is obsolete. Returns the digests of the values that must stay, by call."""
    newest = {}
    for commits in jobs:
        with closing(CheckpointStore(open_storage(location))) as store:
            for number, letter, value in commits:
                commit(store, number, letter, value)
                newest[number] = letter, xxh3_128_digest(value)
            store.finish()
    record_runs(open_storage(location), run(1, f="a"), run(2, f="b"))
    return {number: digest for number, (letter, digest) in newest.items() if letter != "a"}


def found(location, numbers):
    with closing(CheckpointStore(open_storage(location))) as store:
        records = {number: store.lookup("f", b"%16d" % number, verify=True) for number in numbers}
        store.finish()
    return {number: record.values[0].digest for number, record in records.items() if record}


def interrupted(location, changes):
    """A storage that refuses all writes and deletes after so many."""
    storage = open_storage(location)
    count = itertools.count()

    def limited(change):
        def make(*arguments):
            if next(count) >= changes:
                raise OSError("interrupted")
            change(*arguments)

        return make

    storage.write = limited(storage.write)
    storage.delete = limited(storage.delete)
    storage.discard = lambda names: None
    return storage


CODE_OF_CALL = ("a", "a", "b", "b", "")
commits = st.builds(lambda n, value: (n, CODE_OF_CALL[n], b"%d" % value), st.integers(0, 4), st.integers(0, 5))


@settings(max_examples=25)
@given(st.lists(st.lists(commits, min_size=2, max_size=6), min_size=1, max_size=3), st.integers(0, 8), st.booleans())
def test_an_interrupted_prune_loses_nothing_and_the_next_one_finishes(tmp_path_factory, jobs, changes, is_url):
    location = f"memory://{uuid.uuid4().hex}" if is_url else str(tmp_path_factory.mktemp("pruned"))
    wanted = fill(location, jobs)
    with suppress(CheckpointError):
        prune_checkpoints(interrupted(location, changes))
    assert found(location, wanted) == wanted
    storage = open_storage(location)
    prune_checkpoints(storage)
    assert found(location, range(5)) == wanted
    assert sum(name.endswith(".value") for name in storage.listing()) == len(set(wanted.values()))
    assert prune_checkpoints(storage)["results"] == 0


@pytest.fixture
def storage(tmp_path):
    fill(str(tmp_path), [[(0, "a", b"old"), (2, "b", b"new")]])
    return open_storage(str(tmp_path))


def test_a_job_on_another_machine_counts_as_running_until_it_is_silent(storage):
    record_runs(storage, run(2, f="b", driver=Driver("far", "", 7, 7, time.time() - SILENCE_S)))
    assert not prune_checkpoints(storage, dry_run=True)["running"]
    record_runs(storage, run(2, f="b", driver=Driver("far", "", 8, 8, time.time())))
    with pytest.raises(CheckpointError, match=r"job\.py \(process 8 on far\) is using"):
        prune_checkpoints(storage)
    assert list_checkpoints(storage)["results"] == 2
    delete_checkpoints(storage, ())
    assert not storage.listing()


def test_only_the_user_can_declare_a_silent_job_ended(storage):
    record_runs(storage, run(2, f="b", driver=Driver("far", "", 7, 7, 0.0)))
    with pytest.raises(CheckpointError, match=r"process 7 on far.* add --assume-ended"):
        prune_checkpoints(storage)
    assert prune_checkpoints(storage, assume_ended=True)["results"] == 1
    assert prune_checkpoints(storage)["silent"] == []


def test_a_job_that_runs_during_the_question_stops_the_prune(storage):
    with pytest.raises(CheckpointError, match="a job has used the directory"):
        prune_checkpoints(storage, confirm=lambda answer: record_runs(storage, run(1, f="a")))
    assert len(found(storage.location, (0, 2))) == 2


OLD_VALUE = formats.value_name(formats.group_of("f"), xxh3_128_digest(b"old"))
USES = {
    "lookup": lambda store: store.lookup("f", b"%16d" % 0) is not None,
    "write by the driver": lambda store: store.write_value(OLD_VALUE, (b"old",)),
    "write by a worker": lambda store: store.writer.own_log("f") and not store.storage.write(OLD_VALUE, (b"old",)),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("is_url", [False, True], ids=["folder", "url"])
def test_a_job_that_starts_during_the_deletes_loses_no_value(tmp_path, monkeypatch, is_url, use):
    location = f"local://{tmp_path}" if is_url else str(tmp_path)
    fill(location, [[(0, "a", b"old"), (2, "b", b"new")]])
    store = CheckpointStore(open_storage(location))
    recorder = RunRecorder(store.directory)
    has_used_or_waits = threading.Event()
    monkeypatch.setattr(run_recorder, "PRUNE_CHECK_S", 0.01)
    monkeypatch.setattr(run_recorder.log, "warning", lambda *_: has_used_or_waits.set())
    pruned = open_storage(location)
    discard = pruned.discard
    uses = []

    def start_job_and_discard(names):
        if OLD_VALUE in names:
            recorder.add("f", tag("a"), {}, [])
            uses.append(pool.submit(USES[use], store))
            uses[0].add_done_callback(lambda _: has_used_or_waits.set())
            assert has_used_or_waits.wait(30)
        discard(names)

    pruned.discard = start_job_and_discard
    with closing(store), ThreadPoolExecutor(1) as pool:
        with suppress(CheckpointError):
            prune_checkpoints(pruned)
        relies_on_value = uses[0].result(30)
        recorder.close(is_finished=True)
    assert relies_on_value == (tmp_path / OLD_VALUE).exists() == (use != "lookup")


def test_a_job_at_a_url_is_recorded_before_it_reads_a_log(tmp_path):
    location = f"local://{tmp_path}"
    fill(location, [[(0, "a", b"old"), (2, "b", b"new")]])
    with closing(CheckpointStore(open_storage(location))) as store:
        service = SimpleNamespace(store=store, request=lambda operation, arguments, reply: store.lookup(*arguments))
        bookkeeper = Bookkeeper(None, service, records_run=True, aftermaths=None, terms=None)
        with ExitStack() as stack:
            stack.callback(bookkeeper.recorder.close, is_finished=True)
            bookkeeper.request("profile", ("f",), None)
            with pytest.raises(CheckpointError, match="is using"):
                prune_checkpoints(open_storage(location))


def test_a_full_disk_can_be_pruned(storage, tmp_path):
    write = storage.write

    def write_if_there_is_room(name, chunks):
        if (tmp_path / OLD_VALUE).exists():
            raise OSError(errno.ENOSPC, "full")
        write(name, chunks)

    storage.write = write_if_there_is_room
    assert prune_checkpoints(storage)["results"] == 1


def test_a_finished_prune_leaves_no_file_of_its_own(storage):
    prune_checkpoints(storage)
    assert formats.PRUNING_NAME not in storage.listing()


def test_a_result_that_an_unrecorded_job_appends_meanwhile_is_kept(storage):
    with closing(CheckpointStore(storage)) as store:
        commit(store, 1, "a", b"old")
        with pytest.raises(CheckpointError, match="changing its logs"):
            prune_checkpoints(storage, confirm=lambda answer: commit(store, 4, "", b"old"))
    assert found(storage.location, (4,))


@pytest.mark.parametrize("pattern", ["*.log", "*.run"])
def test_nothing_is_removed_on_damaged_evidence(storage, tmp_path, pattern):
    path = min(tmp_path.glob(pattern))
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    before = storage.listing()
    with suppress(CheckpointError):
        assert "f is not pruned: one of its logs" in prune_checkpoints(storage)["problems"][0]
    assert storage.listing() == before


@pytest.mark.parametrize("sample", ["1", "1-url", "1-progress"])
def test_the_results_of_earlier_releases_are_kept(tmp_path, sample):
    storage = open_storage(str(shutil.copytree(SAMPLES / sample, tmp_path / sample)))
    record_runs(storage, run(1, f="a"), run(2, f="b"))
    before = list_checkpoints(storage)["results"]
    assert prune_checkpoints(storage)["kept"] == list_checkpoints(storage)["results"] == before
