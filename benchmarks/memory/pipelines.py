"""Pipelines over more data than the store holds, none of which needs the disk.

Each is submitted stage by stage, or with `window` chain by chain with few of them in flight.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import numpy as np

from benchmarks.checks import check
from benchmarks.memory.run import Run

BLOCK_ITEMS = 25_000_000 // 8
SMALL_ITEMS = 5_000_000 // 8
"""Even one source makes such blocks much faster than they are consumed."""
WINDOW = 3
CONSUME_S = 0.05


def load_block(number: int) -> np.ndarray:
    return np.full(BLOCK_ITEMS, number, dtype=np.float64)


def load_small(number: int) -> np.ndarray:
    return np.full(SMALL_ITEMS, number, dtype=np.float64)


def double_block(block: np.ndarray) -> np.ndarray:
    return np.asarray(block * 2)


def sum_block(block: np.ndarray) -> float:
    return float(block.sum())


def combine_blocks(left: np.ndarray, right: np.ndarray) -> float:
    return float(right.sum() - 2 * left.sum())


def generate_blocks(count: int) -> Iterator[np.ndarray]:
    yield from map(load_small, range(count))


def consume_block(block: np.ndarray) -> float:
    time.sleep(CONSUME_S)
    return sum_block(block)


class Source:
    def load(self, number: int) -> np.ndarray:
        return load_small(number)


class Consumer:
    def consume(self, block: np.ndarray) -> float:
        return consume_block(block)


def windowed(api: Any, chain: Callable[[int], Any], count: int) -> list[Any]:
    """Submits the chains, each when fewer than `WINDOW` are unfinished. Returns their last references."""
    refs = []
    unfinished: list[Any] = []
    for number in range(count):
        if len(unfinished) == WINDOW:
            _, unfinished = api.wait(unfinished)
        refs.append(chain(number))
        unfinished.append(refs[-1])
    return refs


def stages(run: Run, window: bool = False) -> None:
    """160 loads, then 160 maps, then 160 reductions."""
    api = run.system.api
    count = run.scaled(160)
    load, double, total = map(api.remote, (load_block, double_block, sum_block))
    with run.measured(__name__):
        if window:
            refs = windowed(api, lambda i: total.remote(double.remote(load.remote(i))), count)
        else:
            refs = [load.remote(i) for i in range(count)]
            refs = [double.remote(ref) for ref in refs]
            refs = [total.remote(ref) for ref in refs]
        sums = api.get(refs)
    check("sums", sums, [2 * i * BLOCK_ITEMS for i in range(count)])


def pairs(run: Run, window: bool = False) -> None:
    """Two lists of 100 loads, combined in pairs."""
    api = run.system.api
    count = run.scaled(100)
    load, combine = map(api.remote, (load_block, combine_blocks))
    with run.measured(__name__):
        if window:
            refs = windowed(api, lambda i: combine.remote(load.remote(i), load.remote(count + i)), count)
        else:
            lefts = [load.remote(i) for i in range(count)]
            rights = [load.remote(count + i) for i in range(count)]
            refs = [combine.remote(left, right) for left, right in zip(lefts, rights)]
            del lefts, rights
        sums = api.get(refs)
    check("sums", sums, [(count - i) * BLOCK_ITEMS for i in range(count)])


def actor(run: Run, window: bool = False) -> None:
    """160 loads for an actor that needs 50 ms for each."""
    api = run.system.api
    count = run.scaled(160)
    load = api.remote(load_block)
    consumer = api.remote(Consumer).remote()
    api.get(consumer.consume.remote(np.zeros(1)))
    with run.measured(__name__):
        if window:
            refs = windowed(api, lambda i: consumer.consume.remote(load.remote(i)), count)
        else:
            refs = [load.remote(i) for i in range(count)]
            refs = [consumer.consume.remote(ref) for ref in refs]
        sums = api.get(refs)
    check("sums", sums, [i * BLOCK_ITEMS for i in range(count)])


def generator(run: Run, window: bool = False) -> None:
    """A generator task yields 120 small blocks, for tasks that need 50 ms for each."""
    api = run.system.api
    count = run.scaled(120)
    generate, consume = map(api.remote, (generate_blocks, consume_block))
    with run.measured(__name__):
        blocks = generate.remote(count)
        if window:
            refs = windowed(api, lambda _: consume.remote(next(blocks)), count)
        else:
            refs = [consume.remote(block) for block in blocks]
        sums = api.get(refs)
    check("sums", sums, [i * SMALL_ITEMS for i in range(count)])


def actor_source(run: Run, window: bool = False) -> None:
    """An actor loads 120 small blocks, for tasks that need 50 ms for each."""
    api = run.system.api
    count = run.scaled(120)
    source = api.remote(Source).remote()
    consume = api.remote(consume_block)
    api.get(source.__ray_ready__.remote())

    def chain(number: int) -> Any:
        return consume.remote(source.load.remote(number))

    with run.measured(__name__):
        sums = api.get(windowed(api, chain, count) if window else [chain(i) for i in range(count)])
    check("sums", sums, [i * SMALL_ITEMS for i in range(count)])


def wait_loop(run: Run, window: bool = False) -> None:
    """120 small loads, which the driver takes with `wait` and `get`. It needs 50 ms for each."""
    api = run.system.api
    count = run.scaled(120)
    load = api.remote(load_small)
    sums = []
    with run.measured(__name__):
        loads = (load.remote(i) for i in range(count))
        unread = list(islice(loads, WINDOW if window else count))
        while unread:
            (ref,), unread = api.wait(unread)
            unread += islice(loads, 1)
            sums.append(consume_block(api.get(ref)))
    check("sums", sorted(sums), [i * SMALL_ITEMS for i in range(count)])
