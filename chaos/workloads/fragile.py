"""Work that cannot be repeated: any dead actor, restarted actor, failed task or lost object fails the round.

Role: an ordinary program on ftray, for faults that must cost nothing. Each node has an actor with state in memory, and
objects without lineage, for the whole run. Each activity has a thread for each node, so that an outage finds all of
them in flight.

Only the actor on the driver's node is unable to restart. The other nodes thus keep the short heartbeat timeout, and a
restart there shows as a wrong count.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import ftray
from ftray.chaos.trace import traced
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from .base import Workload, WorkloadContext, WrongResultError

ROUND_S = 2.0
WORK_S = 0.1
CALLS = 3
SIZES = (100, 500_000)
"""One value that travels inline, and one in the object store."""


def value(name: str, size_bytes: int = SIZES[-1]) -> bytes:
    """Returns bytes that depend only on the name and the size."""
    return random.Random(name).randbytes(size_bytes)


@ftray.remote(num_cpus=0)
class Keeper:
    """An actor that counts its calls and owns objects."""

    def __init__(self, trace: str, name: str) -> None:
        with traced(trace, f"{name}/constructor"):
            self.count = 0

    def increment(self) -> int:
        time.sleep(WORK_S / CALLS)
        self.count += 1
        return self.count

    def put(self, name: str) -> list[ftray.ObjectRef[bytes]]:
        return [ftray.put(value(name, size)) for size in SIZES]


@ftray.remote(num_cpus=0, max_retries=0)
def produce(trace: str, name: str) -> bytes:
    with traced(trace, name):
        time.sleep(WORK_S)
        return value(name)


@ftray.remote(num_cpus=0, max_retries=0)
def echo(argument: bytes) -> bytes:
    return argument


@ftray.remote(num_cpus=0, max_retries=0)
def borrow(refs: list[ftray.ObjectRef[bytes]]) -> list[bytes]:
    time.sleep(WORK_S)
    return ftray.get(refs)


@ftray.remote(num_cpus=0, max_retries=0, num_returns="streaming")
def generate(name: str) -> Iterator[bytes]:
    for size in SIZES:
        time.sleep(WORK_S)
        yield value(name, size)


def _on(node_id: str, remote: Any, **options: Any) -> Any:
    return remote.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node_id, soft=False), **options)


def _expect(name: str, found: list[bytes], sizes: tuple[int, ...] = SIZES) -> None:
    if found != [value(name, size) for size in sizes]:
        raise WrongResultError(f"{name} has the wrong bytes")


class NodeWork:
    """The activities on one node. Its objects are read on `reader`, the next node."""

    def __init__(self, context: WorkloadContext, node_id: str, reader: str) -> None:
        self._trace = context.trace
        self._node_id = node_id
        self._reader = reader
        name = f"fragile/{context.driver}/{node_id}"
        has_driver = node_id == ftray.get_runtime_context().get_node_id()
        self._keeper = _on(node_id, Keeper, max_restarts=0 if has_driver else -1).remote(context.trace, name)
        self._count = 0
        self._kept = "first", ftray.get(self._keeper.put.remote("first"))

    def call(self, name: str) -> None:
        counts = ftray.get([self._keeper.increment.remote() for _ in range(CALLS)])
        if counts != [self._count + 1 + index for index in range(CALLS)]:
            raise WrongResultError(
                f"{name}: the actor counted {counts} after {self._count}; it restarted or repeated calls"
            )
        self._count += CALLS

    def transfer(self, name: str) -> None:
        produced = _on(self._node_id, produce).remote(self._trace, name)
        _expect(name, [ftray.get(_on(self._reader, echo).remote(produced))], SIZES[-1:])

    def stream(self, name: str) -> None:
        _expect(name, [ftray.get(item) for item in _on(self._node_id, generate).remote(name)])

    def lend(self, name: str) -> None:
        """Reads the objects of the previous call, so that some object always has just one copy."""
        earlier, refs = self._kept
        self._kept = (name, ftray.get(self._keeper.put.remote(name)))
        _expect(earlier, ftray.get(_on(self._reader, borrow).remote(refs)))

    def spread(self, name: str) -> None:
        """A retriable task, which may run twice in an outage, feeds one that is not retriable."""
        produced = produce.options(max_retries=-1, scheduling_strategy="SPREAD").remote(self._trace, name)
        _expect(name, [ftray.get(echo.options(scheduling_strategy="SPREAD").remote(produced))], SIZES[-1:])


class Fragile:
    """Runs all activities on all nodes that have CPUs."""

    def __init__(self, context: WorkloadContext) -> None:
        self._driver = context.driver
        ids = [node["NodeID"] for node in ftray.nodes() if node["Alive"] and node["Resources"].get("CPU")]
        nodes = [NodeWork(context, *pair) for pair in itertools.pairwise([*ids, ids[0]])]
        self._activities = [each for at in nodes for each in (at.call, at.transfer, at.stream, at.lend, at.spread)]

    def round(self, number: int) -> None:
        deadline = time.monotonic() + ROUND_S

        def repeat(index: int, activity: Callable[[str], None]) -> None:
            for step in itertools.count():
                activity(f"fragile/{self._driver}/{number}/{activity.__name__}-{index}/{step}")
                if time.monotonic() > deadline:
                    return

        with ThreadPoolExecutor(len(self._activities)) as threads:
            list(threads.map(repeat, itertools.count(), self._activities))


def make(context: WorkloadContext) -> Workload:
    return Fragile(context)
