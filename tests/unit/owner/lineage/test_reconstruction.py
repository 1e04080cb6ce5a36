"""Single scenarios of the recovery logic, in the model of `tests/support/models/recovery_world.py`."""

from __future__ import annotations

import pytest
from support.models.recovery_world import World

from ftray.exceptions import ObjectReconstructionFailedError
from ftray.owner.lineage.references import TASK_BYTES

A = b"a"
B = b"b"
C = b"c"


def start_rerun(world, object_id):
    """Reads a lost object, and returns the rerun of its task."""
    assert not world.read(object_id)
    world.answer_search()
    return world.tasks[object_id[:16]]


def test_lineage_keeps_its_arguments_when_a_rerun_makes_nothing_that_is_held():
    world = World()
    put = world.put()
    first, second = world.call(A, put, returns=2)
    (last,) = world.call(B, second)
    world.drop(put, second)
    world.kill(A)
    rerun = start_rerun(world, first)
    world.drop(first)
    world.run(rerun, C)
    world.kill(B)
    assert world.get(last) is None
    world.check_nothing_is_left()


def test_a_rerun_keeps_its_arguments_when_its_lineage_is_evicted():
    world = World(lineage_bytes_max=2 * TASK_BYTES)
    put = world.put()
    (result,) = world.call(A, put)
    world.drop(put)
    world.kill(A)
    start_rerun(world, result)
    world.call(B)
    world.check()
    assert world.get(result) is None
    world.check_nothing_is_left()


def test_a_result_that_is_needed_after_its_rerun_has_passed_it_gets_another_rerun():
    world = World()
    first, second = world.call(A, returns=2)
    (last,) = world.call(B, first)
    world.drop(first)
    world.kill(A)
    rerun = start_rerun(world, second)
    world.store(rerun, 0, C)
    world.kill(B)
    start_rerun(world, last)
    world.store(rerun, 1, C)
    del world.tasks[rerun.task_id]
    world.end(rerun)
    assert world.get(last) is None
    world.check_nothing_is_left()


def test_a_failed_rerun_leaves_an_object_on_its_suspect_node():
    world = World()
    (source,) = world.call(A)
    (result,) = world.call(A, source)
    world.drop(source)
    world.suspect(A)
    world.fail(start_rerun(world, result))
    assert not world.tasks, "the rerun of its input is abandoned"
    world.suspect()
    assert world.get(result) is None
    assert set(world.runs.values()) == {1}
    world.check_nothing_is_left()


def test_a_shared_input_runs_once_for_consumers_that_are_read_one_by_one():
    world = World()
    (book,) = world.call(A)
    chapters = [world.call(A, book)[0] for _ in range(4)]
    world.drop(book)
    world.kill(A)
    assert [world.get(chapter) for chapter in chapters] == [None] * 4
    assert world.runs[book[:16]] == 2
    assert book not in world.entries
    world.check_nothing_is_left()


def test_an_input_that_is_dropped_after_a_death_is_kept_for_its_lost_consumer():
    world = World()
    (source,) = world.call(A, retries=1)
    (middle,) = world.call(B, source)
    (first,), (second,) = world.call(A, source), world.call(A, middle)
    world.drop(source)
    world.kill(A)
    assert world.get(first) is None
    world.drop(middle)
    assert world.get(second) is None
    assert world.runs[middle[:16]] == 1
    world.check_nothing_is_left()


def test_an_input_whose_task_may_not_run_again_is_kept_but_its_own_inputs_are_not():
    world = World()
    put = world.put()
    (download,) = world.call(A, put, retries=0)
    (converted,) = world.call(B, download)
    world.drop(put, download)
    assert put not in world.entries
    world.kill(B)
    assert world.get(converted) is None
    world.check_nothing_is_left()


@pytest.mark.parametrize(("count", "words"), [(2, "yielded only 2"), (4, "yielded more")])
def test_a_replay_with_another_number_of_items_gives_none_of_them(count, words):
    world = World()
    items = world.call(A, returns=-3)
    world.items[items[0][:16]] = count
    world.kill(A)
    for item in items:
        error = world.get(item)
        assert isinstance(error, ObjectReconstructionFailedError)
        assert words in str(error)
    world.check_nothing_is_left()


def test_items_of_a_dropped_generator_come_back_from_one_replay_that_is_closed():
    world = World()
    world.read_max = 3
    items = world.call(A, returns=-(10**9), retries=1)
    world.kill(A)
    assert [world.get(item) for item in items] == [None] * 3
    world.check_nothing_is_left()


def test_a_rerun_that_has_failed_is_not_repeated_for_each_lost_result():
    world = World()
    first, second = world.call(A, returns=2)
    world.kill(A)
    world.fail(start_rerun(world, first), error := KeyError())
    assert world.get(first) is world.get(second) is error
    assert world.runs[first[:16]] == 1
    world.check_nothing_is_left()
