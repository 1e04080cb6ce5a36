"""Sorts more data than one object store holds: splits each partition by key range, then merges each range.

Role: an ordinary program on ftray, with numpy. `size_mb` sets the size. Between the stages all data is in object
stores, and lost chunks are reconstructed. Sorted ranges go to files that outlive nodes, so a finished range stays
finished. The round then checks the order, number and known sum of the keys.

Rejected: keeping sorted ranges in the object stores (a lost range needs a chunk of every partition, mostly freed by
then, so the whole first stage reruns, and a job that outlasts its nodes never finishes).
"""

from __future__ import annotations

import importlib.util
import itertools
import os
import shutil
from typing import TYPE_CHECKING, Any, NamedTuple

import ftray
from ftray.chaos.trace import traced

from .base import Workload, WorkloadContext, WrongResultError

if TYPE_CHECKING:
    from numpy import ndarray

    Keys = ndarray[Any, Any]

SIZE_MB = 64
PART_MB = 32
PARTS_MIN = 4
PARTS_MAX = 128
"""The most partitions. Beyond that they grow instead, because the number of chunks is its square."""
KEY_BYTES = 8
FACTOR = 0x9E3779B97F4A7C15
"""Odd, so the keys are all different; and they are spread evenly, as multiples of the golden ratio are."""
ALL = 1 << 64


class Range(NamedTuple):
    """The summary of a sorted range."""

    first: int
    last: int
    size: int
    total: int
    """The sum of the range's keys, modulo 2^64."""
    ordered: bool


@ftray.remote(max_retries=-1, scheduling_strategy="SPREAD")
def split(trace: str, name: str, begin: int, end: int, ranges: int) -> Any:
    """The keys of a part, by range."""
    import numpy

    with traced(trace, name):
        keys = numpy.arange(begin, end, dtype=numpy.uint64) * numpy.uint64(FACTOR)
        keys.sort()
        borders = [index * ALL // ranges for index in range(1, ranges)]
        pieces = numpy.split(keys, numpy.searchsorted(keys, numpy.array(borders, dtype=numpy.uint64)))
        return tuple(pieces) if ranges > 1 else pieces[0]


@ftray.remote(max_retries=-1, scheduling_strategy="SPREAD")
def merge(trace: str, name: str, path: str, *pieces: Keys) -> None:
    """Writes all keys of a range to a file, in order."""
    import numpy

    with traced(trace, name):
        keys = numpy.concatenate(pieces)
        keys.sort(kind="stable")
        keys.tofile(f"{path}.{os.getpid()}")
        os.rename(f"{path}.{os.getpid()}", path)


@ftray.remote(max_retries=-1)
def look(trace: str, name: str, path: str) -> Range:
    """Summarizes a sorted range."""
    import numpy

    with traced(trace, name):
        keys = numpy.fromfile(path, dtype=numpy.uint64)
        total = int(keys.sum(dtype=keys.dtype))
        return Range(int(keys[0]), int(keys[-1]), len(keys), total, bool((keys[:-1] <= keys[1:]).all()))


class Sort:
    """Sorts the keys and verifies the output in each round."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context
        size = context.size_mb or SIZE_MB
        self._count = (size << 20) // KEY_BYTES
        self._parts = min(max(PARTS_MIN, size // PART_MB), PARTS_MAX)
        free_mb = shutil.disk_usage(context.folder).free >> 20
        if free_mb < 2 * size:  # spilled objects plus sorted output
            raise OSError(f"sorting {size:,} MB takes twice as much disk, and {context.folder} has {free_mb:,} MB free")

    def round(self, number: int) -> None:
        trace = self._context.trace
        name = f"sort/{self._context.driver}/{number}"
        count = self._count
        parts = self._parts
        borders = [count * index // parts for index in range(parts + 1)]
        rows = [
            split.options(num_returns=parts).remote(trace, f"{name}/split/{index}", *borders[index : index + 2], parts)
            for index in range(parts)
        ]
        paths = [self._context.file_of(f"{name}/{index}") for index in range(parts)]
        merged = [
            merge.remote(trace, f"{name}/merge/{index}", path, *(row[index] for row in rows))
            for index, path in enumerate(paths)
        ]
        del rows
        ftray.get(merged)
        found = ftray.get([look.remote(trace, f"{name}/look/{index}", path) for index, path in enumerate(paths)])
        for path in paths:
            os.unlink(path)
        wrong = differences(found, count)
        if wrong:
            raise WrongResultError(f"{name} has the wrong output", *wrong)


def differences(found: list[Range], count: int) -> list[str]:
    """The errors in the sorted ranges of `count` keys."""
    wrong = [f"range {index} is not in order" for index, each in enumerate(found) if not each.ordered]
    wrong += [
        f"range {index} ends with {before.last}, and the next one begins with {after.first}"
        for index, (before, after) in enumerate(itertools.pairwise(found))
        if before.last > after.first
    ]
    keys = sum(each.size for each in found)
    total = sum(each.total for each in found) % ALL
    if keys != count:
        wrong.append(f"there are {keys:,} keys instead of {count:,}")
    expected = count * (count - 1) // 2 * FACTOR % ALL
    if total != expected:
        wrong.append(f"the sum of the keys is {total}, and should be {expected}")
    return wrong


def make(context: WorkloadContext) -> Workload:
    if importlib.util.find_spec("numpy") is None:
        raise ImportError("the workload 'sort' needs numpy: pip install numpy")
    return Sort(context)
