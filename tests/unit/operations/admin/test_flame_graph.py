"""The layout of a flame graph."""

from __future__ import annotations

from ftray.operations.admin.flame_graph import BOXES_MAX, FlameGraph


def test_callees_lie_within_their_caller_and_lines_of_a_function_share_a_box() -> None:
    graph = FlameGraph()
    graph.add("worker", [("load", "a.py", 1), ("main", "a.py", 8)], 1)
    graph.add("worker", [("fit", "a.py", 4), ("main", "a.py", 9)], 3)
    graph.add("worker", [("main", "a.py", 10)], 2)
    graph.add("driver", [("main", "a.py", 10)], 2)
    assert [(x["function"], x["depth"], x["start"], x["samples"]) for x in graph.boxes()] == [
        ("worker", 0, 0, 6), ("main", 1, 0, 6), ("fit", 2, 0, 3), ("load", 2, 3, 1), ("driver", 0, 6, 2),
        ("main", 1, 6, 2),
    ]  # fmt: skip
    assert [(x["line"], x["samples"]) for x in graph.lines()] == [(10, 4), (4, 3), (1, 1)]


def test_only_the_widest_boxes_are_drawn() -> None:
    graph = FlameGraph()
    for n in range(1, 2 * BOXES_MAX):
        graph.add("worker", [(f"f{n}", "a.py", 1)], n)
    boxes = graph.boxes()
    assert len(boxes) == BOXES_MAX and min(box["samples"] for box in boxes) == BOXES_MAX + 1
