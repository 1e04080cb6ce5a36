"""The accounts of backpressure. The scheduling search judges its decisions."""

from __future__ import annotations

from collections import deque, namedtuple
from types import SimpleNamespace

from ftray.owner.tasks.backpressure import Backpressure
from ftray.owner.tasks.pipelines import Consumer
from ftray.owner.tasks.queue import PLAIN
from ftray.owner.tasks.stored_results import StoredResult
from ftray.owner.tasks.table import TaskTable


def test_an_unread_result_that_is_reconstructed_with_another_origin_counts_once():
    backpressure = Backpressure(TaskTable(), {}, deque())
    for origin in (b"generator", "function"):
        backpressure.stored.add(b"item", StoredResult(100, b"node", origin, "produce", ""))
        backpressure.on_unread(b"item")
    assert sum(pipeline.unread_bytes for pipeline in backpressure._pipelines.values()) == 100
    backpressure.reset()
    assert not backpressure._pipelines


def test_a_line_that_two_pipelines_pass_back_and_forth_releases_a_task():
    class Task:
        actor = None
        options = SimpleNamespace(priority=0)
        cls = namedtuple("Class", "siblings")(None)

    class Undecided(Backpressure):
        """Each pipeline is saturated only while the line is held for the other one."""

        def _full_pipelines(self, consumers, task):
            return pipelines

        def _has_input(self, pipeline, producer):
            return pipeline is not self.throttled[producer].held_for

        def _consumers_of_held(self, task):
            return consumers

        def let_pass(self, task):
            self.outputs[task] = SimpleNamespace()
            self.take_out(task)

    backpressure = Undecided(TaskTable(), {}, deque())
    consumers = Consumer(program_reads="one"), Consumer(program_reads="other")
    pipelines = list(map(backpressure._pipeline_of, consumers))
    backpressure._enter(task := Task(), PLAIN, consumers, pipelines[0])
    assert [each for _ in range(3) for each, _ in backpressure.release()] == [task]
