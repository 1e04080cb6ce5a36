"""The five shapes by which Ray's scalability envelope describes one node.

Ray states which counts it can handle; these programs time them. Each time runs from the creation of the first object or
task until the program has the last value, so no system gains by putting work off.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np

from benchmarks.checks import check
from benchmarks.envelope.calls import Calls
from benchmarks.processes import family_cpu_s
from benchmarks.protocol import Sample
from benchmarks.rows import VALUE

SMALL_ITEMS = 80_000 // 8
STORED_ITEMS = 160_000 // 8
"""An array of this size is in the shared memory of both Ray and ftray."""
POLL_S = 0.01


def add_last_items(*arrays: np.ndarray) -> int:
    return sum(int(array[-1]) for array in arrays)


def make_arrays(count: int) -> list[np.ndarray]:
    return [np.full(SMALL_ITEMS, i) for i in range(count)]


def wait_for_file(path: Path) -> int:
    while not path.exists():
        time.sleep(POLL_S)
    return 0


def add(left: int, right: int) -> int:
    return left + right


def _timed(program: Callable[[], object], expected: object) -> Sample:
    cpu_s = family_cpu_s(os.getppid())
    began_s = time.perf_counter()
    found = program()
    sample = {VALUE: time.perf_counter() - began_s, "cpu_s": family_cpu_s(os.getppid()) - cpu_s}
    check("the result", found, expected)
    return sample


def arguments(calls: Calls, count: int) -> Sample:
    arrays = make_arrays(count)
    return _timed(lambda: calls.get([calls.task(add_last_items)(*calls.put(arrays))]), [sum(range(count))])


def returns(calls: Calls, count: int) -> Sample:
    return _timed(lambda: add_last_items(*calls.get(calls.task(make_arrays, count)(count))), sum(range(count)))


def gather(calls: Calls, count: int) -> Sample:
    arrays = [np.full(STORED_ITEMS, i) for i in range(count)]
    return _timed(lambda: add_last_items(*calls.get(calls.put(arrays))), sum(range(count)))


def queued(calls: Calls, count: int) -> Sample:
    """No task can start until the last has been submitted."""

    def program() -> int:
        with tempfile.TemporaryDirectory() as folder:
            gate = Path(folder, "open")
            refs = calls.map(add, range(count), calls.task(wait_for_file)(gate))
            gate.touch()
            return sum(calls.get(refs))

    return _timed(program, sum(range(count)))


def large_object(calls: Calls, count: int) -> Sample:
    """`count` is the size in bytes. The program reads all of the array, since a view alone would cost nothing."""
    array = np.ones(count // 8, dtype=np.int64)
    return _timed(lambda: int(calls.get(calls.put([array]))[0].sum()), len(array))
