"""The accounts of backpressure. The scheduling search judges its decisions."""

from __future__ import annotations

from collections import deque

from ftray.owner.tasks.backpressure import Backpressure
from ftray.owner.tasks.stored_results import StoredResult
from ftray.owner.tasks.table import TaskTable


def test_an_unread_result_that_is_reconstructed_with_another_origin_counts_once():
    backpressure = Backpressure(TaskTable(), {}, deque())
    for origin in (b"generator", "function"):
        backpressure.stored.add(b"item", StoredResult(100, b"node", origin, "produce", ""))
        backpressure.on_unread(b"item")
    assert sum(pipeline.unread_bytes for pipeline in backpressure._pipelines.values()) == 100
    backpressure.reset()
    assert not backpressure._pipelines
