"""A set in a state with `checkpoint_every` behaves after a load as the saved one does."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.features.durable.pickling import set_layouts
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.features.durable.pickling.set_layouts import DENSE_OBJECTS_MIN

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


def test_many_small_sets_repeat_their_order():
    board = Board()
    board.sets = [set(x) for count in range(5) for x in itertools.permutations((0, 8, 40, 1, 7, 15), count)]
    for change in (set.pop, lambda each: each.discard(8), lambda each: each.intersection_update(range(9))):
        board.sets += [set(each) for each in board.sets[1:160]]
        list(map(change, board.sets[-159:]))

    def continued(each):
        return [(each.add(number), list(each)) for number in (4, 16, 3)], each.pop()

    assert list(map(continued, reloaded(board).sets)) == list(map(continued, board.sets))


def test_small_sets_without_collisions_get_no_layout():
    plain = [{number, number + 1, number + 2} for number in range(100)]
    collided = {0, 8}
    assert [layout[0] for layout in set_layouts._layouts_of([*plain, collided])] == [collided]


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
