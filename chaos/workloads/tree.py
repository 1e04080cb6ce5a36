"""Tasks that call tasks: each node of a tree adds up its branches.

Role: an ordinary program on ftray.
"""

from __future__ import annotations

import time

import ftray
from ftray.chaos.trace import traced

from .base import Workload, WorkloadContext, WrongResultError

WIDTH = 4
DEPTH = 2
LEAF_S = 0.05


@ftray.remote(max_retries=-1)
def branch(trace: str, name: str, depth: int) -> int:
    """The sum of the names' lengths below."""
    with traced(trace, name):
        if depth == 0:
            time.sleep(LEAF_S)
            return len(name)
        return sum(ftray.get([branch.remote(trace, f"{name}/{index}", depth - 1) for index in range(WIDTH)]))


class Tree:
    """Runs a tree of tasks and verifies its sum."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        name = f"tree/{self._context.driver}/{number}"
        found = ftray.get(branch.remote(self._context.trace, name, DEPTH))
        expected = WIDTH**DEPTH * (len(name) + 2 * DEPTH)
        if found != expected:
            raise WrongResultError(f"the sum of {name} is {found}, and should be {expected}")


def make(context: WorkloadContext) -> Workload:
    return Tree(context)
