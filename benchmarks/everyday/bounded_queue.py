"""Passes numbers from a producer to the program through a bounded queue."""

from __future__ import annotations

from multiprocessing import Process, Queue
from typing import Any

SCALE = 1.0


def produce(queue: Any, count: int) -> None:
    for number in range(count):
        queue.put(number)


def compute(count: int) -> list[int]:
    queue: Queue[int] = Queue(100)
    Process(target=produce, args=(queue, count)).start()
    return [queue.get() for _ in range(count)]


def compute_with_ftray(count: int) -> list[int]:
    import ftray
    from ftray.util.queue import Queue

    ftray.init()
    queue = Queue(100)
    ftray.remote(produce).remote(queue, count)
    return [queue.get() for _ in range(count)]


if __name__ == "__main__":
    print(sum(place * number for place, number in enumerate(compute(max(2, int(100_000 * SCALE))))))
