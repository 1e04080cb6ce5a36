"""Actors of decorated classes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import reveal_type

import ftray
from ftray import ActorHandle


@ftray.remote
class Counter:
    LIMIT = 100

    def __init__(self, start: int = 0, parent: ActorHandle[Counter] | None = None) -> None:
        self.value = start
        self.parent: ActorHandle[Counter] | None = parent

    def add(self, n: int = 1) -> int:
        self.value += n
        return self.value

    def child(self) -> ActorHandle[Counter]:
        return Counter.remote(self.value, ftray.get_runtime_context().current_actor)

    async def wait_for(self, value: int) -> bool:
        return self.value >= value

    async def ticks(self) -> AsyncIterator[float]:
        yield 0.5

    @ftray.method(num_returns=2)
    def split(self) -> tuple[int, int]:
        return self.value // 2, self.value - self.value // 2

    @ftray.method(max_task_retries=3)
    def reset(self) -> None:
        self.value = 0

    @staticmethod
    def limit() -> int:
        return Counter.LIMIT


@ftray.remote(num_cpus=1, max_restarts=-1)
class Logger:
    def log(self, line: str) -> None: ...


# The constructor.
counter = Counter.remote(3)
reveal_type(counter)  # is ActorHandle[Counter]; pyright: ActorHandle[Counter] | Any
reveal_type(Counter.options(name="c").remote())  # is ActorHandle[Counter]; pyright: ActorHandle[Counter] | Any
Counter.remote(ftray.put(3), counter)
Counter.remote(start=ftray.put(3))
Counter.remote("a")  # wrong
Counter.options(name="c").remote("a")  # wrong
Logger.remote(3)  # wrong: mypy
Counter.remote(begin=3)  # wrong: mypy
Counter(3)  # wrong: mypy

# Methods.
reveal_type(counter.add.remote(1))  # is ObjectRef[int]; pyright: Any
reveal_type(ftray.get([counter.add.remote(n) for n in range(3)]))  # is list[int]; pyright: list[Any]
reveal_type(counter.wait_for.remote(3))  # is ObjectRef[bool]; pyright: Any
reveal_type(counter.ticks.remote())  # is ObjectRefGenerator[float]; pyright: Any
reveal_type(counter.reset.options(name="again").remote())  # is ObjectRef[None]; pyright: Any
smaller, larger = counter.split.remote()
counter.add.remote(n=counter.add.remote())
counter.add.remote("a")  # wrong: mypy
counter.add.remote(ftray.put("a"))  # wrong: mypy
counter.add.remote(1, 2)  # wrong: mypy
counter.subtract.remote(1)  # wrong: mypy
counter.__ftray_ready__.remote()

# What else a class has.
print(Counter.LIMIT, Counter.limit(), Counter.__wrapped__(3).add())


# Handles in annotations, and in containers.
def total(counters: list[ActorHandle[Counter]], log: ActorHandle[Logger], other: ActorHandle | None = None) -> int:
    log.log.remote("total")
    return sum(ftray.get([each.add.remote(0) for each in counters]))


def grow(parent: ActorHandle[Counter]) -> ActorHandle[Counter]:
    return Counter.remote(1, parent)


counters = [Counter.remote(n) for n in range(3)]
total(counters, Logger.remote())
total([counter, grow(counter)], Logger.remote(), counter)
total(counters, counter)  # wrong: mypy
by_name: dict[str, ActorHandle[Counter]] = {"a": counter}
found: ActorHandle[Counter] = ftray.get_actor("c")
ftray.kill(found)


@ftray.remote
def use(counter: ActorHandle[Counter], n: int) -> int:
    return ftray.get(counter.add.remote(n))


use.remote(counter, 1)
use.remote(Logger.remote(), 1)  # wrong: mypy
