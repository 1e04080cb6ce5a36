"""Tasks read objects that an actor owns. They get the correct values even if it dies.

Role: an ordinary program on ftray. A lost object fails the round, unless overlapping faults may have hit all copies.
"""

from __future__ import annotations

import os
import random
import time
import zlib
from typing import Any

import ftray
from ftray.chaos.trace import clock_ms, mark_resumed, traced
from ftray.exceptions import ObjectLostError

from .base import OWNER, Workload, WorkloadContext, WrongResultError
from .fault_log import FaultLog

STEPS = 15
KEPT = 4
PAUSE_S = 0.03
SMALL_BYTES = 100
LARGE_BYTES = 200_000


def value(name: str, step: int, index: int) -> bytes:
    """Returns bytes that depend only on the arguments."""
    return random.Random(f"{name}/{step}/{index}").randbytes(LARGE_BYTES if index % 2 else SMALL_BYTES)


@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Keeper:
    """An actor that owns the objects which it puts."""

    def __init__(self, trace: str, name: str) -> None:
        with traced(trace, f"{name}/{OWNER}/constructor"):
            self.name = name

    def keep(self, step: int) -> tuple[int, list[Any]]:
        """Returns this actor's pid and references to new objects."""
        return os.getpid(), [ftray.put(value(self.name, step, index)) for index in range(KEPT)]

    def process(self) -> int:
        return os.getpid()


@ftray.remote(max_retries=-1, scheduling_strategy="SPREAD")
def read(trace: str, name: str, refs: list[Any]) -> list[int]:
    """The checksum of each object."""
    with traced(trace, name):
        time.sleep(PAUSE_S)
        return [zlib.crc32(each) for each in ftray.get(refs)]


class Owners:
    """Reads an actor's objects in a task and in the driver, and compares them."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context
        self._faults = FaultLog(context.folder)

    def round(self, number: int) -> None:
        trace = self._context.trace
        name = f"owners/{self._context.driver}/{number}"
        keeper = Keeper.remote(trace, name)  # type: ignore[attr-defined]
        for step in range(STEPS):
            begun_ms = clock_ms()
            pid, refs = ftray.get(keeper.keep.remote(step))
            try:
                found = ftray.get(read.remote(trace, f"{name}/{step}", refs))
                found_here = [zlib.crc32(each) for each in ftray.get(refs)]
            except ObjectLostError:
                if self._faults.may_have_hit_all_copies(begun_ms):
                    continue
                raise
            if ftray.get(keeper.process.remote()) != pid:
                mark_resumed(trace, f"{OWNER}/{pid}")
            expected = [zlib.crc32(value(name, step, index)) for index in range(KEPT)]
            if not found == found_here == expected:
                raise WrongResultError(f"the objects that {name} put in step {step} were read with wrong contents")


def make(context: WorkloadContext) -> Workload:
    return Owners(context)
