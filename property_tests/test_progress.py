"""The holder's value and the owner's tickets, under parts that are delayed and repeated; and the rate of losses."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ftray.features.progress.saved import Budget, Limits, Saved, rank_of
from ftray.features.progress.values import NO_KEY, Values, in_parts
from ftray.raylet.scheduling.loss_rate import FADE_S, SPOT_S, LossRate


@given(st.lists(st.integers(1, 3), min_size=1, max_size=4), st.data())
def test_a_value_is_whole_and_never_replaced_by_an_earlier_one(counts, data):
    saved = Saved()
    sent = [0] * len(counts)
    ranks = [()]
    while unfinished := [x for x, count in enumerate(counts) if sent[x] < count]:
        rank = data.draw(st.sampled_from(unfinished))
        for _ in range(data.draw(st.integers(1, 2))):
            saved.add((rank,), sent[rank], counts[rank], (rank, sent[rank]))
        sent[rank] += 1
        ranks.append(saved.rank)
        assert saved.parts == [(each, index) for each in saved.rank for index in range(counts[each])]
    assert ranks == sorted(ranks) and saved.rank == (len(counts) - 1,)


@given(st.lists(st.tuples(st.sampled_from([NO_KEY, b"a", b"b\n"]), st.binary(min_size=1), st.binary(max_size=2))))
def test_the_holders_bytes_give_the_last_value_of_each_key(saves):
    values = Values()
    kept = b""
    expected = {}
    for key, value, values.basis in saves:
        values.set(key, value)
        expected[key] = value
        change = values.encode_change(key)
        parts = list(in_parts(change or values.encode(), 7))
        assert all(len(part) == 7 for part in parts[:-1])
        kept = (kept if change else b"") + b"".join(parts)
        decoded = Values.decode(kept)
        assert (decoded.by_key, decoded.basis) == (expected, values.basis)


def test_a_small_key_is_saved_without_the_large_one():
    values = Values()
    values.set(b"large", bytes(10_000))
    values.encode()
    values.set(b"small", b"1")
    assert sum(map(len, values.encode_change(b"small"))) < 100
    values.set(b"large", bytes(10_000))
    assert values.encode_change(b"large") is None


def test_a_full_budget_still_takes_replacements_and_small_values():
    budget = Budget()
    limits = Limits(store_bytes=8 << 20, free_disk_bytes=40 << 20)
    on_disk = budget.take_disk(10 << 20, [], limits)
    limits = limits._replace(free_disk_bytes=30 << 20)
    assert not budget.take_disk(1, [], limits) and budget.take_disk(10 << 20, [on_disk], limits)
    assert budget.take_memory(1 << 20, [], limits) and not budget.take_memory(1 << 19, [], limits)
    assert budget.take_memory(1_000, [], limits)


def test_only_the_newest_attempt_has_a_turn_and_one_that_outlives_its_backup_gets_it_back():
    assert rank_of(0, [0, 1], 1, 0) is None and rank_of(0, [], 0, 0) is None
    turns = [rank_of(0, [0], 0, 0), rank_of(1, [0, 1], 1, 0), rank_of(0, [0], 1, 0), rank_of(2, [2], 2, 0)]
    turns.append(rank_of(1, [1], 1, 1))
    assert turns == sorted(set(turns))


def test_losses_are_expected_after_a_label_or_a_loss_and_forgotten_later():
    rate = LossRate()
    for node in (b"a", b"b", b"c"):
        rate.on_node(node, False, 0.0)
    rate.on_gone(b"a", False, 1_000.0)
    assert not rate.lifetime_s(2_000.0)
    rate.on_gone(b"b", True, 100_000.0)
    assert rate.lifetime_s(100_000.0) == 128
    assert rate.lifetime_s(4_000.0 * FADE_S) and not rate.has_losses and not rate.lifetime_s(4_000.0 * FADE_S)
    rate.on_node(b"d", True, 4_000.0 * FADE_S)
    assert SPOT_S / 2 < rate.lifetime_s(9_000.0 * FADE_S) <= SPOT_S
