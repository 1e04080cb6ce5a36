"""Pauses that grow (ftray/base/backoff.py)."""

from __future__ import annotations

from ftray.base.backoff import Backoff


def test_pauses_grow_alike_by_count_and_from_the_last_one() -> None:
    backoff = Backoff(10.0, 50.0)
    last = 0.0
    assert [backoff.pause(earlier) for earlier in range(5)] == [10, 20, 40, 50, 50]
    assert [last := backoff.after(last) for _ in range(5)] == [10, 20, 40, 50, 50]


def test_another_factor() -> None:
    backoff = Backoff(4.0, 50.0, factor=1.5)
    assert backoff.pause(2) == backoff.after(6.0) == 9


def test_a_long_outage_does_not_overflow() -> None:
    assert Backoff(10.0, 50.0).pause(10**9) == 50
