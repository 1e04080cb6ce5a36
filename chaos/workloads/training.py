"""A parameter server: workers compute gradients, and an actor holds the weights. Each step counts once.

Role: an ordinary program on ftray, with numpy. The server checkpoints its weights after each step and loads them on
restart.
"""

from __future__ import annotations

import importlib.util
import os
import time
from typing import TYPE_CHECKING, Any

import ftray
from ftray.chaos.trace import traced

from .base import Workload, WorkloadContext, WrongResultError

if TYPE_CHECKING:
    from numpy import ndarray

    Array = ndarray[Any, Any]

STEPS = 5
SHARDS = 3
ROWS = 200
FEATURES = 2_000
RATE = 0.01
WORK_S = 0.02


def shard(seed: int, index: int) -> tuple[Array, Array]:
    """Inputs and targets of one worker."""
    import numpy

    rng = numpy.random.default_rng((seed, index))
    return rng.standard_normal((ROWS, FEATURES)), rng.standard_normal(ROWS)


def gradient_of(weights: Array, seed: int, index: int) -> Array:
    """The gradient of the squared error over a shard."""
    inputs, targets = shard(seed, index)
    gradient: Array = inputs.T @ (inputs @ weights - targets) / ROWS
    return gradient


@ftray.remote(max_retries=-1, scheduling_strategy="SPREAD")
def gradient(trace: str, name: str, weights: Array, seed: int, index: int) -> Array:
    with traced(trace, name):
        time.sleep(WORK_S)
        return gradient_of(weights, seed, index)


@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Server:
    """Holds the weights and the number of applied steps."""

    def __init__(self, trace: str, name: str, path: str) -> None:
        import numpy

        with traced(trace, f"{name}/constructor"):
            self.trace = trace
            self.name = name
            self.path = path
            self.step = 0
            self.weights = numpy.zeros(FEATURES)
            if os.path.exists(path):
                with open(path, "rb") as file:
                    self.step = int(numpy.load(file))
                    self.weights = numpy.load(file)

    def read(self) -> Array:
        return self.weights

    def apply(self, step: int, *gradients: Array) -> int:
        """Takes a step, unless it was taken."""
        import numpy

        with traced(self.trace, f"{self.name}/apply/{step}"):
            if step == self.step:
                self.weights = stepped(self.weights, list(gradients))
                self.step += 1
                with open(f"{self.path}.new", "wb") as file:
                    numpy.save(file, self.step)
                    numpy.save(file, self.weights)
                os.rename(f"{self.path}.new", self.path)
            return self.step


def stepped(weights: Array, gradients: list[Array]) -> Array:
    """The weights after a step. The order of the gradients is always the same, and so is each bit of the result."""
    for each in gradients:
        weights = weights - RATE * each
    return weights


class Training:
    """Trains for a few steps and compares the weights with a local computation."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        import numpy

        trace = self._context.trace
        name = f"training/{self._context.driver}/{number}"
        server = Server.remote(trace, name, self._context.file_of(name))  # type: ignore[attr-defined]
        expected = numpy.zeros(FEATURES)
        for step in range(STEPS):
            weights = server.read.remote()
            gradients = [
                gradient.remote(trace, f"{name}/{step}/{index}", weights, number, index) for index in range(SHARDS)
            ]
            taken = ftray.get(server.apply.remote(step, *gradients))
            if taken != step + 1:
                raise WrongResultError(f"{name} has taken {taken} steps, and should have {step + 1}")
            expected = stepped(expected, [gradient_of(expected, number, index) for index in range(SHARDS)])
        found = ftray.get(server.read.remote())
        os.unlink(self._context.file_of(name))
        if not numpy.allclose(found, expected, rtol=1e-9):
            away = float(abs(found - expected).max())
            raise WrongResultError(f"the weights of {name} are not those of {STEPS} steps: one is {away:g} away")


def make(context: WorkloadContext) -> Workload:
    if importlib.util.find_spec("numpy") is None:
        raise ImportError("the workload 'training' needs numpy: pip install numpy")
    return Training(context)
