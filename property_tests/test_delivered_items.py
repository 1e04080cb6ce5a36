"""The running digest of a generator's items against lists of all items."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.messages import INLINE, TaskYield, Value
from ftray.owner.tasks.delivered_items import DeliveredItems


def item(attempt, index, digest=7):
    return TaskYield(b"task", attempt, index, Value(INLINE, 1, digest=digest))


@given(st.integers(1, 150), st.data())
def test_a_difference_shows_before_the_retry_passes_the_reader(count, data):
    changed = data.draw(st.integers(0, count))
    taken = data.draw(st.integers(0, count))
    pace = data.draw(st.integers(0, 3))
    delivered = DeliveredItems()
    for index in range(count):
        delivered.add(item(0, index), min(index, taken))
    for index in range(count):
        taken = min(count, taken + pace)
        expected = changed <= index and index >= taken - 1
        assert delivered.differs(item(1, index, 8 if index == changed else 7), taken) == expected
        if expected:
            return
    assert changed == count


def test_items_without_digests_are_not_compared():
    for first, second in [(0, 7), (7, 0)]:
        delivered = DeliveredItems()
        delivered.add(item(0, 0, first), 0)
        assert not delivered.differs(item(1, 0, second), 1)
