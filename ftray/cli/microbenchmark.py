"""`ftray microbenchmark`: measures tasks, actors and objects on this machine.

Role: shell. Each benchmark has a local session of its own, so that it does not measure the leftovers of another.
"""

from __future__ import annotations

import platform
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import click

import ftray
from ftray.cli.options import json_option
from ftray.cli.output import finish
from ftray.cli.tables import Rows, console

CPUS = 2
ROUNDS = 5
QUICK_ROUNDS = 2
ROUND_S = 0.4
"""A round has a fixed length, so that slow and fast machines take equally long."""
IN_FLIGHT = 1_000
LARGE_BYTES = 100_000_000

Operation = Callable[[], object]


class Benchmark(NamedTuple):
    name: str
    title: str
    prepare: Callable[[], Operation]
    amount: float = 1
    """How much of the unit one operation does."""
    unit: str = "/s"


def _nothing() -> None:
    pass


class _Actor:
    def nothing(self) -> None:
        pass


class _AsyncActor:
    async def nothing(self) -> None:
        pass


def _calls(count: int, actor_class: type[Any] | None = None) -> Operation:
    """Submits so many empty tasks, or calls of one actor, and waits for them."""
    callee = ftray.remote(_nothing) if actor_class is None else ftray.remote(actor_class).remote().nothing
    if count == 1:
        return lambda: ftray.get(callee.remote())
    return lambda: ftray.get([callee.remote() for _ in range(count)])


BENCHMARKS = (
    Benchmark("tasks-sync", "tasks, one by one", partial(_calls, 1)),
    Benchmark("tasks-1000", "tasks, 1,000 in flight", partial(_calls, IN_FLIGHT), IN_FLIGHT),
    Benchmark("calls-sync", "actor calls, one by one", partial(_calls, 1, _Actor)),
    Benchmark("calls-1000", "actor calls, 1,000 in flight", partial(_calls, IN_FLIGHT, _Actor), IN_FLIGHT),
    Benchmark("async-calls-sync", "async calls, one by one", partial(_calls, 1, _AsyncActor)),
    Benchmark("async-calls-1000", "async calls, 1,000 in flight", partial(_calls, IN_FLIGHT, _AsyncActor), IN_FLIGHT),
    Benchmark("put-small", "put of a small value", lambda: partial(ftray.put, 0)),
    Benchmark("get-small", "get of a small value", lambda: partial(ftray.get, ftray.put(0))),
    Benchmark(
        "put-100mb", "put of 100 MB, warm", lambda: partial(ftray.put, b"x" * LARGE_BYTES), LARGE_BYTES / 1e9, "GB/s"
    ),
)


def _select(names: Sequence[str]) -> list[Benchmark]:
    """The benchmarks whose names start with one of `names`, or all."""
    for name in names:
        if not any(each.name.startswith(name) for each in BENCHMARKS):
            known = ", ".join(each.name for each in BENCHMARKS)
            raise click.UsageError(f"no benchmark is named {name!r}; choose from {known}")
    return [each for each in BENCHMARKS if each.name.startswith(tuple(names) or "")]


def _rate(operation: Operation) -> float:
    """The operations per second of one round."""
    done = 0
    started_s = time.perf_counter()
    while (elapsed_s := time.perf_counter() - started_s) < ROUND_S or not done:
        operation()
        done += 1
    return done / elapsed_s


def _measure(benchmark: Benchmark, rounds: int) -> dict[str, Any]:
    ftray.init(address="local", num_cpus=CPUS, log_to_driver=False)
    try:
        operation = benchmark.prepare()
        operation()  # This starts the workers, which can take longer than the round that warms them up.
        _rate(operation)
        samples = [_rate(operation) * benchmark.amount for _ in range(rounds)]
    finally:
        ftray.shutdown()
    return {"median": statistics.median(samples), "min": min(samples), "max": max(samples), "samples": samples}


def _answer(benchmarks: Sequence[Benchmark], rounds: int, list_only: bool) -> dict[str, Any]:
    entries = []
    for benchmark in benchmarks:
        entry: dict[str, Any] = {"name": benchmark.name, "title": benchmark.title, "unit": benchmark.unit}
        if not list_only:
            entry |= {"more_is_better": True, "systems": {"ftray": _measure(benchmark, rounds)}}
        entries.append(entry)
    python = f"{platform.python_implementation()} {platform.python_version()}"
    return {"python": python, "ftray": ftray.VERSION, "benchmarks": entries}


def _show(answer: dict[str, Any], columns: Sequence[str]) -> None:
    rows = Rows("name", "benchmark", *columns, "unit")
    for entry in answer["benchmarks"]:
        figures = [entry["systems"]["ftray"][column] for column in columns]
        texts = [f"{figure:,.0f}" if figure >= 100 else f"{figure:.2f}" for figure in figures]
        rows.add(entry["name"], entry["title"], *texts, entry["unit"])
    console().print(rows)


@click.command("microbenchmark")
@click.argument("names", nargs=-1)
@click.option("--rounds", type=click.IntRange(min=1), help=f"Measurements per benchmark. [{ROUNDS}]")
@click.option("--quick", is_flag=True, help="Measure each benchmark twice.")
@click.option("--list", "list_only", is_flag=True, help="List the benchmarks, and run none.")
@json_option
def command(names: tuple[str, ...], rounds: int | None, quick: bool, list_only: bool, as_json: bool) -> None:
    """Measure tasks, actors and objects on this machine.

    NAMES are benchmark names or prefixes; by default all run, in about half a minute. Each has a new local session with
    two CPUs. It is warmed up, then measured several times. The median, minimum and maximum are shown. The machine
    should be idle.

    \b
    Examples:
      ftray microbenchmark
      ftray microbenchmark --list
      ftray microbenchmark tasks --rounds 3
      ftray microbenchmark --json > figures.json

    \b
    Exit codes:
      0  measured
      1  a benchmark failed
      2  usage error
    """
    body = partial(_answer, _select(names), rounds or (QUICK_ROUNDS if quick else ROUNDS), list_only)
    finish(as_json, body, partial(_show, columns=() if list_only else ("median", "min", "max")))
