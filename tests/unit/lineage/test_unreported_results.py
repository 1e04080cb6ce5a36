"""The owner's verdict on the results that a node reports after their worker has died."""

from __future__ import annotations

from support.models.recovery_world import World

from ftray.lineage.effects import Review

DEAD, RERUN = b"dead", b"rerun"


class ReviewedWorld(World):
    def __init__(self):
        super().__init__()
        self.reviews = []

    def carry_out(self, effect):
        if isinstance(effect, Review):
            self.reviews.append(effect)
        super().carry_out(effect)


def test_a_report_that_overtakes_the_reply_of_a_rerun_waits_for_that_reply():
    world = ReviewedWorld()
    read, unread = world.call(DEAD, returns=2)
    world.kill(DEAD)
    assert not world.read(read)
    world.answer_search()
    (rerun,) = world.tasks.values()

    # The worker has replied and exited. The owner still locates the unread result on the dead node.
    world.logic.on_objects_moved([read, unread], b"", RERUN)
    world.flush()
    assert world.reviews == []
    world.run(rerun, RERUN)
    assert world.reviews == [Review((read, unread), RERUN, confirmed=True)]
    world.check_nothing_is_left()
