"""EvoTorch: SNES with the population evaluated on actors, which are set to restart. The search must end where a serial
one with the same seed does. Then PGPE with gradients computed on the actors must improve its centre."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from evotorch import Problem
from evotorch.algorithms import PGPE, SNES
from probe import Probe

GENERATIONS = 40

probe = Probe()
torch.set_num_threads(1)


def rastrigin(x: Any) -> Any:
    return (x**2 - 10 * torch.cos(2 * torch.pi * x) + 10).sum(dim=-1)


def problem_of(fitness: Callable[[Any], Any], **arguments: Any) -> Problem:
    return Problem(
        "min",
        fitness,
        solution_length=200,
        initial_bounds=(2, 5),
        vectorized=True,
        dtype=torch.float64,
        **arguments,
    )


def search(problem: Problem) -> Any:
    torch.manual_seed(1)
    searcher = SNES(problem, popsize=300, stdev_init=1.0)
    searcher.run(GENERATIONS)
    return searcher.status["center"].clone()


def watched(x: Any, calls: Iterator[int] = iter(range(1 << 30))) -> Any:  # noqa: B008
    probe.visit(may_die=next(calls) == GENERATIONS // 2)
    return rastrigin(x)


restarting = {"num_cpus": 1, "max_restarts": 1, "max_task_retries": 1}
problem = problem_of(watched, num_actors=3 if probe.on_cluster else 2, actor_config=restarting)
problem.evaluate(problem.generate_batch(6))  # Starting the actors draws seeds, which a serial search does not.
torch.testing.assert_close(probe.measure(lambda: search(problem)), search(problem_of(rastrigin)))

start = torch.full((200,), 3.3, dtype=torch.float64)
searcher = PGPE(
    problem,
    popsize=300,
    center_init=start,
    stdev_init=0.1,
    center_learning_rate=0.1,
    stdev_learning_rate=0.1,
    distributed=True,
)
searcher.run(10)
assert rastrigin(searcher.status["center"]) < rastrigin(start)
