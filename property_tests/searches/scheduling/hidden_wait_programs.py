"""Programs whose tasks wait for each other in ways that the runtime cannot see, so that a limit must yield.

Role: each function draws one kind of program.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from property_tests.searches.scheduling.judge import Trait
from property_tests.searches.scheduling.memory_programs import HEAP_BYTES, draw_small_stores
from property_tests.searches.scheduling.owner import Owner
from property_tests.searches.scheduling.program import BLOCK_BYTES, Cluster, Program
from property_tests.searches.scheduling.record import Work
from property_tests.searches.threads import Flag


class _Latch:
    """A latch that opens after a given number of arrivals. Like a folder of marker files, it is shared without the
    runtime's knowledge."""

    def __init__(self, count: int) -> None:
        self._missing = count
        self._opened = Flag()

    def arrive(self, task: Owner) -> None:
        self._missing -= 1
        if not self._missing:
            self._opened.set()

    def wait(self, task: Owner) -> None:
        self._opened.wait()

    def meet(self, task: Owner) -> None:
        self.arrive(task)
        self.wait(task)


def hidden_wait(rng: Random) -> Program:
    """Running work waits through files for work that a limit or a reservation may hold back."""
    return rng.choice((_for_producers, _for_blocked_tasks, _for_large_heaps, _behind_a_reservation))(rng)


def _for_producers(rng: Random) -> Program:
    """Draws a program in which an actor reads its first block of each round only when all blocks have been made."""
    cluster, count = draw_small_stores(rng)
    rounds = rng.randint(1, 3) if cluster.nodes == 1 else 1
    load = Work("load", 1, BLOCK_BYTES)
    read = Work("read", 5)

    def main(owner: Owner) -> None:
        reader = owner.create_actor("reader")
        for _ in range(rounds):
            latch = _Latch(count)
            blocks = (owner.submit(load, script=latch.arrive) for _ in range(count))
            owner.get(*(owner.call(reader, read, block, script=latch.wait) for block in blocks))

    return Program(cluster, {"main": main}, Trait.HIDDEN_WAITS)


def _for_blocked_tasks(rng: Random) -> Program:
    """Many tasks block for one that ends only when all of them have started."""
    count = rng.randint(12, 24)

    def main(owner: Owner) -> None:
        latch = _Latch(count)

        def attend(task: Owner) -> None:
            latch.arrive(task)
            task.get(*task.borrowed)

        gate = owner.submit(Work("gate", 20), script=latch.wait)
        owner.get(*(owner.submit(Work("attend", 20), script=attend, lend=[gate]) for _ in range(count)))

    return Program(Cluster(1, rng.randint(2, 3)), {"main": main}, Trait.HIDDEN_WAITS)


def _for_large_heaps(rng: Random) -> Program:
    """Calls that fit together wait for each other, after calls of their function that would not have fitted."""
    cluster = Cluster(1, rng.randint(2, 3), heap_bytes=HEAP_BYTES)
    large = Work("solve", 600, heap_bytes=int(HEAP_BYTES * rng.uniform(0.5, 0.7)))
    small = replace(large, heap_bytes=int(HEAP_BYTES * 0.8 / cluster.cpus))

    def main(owner: Owner) -> None:
        owner.get(owner.submit(large))
        latch = _Latch(cluster.cpus)
        owner.get(*(owner.submit(small, script=latch.meet) for _ in range(cluster.cpus)))

    return Program(cluster, {"main": main}, Trait.HIDDEN_WAITS)


def _behind_a_reservation(rng: Random) -> Program:
    """A task for a whole node waits for a running task, which waits for a small one that comes later."""
    cluster = Cluster(1, rng.randint(2, 4))
    pause_ms = rng.uniform(100, 800)

    def main(owner: Owner) -> None:
        latch = _Latch(1)
        waiter = owner.submit(Work("waiter", 50), script=latch.wait)
        owner.sleep(pause_ms)
        large = owner.submit(Work("large", 50, cpus=cluster.cpus))
        owner.sleep(pause_ms)
        owner.get(waiter, large, owner.submit(Work("opener", 20), script=latch.arrive))

    return Program(cluster, {"main": main}, Trait.HIDDEN_WAITS)
