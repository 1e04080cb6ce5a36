"""A placement group with an actor in one bundle and tasks in all. They must survive the loss of a node.

Role: an ordinary program on ftray. Bundles are small, so that the groups of several drivers fit beside other work.
"""

from __future__ import annotations

import time
from typing import Any

import ftray
from ftray.chaos.trace import traced
from ftray.util.placement_group import get_current_placement_group, placement_group, remove_placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from .base import Workload, WorkloadContext, WrongResultError

BUNDLES = 3
CPUS = 0.05
"""The CPUs of each task or actor. A bundle fits two of them."""
TASKS = 18
WORK_S = 0.1


@ftray.remote(num_cpus=CPUS, max_retries=-1)
def square(trace: str, name: str, number: int) -> tuple[int, Any]:
    """Returns the square and the task's placement group."""
    with traced(trace, name):
        time.sleep(WORK_S)
        return number * number, get_current_placement_group()


@ftray.remote(num_cpus=CPUS, max_restarts=-1, max_task_retries=-1)
class Adder:
    """An actor without state, which can therefore restart at any time."""

    def __init__(self, trace: str, name: str) -> None:
        with traced(trace, f"{name}/constructor"):
            self.group = get_current_placement_group()

    def add(self, *squares: tuple[int, Any]) -> tuple[int, set[Any]]:
        """The sum, and the groups of all contributors."""
        return sum(value for value, _ in squares), {self.group, *(group for _, group in squares)}


class Groups:
    """Sums squares in a new placement group in each round."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        trace = self._context.trace
        name = f"groups/{self._context.driver}/{number}"
        group = placement_group([{"CPU": 2 * CPUS}] * BUNDLES, strategy="SPREAD")
        bundles = [PlacementGroupSchedulingStrategy(group, index) for index in range(-1, BUNDLES)]  # -1: any
        adder = Adder.options(scheduling_strategy=self._context.rng.choice(bundles)).remote(trace, name)  # type: ignore[attr-defined]
        squares = [
            square.options(scheduling_strategy=bundles[index % len(bundles)]).remote(trace, f"{name}/{index}", index)
            for index in range(TASKS)
        ]
        found = ftray.get(adder.add.remote(*squares))
        expected = (sum(each * each for each in range(TASKS)), {group})
        remove_placement_group(group)
        if found != expected:
            raise WrongResultError(
                f"the sum of {name}, with its placement groups, is {found}, and should be {expected}"
            )


def make(context: WorkloadContext) -> Workload:
    return Groups(context)
