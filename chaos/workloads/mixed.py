"""All other workloads that recover from deaths, and random programs, one after the other, in another order in each
round.

Role: an ordinary program on ftray, with numpy. With several drivers, different ones run at the same time.
"""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module

from ftray.chaos.workloads import WORKLOADS

from .base import Workload, WorkloadContext

SIZE_MB = 32


class Mixed:
    """Runs one round of each other workload, in random order."""

    def __init__(self, context: WorkloadContext) -> None:
        self._rng = context.rng
        sized = replace(context, size_mb=context.size_mb or SIZE_MB)
        able = [offered for offered in WORKLOADS.values() if offered.recovers and offered.kinds is None]
        modules = [offered.module for offered in able if offered.module != __name__]
        self._parts: list[Workload] = [import_module(module).make(sized) for module in modules]
        if context.driver == 0:  # two random programs could each wait for CPUs that the other's actors hold
            self._parts.append(import_module(WORKLOADS["random"].module).RandomPrograms(context, modelled=False))

    def round(self, number: int) -> None:
        self._rng.shuffle(self._parts)
        for part in self._parts:
            part.round(number)


def make(context: WorkloadContext) -> Workload:
    return Mixed(context)
