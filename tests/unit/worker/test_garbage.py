"""When work that waits asks for a garbage collection."""

from __future__ import annotations

from ftray.owner.shell.submission.garbage import Waits


def requests(waiting, running, until_ms=30_000):
    """By time: whether the request counts only on an idle node."""
    waits = Waits()
    made = {now_ms: waits.update(waiting(now_ms), running(now_ms), now_ms) for now_ms in range(0, until_ms, 100)}
    return {now_ms: each.only_if_idle for now_ms, each in made.items() if each is not None}


def test_a_wait_asks_less_and_less_often_and_a_new_one_soon():
    found = requests(lambda now_ms: ["actor", "group"][: 1 + (now_ms >= 12_000)], lambda _: set(), 13_000)
    assert found == {500: True, 1_000: True, 2_000: True, 4_000: True, 5_000: False, 10_000: False, 12_500: False}


def test_short_waits_and_queues_that_advance_never_ask():
    assert not requests(lambda now_ms: ["tasks"] if now_ms % 500 else [], lambda _: set())
    assert not requests(lambda now_ms: [now_ms // 4_000 + 1], lambda now_ms: {now_ms // 4_000})


def test_other_tasks_only_delay_the_request():
    assert min(requests(lambda _: ["actor"], lambda _: {"endless"})) == 5_000
    assert requests(lambda _: ["actor"], lambda now_ms: {now_ms}) == {20_000: False}
