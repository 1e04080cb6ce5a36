"""A sort of random 64-bit keys: loads, tasks that cut each block into ranges, and a reducer for each range."""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

import numpy as np

from ftray.perf.checks import check
from ftray.perf.memory.run import Run

KEYS = 1 << 64


class Summary(NamedTuple):
    keys: int
    checksum: int
    first: int
    last: int
    is_sorted: bool


def load_keys(number: int, count: int) -> np.ndarray:
    return np.random.default_rng(number).integers(0, KEYS, count, dtype=np.uint64)


def cut_keys(keys: np.ndarray, ranges: int) -> list[np.ndarray]:
    keys = np.sort(keys)
    bounds = np.array([KEYS * i // ranges for i in range(1, ranges)], dtype=np.uint64)
    return np.split(keys, np.searchsorted(keys, bounds))


def sort_pieces(*pieces: np.ndarray) -> Summary:
    keys = np.concatenate(pieces)
    keys.sort()
    return Summary(len(keys), int(keys.sum()), int(keys[0]), int(keys[-1]), bool((keys[:-1] <= keys[1:]).all()))


def sort(run: Run, side: int, size_bytes: int) -> None:
    """`side` blocks by `side` ranges. The pieces have the same size at every scale."""
    api = run.system.api
    piece_keys = size_bytes // 8 // side**2
    side = run.scaled_side(side)
    block_keys = side * piece_keys
    load = api.remote(load_keys)
    cut = api.remote(num_returns=side)(cut_keys)
    reduce = api.remote(sort_pieces)
    with run.measured(__name__, "numpy.random"):
        blocks = [load.remote(i, block_keys) for i in range(side)]
        pieces = [cut.remote(block, side) for block in blocks]
        del blocks
        refs = [reduce.remote(*[of_block[i] for of_block in pieces]) for i in range(side)]
        del pieces
        summaries = api.get(refs)
    run.figures["spilled_share"] = run.figures["spilled_bytes"] / (8 * side * block_keys)

    check("keys", sum(each.keys for each in summaries), side * block_keys)
    checksum = sum(int(load_keys(i, block_keys).sum()) for i in range(side))
    check("checksum", sum(each.checksum for each in summaries) % KEYS, checksum % KEYS)
    check("each range is sorted", all(each.is_sorted for each in summaries), True)
    check("the ranges are in order", all(low.last < high.first for low, high in pairwise(summaries)), True)
