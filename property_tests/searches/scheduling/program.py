"""A program of the oracle with its cluster, and the random choices that several kinds of program share.

Role: plain data. Every choice is made before the run, so that all runs of a program do the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random

from property_tests.searches.scheduling.judge import Trait
from property_tests.searches.scheduling.owner import Owner, Script
from property_tests.searches.scheduling.record import NEVER, Work

MIB = 1 << 20
BLOCK_BYTES = 128 << 10
"""Just too large to be inlined, since the simulator really copies results."""


@dataclass(frozen=True)
class Cluster:
    nodes: int
    cpus: int
    store_bytes: int = 256 * MIB
    heap_bytes: int = 16_000 * MIB
    """The memory of each node. `cpus` and `store_bytes` are for each node too."""
    separate_head: bool = False
    """The drivers run on a further node without CPUs."""

    @property
    def total_cpus(self) -> int:
        return self.nodes * self.cpus

    def __str__(self) -> str:
        return (
            f"{self.nodes} x ({self.cpus} CPUs, a store of {self.store_bytes:,} bytes, {self.heap_bytes // MIB:,} MiB "
            f"of memory){', and a head without CPUs' if self.separate_head else ''}"
        )


@dataclass(frozen=True)
class Program:
    cluster: Cluster
    jobs: dict[str, Script]
    """The script of each job, by name. All begin at once, each in a driver of its own."""
    trait: Trait = Trait.NONE
    due_ms: float = NEVER
    """When the program must have ended."""
    larger: Program | None = None
    """The same program with `tolerances.GROWTH` times the backlog."""


def draw_cluster(rng: Random, cpus: Sequence[int] = (2, 3, 4)) -> Cluster:
    """Most have one node, which is the cheapest to simulate."""
    nodes = rng.choices((1, 2, 3), weights=(7, 2, 1))[0]
    return Cluster(nodes, rng.choice(cpus) if nodes < 3 else min(cpus), separate_head=nodes < 3 and rng.random() < 0.1)


def varied(rng: Random, work: Work, count: int) -> list[Work]:
    """Copies of `work` that end at different times."""
    return [replace(work, duration_ms=work.duration_ms * rng.uniform(0.7, 1.3)) for _ in range(count)]


def backlog(rng: Random, work: Work, cpus: int, length_ms: float) -> list[Work]:
    """Enough tasks to keep `cpus` CPUs busy for `length_ms`."""
    return varied(rng, work, round(cpus * length_ms / work.duration_ms))


def run_all(works: Sequence[Work], after_ms: float = 0.0) -> Script:
    def script(owner: Owner) -> None:
        owner.sleep(after_ms)
        owner.get(*owner.submit_all(works))

    return script


def with_background(rng: Random, program: Program) -> Program:
    """Adds unrelated small tasks to half of the programs: in the job `main`, or in a job of their own."""
    chores = varied(rng, Work("chore", rng.uniform(30, 150)), rng.randint(3, 12))

    def before_main(owner: Owner) -> None:
        futures = owner.submit_all(chores)
        program.jobs["main"](owner)
        owner.get(*futures)

    def one_by_one(owner: Owner) -> None:
        for chore in chores:
            owner.get(owner.submit(chore))
            owner.sleep(chore.duration_ms)

    choices: list[dict[str, Script]] = [{}, {}, {"main": before_main}, {"background": one_by_one}]
    return replace(program, jobs=program.jobs | rng.choice(choices))
