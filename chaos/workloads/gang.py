"""Runs `data_parallel.py`, the example of docs/training.md, and checks its weights.

Role: an ordinary program on ftray, with torch. The weights must equal those of the first round in every bit, and be
close to those that one process computes. That process adds the gradients in another order than the gang does.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import Any

from .base import Workload, WorkloadContext, WrongResultError

TOLERANCE = 1e-5


class Gang:
    def __init__(self) -> None:
        self._program = import_module("ftray.chaos.workloads.data_parallel")
        self._expected = _trained_alone(self._program)
        self._first: dict[str, Any] = {}

    def round(self, number: int) -> None:
        found = self._program.run()
        self._first = self._first or found
        for name, expected in self._expected.items():
            if (away := float((found[name] - expected).abs().max())) > TOLERANCE:
                raise WrongResultError(f"{name} of round {number} is {away:g} away from what one process computes")
            if not found[name].equal(self._first[name]):
                raise WrongResultError(f"{name} of round {number} differs from that of the first round")


def _trained_alone(program: Any) -> Any:
    model, optimizer = program.untrained()
    for epoch in range(program.EPOCHS):
        for step in zip(*(program.batches(epoch, rank) for rank in range(program.MEMBERS)), strict=True):
            optimizer.zero_grad()
            for inputs, targets in step:
                ((model(inputs) - targets).square().mean() / program.MEMBERS).backward()
            optimizer.step()
    return model.state_dict()


def make(context: WorkloadContext) -> Workload:
    if find_spec("torch") is None:
        raise ImportError("the workload 'gang' needs PyTorch: pip install torch")
    return Gang()
