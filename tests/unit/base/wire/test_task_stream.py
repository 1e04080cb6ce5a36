"""Merging the spans of the task stream."""

from __future__ import annotations

import random

import pytest

from ftray.base.wire.task_stream import COLUMNS, LOST, RUNNING, NodeStream, Span, Stream, merged
from ftray.operations.admin.task_stream import lanes_of


def span(start_s, end_s, name="f", task_id="1"):
    return Span(start_s, end_s, end_s - start_s, 1, name, task_id)


def test_short_spans_merge_and_long_ones_keep_their_tasks():
    spans = [span(0, 10), span(10, 20, task_id="2"), span(20, 21), span(21.5, 22, "g", "3"), span(30, 31)]
    assert merged(spans[::-1], 1.0) == [
        span(0, 10), span(10, 20, task_id="2"), Span(20, 22, 1.5, 2, "", ""), span(30, 31),
    ]  # fmt: skip


@pytest.mark.parametrize("longest_s", [0.0001, 1, 50])
def test_a_lane_has_few_spans_however_many_tasks_overlap(longest_s):
    draw = random.Random(0)
    stream = Stream(0)
    for _ in range(5_000):
        start_s = draw.uniform(0, 100)
        stream.add(("n", 1, RUNNING), start_s, start_s + draw.uniform(0, longest_s), "f", "1")
    ((_, spans),) = stream.merge()
    assert len(spans) <= COLUMNS and sum(each.count for each in spans) == 5_000


def test_lanes_with_lost_work_are_preferred_and_then_the_busiest():
    spans = [(("n", pid, RUNNING), [span(0, pid)]) for pid in (1, 2, 3, 4)]
    answers = [
        NodeStream(spans, []),
        NodeStream([(("n", 1, LOST), [span(0, 0.1)]), (("m", 9, LOST), [span(0, 1)])], []),
    ]
    found = lanes_of(answers, {("n", 4): {"class_name": "A"}}, "n", 2)
    assert [(lane["pid"], lane.get("class_name")) for lane in found["lanes"]] == [(1, None), (4, "A")]
    assert (found["total"], found["end_s"]) == (4, 4)


def test_stages_of_short_tasks_keep_their_colours_and_alternating_ones_stay_few():
    def merge(function_of):
        stream = Stream(0)
        for number in range(6_000):
            stream.add(("n", 1, RUNNING), number, number + 1, f"task {number}", "", function_of(number))
        return stream.merge()[0][1]

    stages = merge(lambda number: "fg"[number >= 1_000])
    assert [(each.function, each.count) for each in stages] == [("f", 1_000), ("g", 5_000)]
    assert len(merge(lambda number: "fg"[number % 2])) <= COLUMNS
