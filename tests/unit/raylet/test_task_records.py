"""A node's parts of the records of jobs, a head's copy of them on its disk, and the figures that they give."""

from __future__ import annotations

import math
import os
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.task_records import Copy, Stage
from ftray.base.wire.task_reports import (
    FAILED,
    NORMAL_TASK,
    RAISED,
    RUNNING,
    FinishedTasks,
    Owner,
    Site,
    TaskQuery,
    TaskReport,
    TaskRow,
)
from ftray.base.wire.task_stream import Stream
from ftray.gcs.history.costs import Account, account_key, cost_of, encode_account
from ftray.operations.admin.history import with_costs
from ftray.raylet.admin import task_copies
from ftray.raylet.admin.job_log_files import KEEP_S
from ftray.raylet.admin.task_copies import TaskCopies
from ftray.raylet.admin.task_store import TaskStore

JOB = "0000000a"
ALL = TaskQuery(limit=10_000, oldest_first=True)


def fail(store, number, message=""):
    row = TaskRow(f"{number:032x}", "f", "f", NORMAL_TASK, FAILED, 0, JOB, end_time_ms=number, error_type=RAISED)
    row.error_message = message
    store.on_report(JOB, b"owner", TaskReport([], 0, b"", [row], 0, 0, 0, [], [], {}), number)


def finished(number):
    """A task that has run for two seconds."""
    columns = [0], [number.to_bytes(16)], [0], [b""], [0.0], [9.0], [2_000_000]
    return msgspec.msgpack.encode(FinishedTasks(Owner(JOB, "ab", 1, "DRIVER"), [("f", "f", Site(pid=2))], *columns))


def started(folder):
    copies = TaskCopies(None, SimpleNamespace(records_dir=str(folder)))
    copies._files.load()
    return copies


def numbers(rows):
    return [int(row.task_id, 16) for row in rows.select(ALL)[0]]


def copied(copies, node="dead"):
    return numbers(copies._rows([Copy(JOB, "ab", node)]))


@given(st.lists(st.sampled_from(["fail", "fail", "send a little", "send all", "restart"]), max_size=25))
def test_a_head_has_what_it_was_sent_once_and_completes_its_node_s_rows(tmp_path_factory, steps):
    folder = tmp_path_factory.mktemp("head")
    store = TaskStore(lambda: 3)
    copies = started(folder)
    sent = {}
    expected = set()
    for number, step in enumerate([*steps, "send all"]):
        if step == "fail":
            fail(store, number)
        elif step == "restart":
            copies = started(folder)
            sent = {}
        else:
            pieces = list(store.following(sent, math.inf if step == "send all" else 1))
            copies._write("ab", pieces)
            expected |= {int(each.time_s) for each in pieces if each.kind != "summary"}
    assert copied(copies) == sorted(expected)
    assert sorted(copied(copies, "answered") + numbers(store.rows())) == sorted(expected)


def test_a_copy_is_bounded_skips_a_damaged_piece_and_expires(tmp_path, monkeypatch):
    monkeypatch.setattr(task_copies, "SEGMENT_BYTES", 3_000)
    store = TaskStore(lambda: 1_000)
    copies = started(tmp_path)
    sent = {}
    for number in range(100):
        fail(store, number, "x" * 1_000)
        copies._write("ab", list(store.following(sent, math.inf)))
    assert copied(copies) == [0, *range(85, 100)]
    newest = max(tmp_path.glob("*/*-failed.*"), key=lambda path: int(path.suffixes[0][1:]))
    os.truncate(newest, newest.stat().st_size - 1)
    copies = started(tmp_path)
    assert copied(copies) == [0, *range(85, 99)]
    copies._write("ab", list(store.following({}, math.inf))[-1:])
    assert copied(copies)[-1] == 99
    copies._files.expire(newest.stat().st_mtime + KEEP_S + 1)
    assert not list(tmp_path.glob("*/*"))


def test_a_viewer_s_search_leaves_out_the_text_that_may_be_masked():
    store = TaskStore(lambda: 10)
    fail(store, 1, "the password is hunter22")
    query = TaskQuery(limit=1, search=("hunter",))
    assert store.rows().select(query)[1] == 1
    assert store.rows().select(msgspec.structs.replace(query, searches_text=False))[1] == 0


def test_a_rate_follows_the_latest_tasks_and_ends_with_them():
    stage = Stage()
    for second in range(1, 301):
        stage.add(1 if second <= 200 else 10, 1_000, second)
    assert stage.pace(300).rate == pytest.approx(10)
    assert stage.pace(400).rate == 0


def test_a_restart_repeats_the_useful_time_that_no_checkpoint_keeps():
    accounts = {"first": [Account(1, 9_000_000, 1_000_000, saved_us=4_000_000)], "second": [Account(1, 5_000_000)]}
    assert cost_of(accounts, ["first", "second"], ["first"]) == {"useful_s": 9, "repeated_s": 6, "waiting_s": 0}
    stored = {account_key(bytes.fromhex(JOB), 0, b"node", 0): encode_account(accounts["first"][0])}
    (start,) = with_costs(SimpleNamespace(kv_scan=lambda *_, cached: stored), [{"job_id": JOB, "restarted": True}])
    assert start["cost"] == {"useful_s": 4, "repeated_s": 6, "waiting_s": 0}


def test_a_stopped_driver_s_tasks_are_cancelled_unless_it_has_still_reported_them():
    store = TaskStore(lambda: 10)
    rows = [TaskRow(f"{number:032x}", "f", "f", NORMAL_TASK, RUNNING, 0, JOB) for number in range(3)]
    store.on_owner_ending(b"owner", rows, 0)
    fail(store, 0)
    store.on_report(JOB, b"owner", TaskReport([], 1, finished(1), [], 0, 0, 0, [], [], {}), 1)
    store.on_owner_gone(JOB, b"owner", 2)
    states = sorted((int(row.task_id, 16), row.state) for row in store.rows().select(ALL)[0])
    assert states == [(0, "FAILED"), (1, "FINISHED"), (2, "CANCELLED")]


def test_the_runs_of_a_job_that_was_done_again_are_repeated_work_in_the_stream():
    store = TaskStore(lambda: 10)
    store.on_report(JOB, b"owner", TaskReport([], 1, finished(1), [], 0, 0, 0, [], [], {}), 9)
    for redone, expected in (([JOB], {"running": 2, "repeated": 2}), (["0000000b"], {"running": 2})):
        stream = Stream(0, redone=redone)
        stream.add_rows(store.rows())
        assert {key[2]: span.busy_s for key, (span,) in stream.merge()} == expected
