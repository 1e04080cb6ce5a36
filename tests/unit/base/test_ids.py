"""The ids of a task's results."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from ftray.base import ids


def test_threads_that_need_more_indices_at_once_get_the_right_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ids, "_indices", [])
    count = 50_000
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(4) as threads:
            found = list(threads.map(ids.return_ids, [b"task"] * 4, [count] * 4))
    finally:
        sys.setswitchinterval(interval_s)
    assert found == [[ids.return_id(b"task", index) for index in range(count)]] * 4
