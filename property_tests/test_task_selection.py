"""The raylet's selection from columns of finished tasks, against filtering all rows one by one."""

from __future__ import annotations

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.filters import parse_filters
from ftray.base.wire.task_reports import TASK_KEYS, FinishedTasks, Owner, TaskQuery, TaskReport, site_of
from ftray.raylet.admin.task_store import TaskStore

KINDS = [("f", "f", site_of({"CPU": 1}, pid=7)), ("F2", "f", site_of({}, pid=8)), ("A.m", "A.m", site_of({}, b"a"))]
CONDITIONS = [
    ("name", "f"), ("name", "f2"), ("worker_pid", 7), ("actor_id", None), ("attempt_number", 1), ("state", "FINISHED"),
    ("task_id", "0001"), ("task_id", "00"), ("type", "ACTOR_TASK"),
]  # fmt: skip
batches = st.lists(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 1)), max_size=6), max_size=4)
filters = st.lists(st.tuples(st.sampled_from(CONDITIONS), st.sampled_from(["=", "!="])), max_size=3)
searches = st.lists(st.sampled_from(["f2", "a.m", "finished", "01", "002", "8", "nothing"]), max_size=2).map(tuple)


@given(batches, filters, st.integers(0, 12), st.sampled_from(["", "01", "0002"]), searches, st.booleans())
def test_selection_equals_filtering_every_row(batches, filters, limit, prefix, search, oldest_first):
    store = TaskStore(lambda: 100)
    rows = []
    for number, batch in enumerate(batches):
        count = len(batch)
        finished = FinishedTasks(
            Owner("job", "node", 1, "DRIVER"), KINDS, [kind for kind, _ in batch],
            [bytes([number, index]) for index in range(count)], [attempt for _, attempt in batch], [b""] * count,
            [1.0] * count, [2.0] * count, [5] * count,
        )  # fmt: skip
        rows += map(finished.row, range(count))
        report = TaskReport([], count, msgspec.msgpack.encode(finished), [], 0, 0, 0, [], [], {})
        store.on_report("job", b"owner", report, 2.0)
    parsed = parse_filters([(key, sign, value) for (key, value), sign in filters], TASK_KEYS)
    expected = [
        row
        for row in (rows if oldest_first else reversed(rows))
        if row.task_id.startswith(prefix)
        and all(each.admits(getattr(row, each.key)) for each in parsed)
        and all(word in f"{row.task_id} {row.name} {row.state} {row.worker_pid or ''}".lower() for word in search)
    ]
    query = TaskQuery(parsed, limit, prefix, search, oldest_first=oldest_first)
    assert store.rows().select(query) == (expected[:limit], len(expected))
