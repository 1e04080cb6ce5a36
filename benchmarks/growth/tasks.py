"""Programs of tasks. Like those of a script, their functions are sent by value."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Iterator
from concurrent import futures
from typing import Any

import ftray
from benchmarks.checks import check
from benchmarks.growth.meter import Run
from ftray.dag import InputNode
from ftray.exceptions import TaskCancelledError

SUBMITTERS = 4
LINE = "a line of a task's output, with its number"


def remote_echo(**options: Any) -> Any:
    return ftray.remote(**options)(lambda value: value) if options else ftray.remote(lambda value: value)


def remote_add() -> Any:
    return ftray.remote(lambda *values: sum(values))


def count_errors(refs: list[Any], kind: type[BaseException]) -> int:
    count = 0
    for ref in refs:
        try:
            ftray.get(ref)
        except kind:
            count += 1
    return count


def plain(run: Run, size: int, **options: Any) -> None:
    echo = remote_echo(**options)
    with run.measured():
        values = ftray.get([echo.remote(i) for i in range(size)])
    check("values", values, list(range(size)))


def in_turn(run: Run, size: int) -> None:
    echo = remote_echo()
    with run.measured():
        values = [ftray.get(echo.remote(i)) for i in range(size)]
    check("values", values, list(range(size)))


def own_amounts(run: Run, size: int, equal: bool = False) -> None:
    """The tasks take a millisecond, so that most of them wait."""

    @ftray.remote
    def nap(number: int) -> int:
        time.sleep(0.001)
        return number

    amounts = [10 << 20] * size if equal else random.Random(size).sample(range(1 << 20, 20 << 20), size)
    with run.measured():
        values = ftray.get([nap.options(memory=amount).remote(i) for i, amount in enumerate(amounts)])
    check("values", values, list(range(size)))


def own_names(run: Run, size: int) -> None:
    echo = remote_echo()
    with run.measured():
        values = ftray.get([echo.options(name=f"file {size}/{i}").remote(i) for i in range(size)])
    check("values", values, list(range(size)))


def own_functions(run: Run, size: int) -> None:
    def constant(value: int) -> Any:
        return ftray.remote(lambda: value - size)

    with run.measured():
        values = ftray.get([constant(size + i).remote() for i in range(size)])
    check("values", values, list(range(size)))


def own_variables(run: Run, size: int) -> None:
    """Each set of environment variables needs a worker."""
    read: Any = ftray.remote(lambda: os.environ["SHARD"])
    shards = [f"{i} of {size}" for i in range(size)]
    with run.measured():
        values = ftray.get([read.options(runtime_env={"env_vars": {"SHARD": shard}}).remote() for shard in shards])
    check("values", values, shards)


def chain(run: Run, size: int) -> None:
    add = remote_add()
    with run.measured():
        ref = add.remote()
        for _ in range(size):
            ref = add.remote(ref, 1)
        total = ftray.get(ref)
    check("total", total, size)


def tree(run: Run, size: int) -> None:
    add = remote_add()
    with run.measured():
        refs = [add.remote(1) for _ in range(size)]
        while len(refs) > 1:
            refs = [add.remote(*refs[i : i + 2]) for i in range(0, len(refs), 2)]
        total = ftray.get(refs[0])
    check("total", total, size)


def fan(run: Run, size: int) -> None:
    """All tasks wait for one, and one waits for all."""
    add = remote_add()
    with run.measured():
        first = add.remote(1)
        total = ftray.get(add.remote(*[add.remote(first) for _ in range(size)]))
    check("total", total, size)


def returns(run: Run, size: int) -> None:
    remote: Any = ftray.remote(num_returns=size)
    count = remote(lambda: list(range(size)))
    with run.measured():
        values = ftray.get(count.remote())
    check("values", values, list(range(size)))


def nested(run: Run, size: int) -> None:
    """Each task returns the reference of a task that it has submitted."""
    echo = remote_echo()
    delegate: Any = ftray.remote(lambda value: echo.remote(value))
    with run.measured():
        values = ftray.get(ftray.get([delegate.remote(i) for i in range(size)]))
    check("values", values, list(range(size)))


def submitters(run: Run, size: int) -> None:
    echo = remote_echo()

    class Submitter:
        def submit(self, count: int) -> int:
            return sum(ftray.get([echo.remote(1) for _ in range(count)]))

    actors: list[Any] = [ftray.remote(num_cpus=0)(Submitter).remote() for _ in range(SUBMITTERS)]
    ftray.get([actor.submit.remote(1) for actor in actors])
    with run.measured():
        total = sum(ftray.get([actor.submit.remote(size // SUBMITTERS) for actor in actors]))
    check("total", total, size // SUBMITTERS * SUBMITTERS)


def errors(run: Run, size: int) -> None:
    parse: Any = ftray.remote(lambda text: int(text))
    with run.measured():
        count = count_errors([parse.remote(f"row {i}") for i in range(size)], ValueError)
    check("errors", count, size)


def failed_chain(run: Run, size: int) -> None:
    add = remote_add()
    with run.measured():
        ref = add.remote("not a number")
        for _ in range(size):
            ref = add.remote(ref, 1)
        count = count_errors([ref], TypeError)
    check("errors", count, 1)


def retries(run: Run, size: int) -> None:
    def flaky(value: int) -> int:
        if ftray.get_runtime_context().get_attempt_number() == 0:
            raise ConnectionError("the first attempt fails")
        return value

    task = ftray.remote(retry_exceptions=True)(flaky)
    with run.measured():
        values = ftray.get([task.remote(i) for i in range(size)])
    check("values", values, list(range(size)))


def cancels(run: Run, size: int) -> None:
    """The tasks wait for a resource that no node has, and are cancelled in random order."""
    echo = remote_echo(resources={"absent": 1})
    with run.measured():
        refs = [echo.remote(i) for i in range(size)]
        for ref in random.Random(size).sample(refs, size):
            ftray.cancel(ref)
        count = count_errors(refs, TaskCancelledError)
    check("cancelled tasks", count, size)


def generators(run: Run, size: int, items: int | None = None) -> None:
    """Yields `size` items in all: from one generator, or `items` from each of many."""

    def count(stop: int) -> Iterator[int]:
        yield from range(stop)

    task: Any = ftray.remote(count)
    each = min(size, items or size)
    with run.measured():
        streams = [task.remote(each) for _ in range(size // each)]
        values = [ftray.get(ref) for stream in streams for ref in stream]
    check("values", values, list(range(each)) * (size // each))


def awaited(run: Run, size: int) -> None:
    echo = remote_echo()

    async def gather() -> list[int]:
        return list(await asyncio.gather(*[echo.remote(i) for i in range(size)]))

    with run.measured():
        values = asyncio.run(gather())
    check("values", values, list(range(size)))


def as_futures(run: Run, size: int) -> None:
    echo = remote_echo()
    with run.measured():
        values = [each.result() for each in futures.as_completed([echo.remote(i).future() for i in range(size)])]
    check("values", sorted(values), list(range(size)))


def printing(run: Run, size: int) -> None:
    say: Any = ftray.remote(lambda number: print(LINE, number))
    with run.measured():
        ftray.get([say.remote(i) for i in range(size)])


def progress(run: Run, size: int) -> None:
    def work() -> int:
        for i in range(size):
            ftray.save_progress(i, key=f"file {i}")
        return int(ftray.load_progress(key=f"file {size - 1}"))

    with run.measured():
        last = ftray.get(ftray.remote(work).remote())
    check("the last value", last, size - 1)


def graph(run: Run, size: int) -> None:
    """Each node of a ladder takes the two before it."""
    largest: Any = ftray.remote(lambda *values: max(values) + 1)
    with run.measured():
        with InputNode() as start:
            before = last = largest.bind(start)
            for _ in range(size - 1):
                before, last = last, largest.bind(before, last)
        depth = ftray.get(last.execute(0))
    check("depth", depth, size)
