"""When work that waits asks for a garbage collection."""

from __future__ import annotations

from ftray.worker.submission.garbage import Waits


def test_a_wait_asks_less_and_less_often_and_a_new_one_soon():
    waits = Waits()
    asked = [now_ms for now_ms in range(0, 10_000, 100) if waits.update(["actor"], now_ms)]
    assert asked == [500, 1_500, 3_500, 7_500]
    assert [waits.update(["actor", "group"], now_ms) for now_ms in (10_000, 10_500)] == [False, True]


def test_short_waits_never_ask():
    waits = Waits()
    assert not any(waits.update(["tasks"] if now_ms % 500 else [], now_ms) for now_ms in range(0, 10_000, 100))
