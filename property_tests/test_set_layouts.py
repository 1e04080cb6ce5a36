"""A set in a state with `checkpoint_every` behaves after a load as the saved one does."""
from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.durable.pickling.actor_state import StateCodec
from ftray.durable.pickling.set_layouts import DENSE_OBJECTS_MIN

pytestmark = pytest.mark.python_build

KINDS = [int, str, lambda number: number * 64, lambda number: (number, "x")]
OPERATIONS = {
    "add": set.update,
    "merge": lambda target, members: target.update(set(members)),
    "subtract": set.difference_update,
    "discard": lambda target, members: list(map(target.discard, members)),
    "pop": lambda target, members: [target.pop() for _ in members if target],
}
STEPS = st.lists(st.tuples(st.sampled_from(list(OPERATIONS)), st.integers(0, 60), st.integers(1, 90)), max_size=8)


class Board:
    def __init__(self):
        self.sets = [set()]

    def apply(self, kind, steps):
        (target,) = self.sets
        results = [OPERATIONS[name](target, list(map(kind, range(low, low + count)))) for name, low, count in steps]
        return results, list(target)


class Forgetful(Board):
    def __setstate__(self, state):
        vars(self).update(state)
        self.sets[0].discard(0)


def reloaded(board):
    codec = StateCodec(type(board), 1 << 20, warns=False, replays=True)
    return codec.load(codec.dump(board)[0])


@given(st.sampled_from(KINDS), STEPS, STEPS)
def test_a_loaded_set_repeats_the_order_of_the_saved_one(kind, before, after):
    board = Board()
    board.apply(kind, before)
    assert reloaded(board).apply(kind, after) == board.apply(kind, after)


def test_a_change_by_setstate_stays():
    board = Forgetful()
    board.sets[0].update(range(3))
    assert reloaded(board).sets == [{1, 2}]


def test_each_snapshot_of_a_state_with_many_objects_has_its_own_sets():
    board = Board()
    board.names = list(map(str, range(2 * DENSE_OBJECTS_MIN)))
    codec = StateCodec(Board, 1 << 20, warns=False, replays=True)
    sizes = set()
    for _ in range(3):
        board.sets = [set(range(40))] * 2
        board.sets[0].add(board.sets[0].pop())
        data = codec.dump(board)[0]
        sizes.add(len(data))
        assert StateCodec(Board, 1 << 20, warns=False).load(data).sets[0].pop() == 1
    assert len(sizes) == 1
