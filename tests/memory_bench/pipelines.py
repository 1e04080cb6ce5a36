"""Three pipelines over more data than the store holds, none of which needs the disk.

Each is submitted stage by stage, or with `window` chain by chain with few of them in flight.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import numpy as np
from memory_bench.run import Run, check

BLOCK_ITEMS = 25_000_000 // 8
WINDOW = 3
ACTOR_CALL_S = 0.05


def load_block(number: int) -> np.ndarray:
    return np.full(BLOCK_ITEMS, number, dtype=np.float64)


def double_block(block: np.ndarray) -> np.ndarray:
    return block * 2


def sum_block(block: np.ndarray) -> float:
    return float(block.sum())


def combine_blocks(left: np.ndarray, right: np.ndarray) -> float:
    return float(right.sum() - 2 * left.sum())


class Consumer:
    def consume(self, block: np.ndarray) -> float:
        time.sleep(ACTOR_CALL_S)
        return float(block.sum())


def windowed(api: Any, chain: Callable[[int], Any], count: int) -> list[Any]:
    """Submits the chains, each when fewer than `WINDOW` are unfinished. Returns their last references."""
    refs, unfinished = [], []
    for number in range(count):
        if len(unfinished) == WINDOW:
            _, unfinished = api.wait(unfinished)
        refs.append(chain(number))
        unfinished.append(refs[-1])
    return refs


def stages(run: Run, window: bool = False) -> None:
    """160 loads, then 160 maps, then 160 reductions."""
    api, count = run.system.api, run.scaled(160)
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
    api, count = run.system.api, run.scaled(100)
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
    api, count = run.system.api, run.scaled(160)
    load, consumer = api.remote(load_block), api.remote(Consumer).remote()
    api.get(consumer.consume.remote(np.zeros(1)))
    with run.measured(__name__):
        if window:
            refs = windowed(api, lambda i: consumer.consume.remote(load.remote(i)), count)
        else:
            refs = [load.remote(i) for i in range(count)]
            refs = [consumer.consume.remote(ref) for ref in refs]
        sums = api.get(refs)
    check("sums", sums, [i * BLOCK_ITEMS for i in range(count)])
