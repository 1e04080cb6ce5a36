"""What an owner does with the results that a node reports after their worker has died."""

from __future__ import annotations

from support.models.recovery_world import World

from ftray.base.ids import value_id_of

DEAD, RERUN = b"dead", b"rerun"


def test_a_report_that_overtakes_the_reply_of_a_rerun_waits_for_that_reply():
    world = World()
    read, unread = world.call(DEAD, returns=2)
    world.kill(DEAD)
    assert not world.read(read)
    world.answer_search()
    (rerun,) = world.tasks.values()

    # The worker has replied and exited. The owner still locates the unread result on the dead node.
    reported = {value_id_of(x, rerun.attempt) for x in (read, unread)}
    world.copies[RERUN] |= reported
    world.logic.on_objects_moved(sorted(reported), b"", RERUN)
    world.flush()
    assert world.copies[RERUN] == reported
    world.run(rerun, RERUN)
    assert world.copies[RERUN] == reported
    world.check_nothing_is_left()


def test_a_reported_value_that_no_location_names_is_freed():
    world = World()
    (result,) = world.call(RERUN)
    world.copies[RERUN].add(value_id_of(result, 1))
    world.logic.on_objects_moved(sorted(world.copies[RERUN]), b"", RERUN)
    world.flush()
    assert world.copies[RERUN] == {result}
    world.check_nothing_is_left()
