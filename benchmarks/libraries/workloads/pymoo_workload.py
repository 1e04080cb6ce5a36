"""pymoo: NSGA-II with a task for each evaluation. The front must be that of a serial run with the same seed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from probe import Probe
from pymoo.algorithms.moo.nsga2 import NSGA2
from pymoo.core.problem import ElementwiseProblem
from pymoo.optimize import minimize
from pymoo.parallelization.ray import RayParallelization

probe = Probe()


class Oscillator(ElementwiseProblem):  # type: ignore[misc]
    """Trades the error of a damped spring against its stiffness and damping."""

    def __init__(self, visit: Callable[[], None], **arguments: Any) -> None:
        super().__init__(n_var=2, n_obj=2, xl=0.1, xu=5.0, **arguments)
        self.visit = visit

    def _evaluate(self, x: Any, out: dict[str, Any]) -> None:
        self.visit()
        stiffness, damping = map(float, x)
        position = 1.0
        speed = 0.0
        error = 0.0
        for _ in range(10_000):
            speed -= 0.001 * (stiffness * position + damping * speed)
            position += 0.001 * speed
            error += 0.001 * abs(position)
        out["F"] = [error, stiffness + damping]


def front(problem: Oscillator) -> Any:
    return minimize(problem, NSGA2(pop_size=40), ("n_gen", 10), seed=1).F


runner = RayParallelization({"num_cpus": 1, "scheduling_strategy": "SPREAD"})
result = probe.measure(lambda: front(Oscillator(probe.visit, elementwise_runner=runner)))
np.testing.assert_array_equal(result, front(Oscillator(lambda: None)))
