"""Iterative tasks, a durable actor, shared references, copied objects and saved progress. No fault excuses a loss.

Role: an ordinary program on ftray. Objects are read only at the end of a round, so that the driver has no copy.
"""

from __future__ import annotations

import random
import time
import zlib
from typing import Any

import ftray
from ftray.chaos.trace import traced

from .base import Workload, WorkloadContext, WrongResultError

STEPS = 8
WIDTH = 4
STEP_S = 0.05
VALUE_BYTES = 200_000


def value(name: object, *inputs: bytes) -> bytes:
    return random.Random(f"{name}/{[zlib.crc32(each) for each in inputs]}").randbytes(VALUE_BYTES)


@ftray.remote(max_retries=-1, num_cpus=0.5)
def iterate(trace: str, name: str, *inputs: bytes) -> bytes:
    with traced(trace, name):
        time.sleep(STEP_S)
        return value(name, *inputs)


@ftray.remote(max_retries=-1, num_cpus=0.5)
def put_values(name: str) -> list[Any]:
    """Puts objects from a task, so that its worker owns them and they have no lineage."""
    return [ftray.put(value(f"{name}/shared")), ftray.put(value(f"{name}/copied"), copies=2)]


@ftray.remote(max_retries=-1, num_cpus=0.25)
def count_up(trace: str, name: str, path: str) -> tuple[int, int]:
    """The file gets a byte after each save has returned. Returns what this attempt loaded, and the least it may."""
    with traced(trace, name), open(path, "ab", buffering=0) as file:
        least = file.tell()
        loaded: int = ftray.load_progress(0)
        for step in range(loaded, STEPS) if loaded >= least else ():
            time.sleep(2 * STEP_S)
            ftray.save_progress(step + 1)
            file.write(bytes(step + 1 - file.tell()))
        return loaded, least


@ftray.remote(durable=True, max_restarts=-1, num_cpus=0.01)
class Counter:
    """A counter that asks for a part of a CPU, because only spot nodes have one."""

    def __init__(self) -> None:
        self.count = 0

    def increment(self) -> int:
        self.count += 1
        return self.count


class Spot:
    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        trace = self._context.trace
        name = f"spot/{self._context.driver}/{number}"
        counter = Counter.remote()  # type: ignore[attr-defined]
        shared, copied = ftray.get(put_values.remote(name))
        counted = count_up.remote(trace, f"{name}/progress", self._context.file_of(name))
        results: list[Any] = []
        expected: list[bytes] = []
        for step in range(STEPS):
            names = [f"{name}/{step}/{index}" for index in range(WIDTH)]
            results = [iterate.remote(trace, each, *results) for each in names]
            expected = [value(each, *expected) for each in names]
            ftray.wait(results, num_returns=WIDTH, fetch_local=False)
            if (count := ftray.get(counter.increment.remote())) != step + 1:
                raise WrongResultError(f"the durable actor of {name} counted {count} after {step + 1} calls")
        loaded, least = ftray.get(counted)
        if loaded < least:
            raise WrongResultError(f"a task of {name} loaded the progress {loaded}, after {least} had been saved")
        for what, refs, right in (
            ("the last results", results, expected),
            ("the shared reference", [shared], [value(f"{name}/shared")]),
            ("the object with two copies", [copied], [value(f"{name}/copied")]),
        ):
            if ftray.get(refs) != right:
                raise WrongResultError(f"{what} of {name} had wrong contents")


def make(context: WorkloadContext) -> Workload:
    return Spot(context)
