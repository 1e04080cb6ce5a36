"""Merges sampled stacks, and lays them out as a flame graph.

Role: pure. The command's SVG file and the dashboard both draw these boxes. A box is a function, whatever its lines.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count

from ftray.operations.admin.rows import Row

BOXES_MAX = 2_000
"""The narrowest are left out."""
LINES_MAX = 100

Frame = Sequence[str | int]
"""Function, file and line."""


@dataclass(slots=True)
class _Node:
    samples: int = 0
    is_shown: bool = False
    children: dict[tuple[str, str], _Node] = field(default_factory=dict)


class FlameGraph:
    def __init__(self) -> None:
        self._root = _Node()
        self._lines: Counter[tuple[str | int, ...]] = Counter()

    @property
    def samples(self) -> int:
        return self._root.samples

    def add(self, process: str, frames: Sequence[Frame], samples: int) -> None:
        """`frames` are innermost first. Processes with the same label are merged."""
        node = self._root
        node.samples += samples
        for key in [(process, ""), *((str(frame[0]), str(frame[1])) for frame in reversed(frames))]:
            node = node.children.get(key) or node.children.setdefault(key, _Node())
            node.samples += samples
        if frames:
            self._lines[tuple(frames[0])] += samples

    def lines(self) -> list[Row]:
        """The lines that were innermost most often."""
        keys = ("function", "file", "line", "samples")
        return [dict(zip(keys, (*frame, samples))) for frame, samples in self._lines.most_common(LINES_MAX)]

    def boxes(self) -> list[Row]:
        """Each caller precedes its callees, which lie within its `start` and `samples`. The widest come first."""
        order = count()
        widest = [(0, next(order), self._root)]
        for _ in range(BOXES_MAX + 1):
            if widest:
                node = heapq.heappop(widest)[2]
                node.is_shown = True
                for child in node.children.values():
                    heapq.heappush(widest, (-child.samples, next(order), child))
        boxes = []
        ahead = [(("", ""), self._root, -1, 0)]
        while ahead:
            (function, file), node, depth, start = ahead.pop()
            if depth >= 0:
                boxes.append(
                    {"function": function, "file": file, "depth": depth, "start": start, "samples": node.samples}
                )
            below = []
            for key, child in sorted(node.children.items(), key=lambda each: (-each[1].samples, each[0])):
                if child.is_shown:
                    below.append((key, child, depth + 1, start))
                    start += child.samples
            ahead += reversed(below)
        return boxes
