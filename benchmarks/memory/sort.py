"""A sort of random 64-bit keys: loads, tasks that cut each block into ranges, and a reducer for each range."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from benchmarks.checks import check
from benchmarks.memory.run import Run
from benchmarks.processes import CPUS
from benchmarks.systems import import_and_meet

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


def scaled_shape(run: Run, side: int, size_bytes: int) -> tuple[int, int]:
    """The number of blocks, and the keys in each. The pieces have the same size at every scale."""
    piece_keys = size_bytes // 8 // side**2
    side = run.scaled_side(side)
    return side, side * piece_keys


def sort(run: Run, side: int, size_bytes: int) -> None:
    """`side` blocks by `side` ranges."""
    api = run.system.api
    side, block_keys = scaled_shape(run, side, size_bytes)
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
    check_ranges(summaries, side, block_keys)


def write_block(folder: str, number: int, count: int, ranges: int) -> list[int]:
    """Returns the offset of each piece in the block's file, and the file's size."""
    with open(f"{folder}/{number}", "wb") as file:
        return [0, *accumulate(file.write(piece.data) for piece in cut_keys(load_keys(number, count), ranges))]


def sort_from_files(folder: str, spans: list[list[int]]) -> Summary:
    pieces = []
    for number, (start, end) in enumerate(spans):
        with open(f"{folder}/{number}", "rb", buffering=0) as file:
            pieces.append(np.frombuffer(os.pread(file.fileno(), end - start, start), np.uint64))
    return sort_pieces(*pieces)


def sort_with_files(run: Run, side: int, size_bytes: int) -> None:
    """The same functions in plain processes, with one file for each block, and neither checksums nor retries."""
    side, block_keys = scaled_shape(run, side, size_bytes)
    with multiprocessing.get_context("fork").Pool(CPUS) as pool, tempfile.TemporaryDirectory() as folder:
        pool.starmap(import_and_meet, [(["numpy.random"], tempfile.mkdtemp(dir=folder))] * CPUS, 1)
        with run.measured():
            offsets = pool.starmap(write_block, [(folder, i, block_keys, side) for i in range(side)], 1)
            ranges = [(folder, [each[i : i + 2] for each in offsets]) for i in range(side)]
            summaries = pool.starmap(sort_from_files, ranges, 1)
    check_ranges(summaries, side, block_keys)


def check_ranges(summaries: list[Summary], side: int, block_keys: int) -> None:
    check("keys", sum(each.keys for each in summaries), side * block_keys)
    checksum = sum(int(load_keys(i, block_keys).sum()) for i in range(side))
    check("checksum", sum(each.checksum for each in summaries) % KEYS, checksum % KEYS)
    check("each range is sorted", all(each.is_sorted for each in summaries), True)
    check("the ranges are in order", all(low.last < high.first for low, high in pairwise(summaries)), True)
