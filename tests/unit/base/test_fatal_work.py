"""The evidence that tells fatal work from unlucky work."""

from __future__ import annotations

import random

import pytest

from ftray.base.fatal_work import Loss, Losses, NodeDeaths, pause_ms

LIMIT = 5


def losses_until_verdict(times_ms=(300,), is_spot=False, is_announced=False, other_after_ms=None, limit=LIMIT):
    """None if the work survives 50 losses."""
    deaths = NodeDeaths()
    losses = Losses()
    for number in range(1, 51):
        node_id = bytes([number])
        now_ms = number * 100_000.0
        deaths.on_loss(losses, Loss(node_id, now_ms, times_ms[number % len(times_ms)]))
        deaths.on_death(node_id, now_ms, is_spot, is_announced)
        if other_after_ms is not None:
            deaths.on_death(b"other" + node_id, now_ms + other_after_ms, is_spot, False)
        if deaths.verdict(losses, limit):
            return number
    return None


@pytest.mark.parametrize(
    ("history", "count"),
    [
        ({}, 5),
        ({"times_ms": (60_000, 80_000)}, 5),
        ({"is_spot": True}, 20),
        ({"times_ms": (1_000, 30_000)}, 20),
        ({"other_after_ms": 5_000}, None),
        ({"is_spot": True, "times_ms": (1_000, 30_000)}, None),
        ({"other_after_ms": 10}, None),
        ({"is_announced": True}, None),
        ({"limit": 0}, None),
    ],
)
def test_doubts_delay_or_prevent_the_verdict(history, count):
    assert losses_until_verdict(**history) == count


def test_a_lease_that_is_lost_on_a_live_node_does_not_count():
    deaths = NodeDeaths()
    losses = Losses()
    for number in range(30):
        deaths.on_loss(losses, Loss(b"node", number * 1_000.0, 300.0))
    assert deaths.evidence(losses, LIMIT, 1) is None


@pytest.mark.parametrize(("digests", "count"), [((7, 7, 7), 3), ((7, 7, 8), 1), ((0, 0, 0), 1)])
def test_new_progress_clears_the_losses(digests, count):
    losses = Losses()
    for digest in digests:
        losses.saved_digest = digest
        losses.add(Loss(b"node", 0.0, 300.0))
    assert len(losses.attempts) == count


@pytest.mark.parametrize("nodes", [2, 4])
@pytest.mark.parametrize("gap_ms", [(8_000, 8_000), (6_000, 10_000)])
def test_kills_at_a_steady_pace_blame_no_long_task(nodes, gap_ms):
    """Each node has a task that never ends, and none has a label."""
    for seed in range(30):
        rng = random.Random(seed)
        deaths = NodeDeaths()
        now_ms = 0.0
        losses = [Losses() for _ in range(nodes)]
        started_ms = [0.0] * nodes
        is_trial = [False] * nodes
        for number in range(19):
            now_ms += rng.uniform(*gap_ms)
            victim = rng.randrange(nodes)
            node_id = bytes([number])
            deaths.on_death(node_id, now_ms, False, False)
            if now_ms < started_ms[victim]:
                continue
            loss = Loss(node_id, now_ms, now_ms - started_ms[victim])
            deaths.on_loss(losses[victim], loss)
            assert not (is_trial[victim] and deaths.verdict(losses[victim], LIMIT)), seed
            is_trial[victim] = deaths.evidence(losses[victim], LIMIT, 1) is not None
            started_ms[victim] = now_ms + (pause_ms(loss, bytes([seed])) if is_trial[victim] else 0)
