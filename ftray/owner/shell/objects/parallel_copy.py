"""Copies a large buffer with several threads, since one core cannot saturate the memory bus.

Role: shell, not under the lock. NumPy releases the GIL for a copy, and is used only if the program has imported it.

Rule: no thread writes after the call has ended, even by an interrupt: the space may then belong to another object.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from contextlib import suppress

from ftray.base import system

PART_BYTES = 4 << 20
THREADS_MAX = 4


def copy_in_parallel(target: memoryview, position: int, data: bytes | memoryview) -> None:
    numpy = sys.modules.get("numpy")
    size = memoryview(data).nbytes
    cpus = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
    helpers = min(THREADS_MAX, cpus, size // (2 * PART_BYTES)) - 1
    if helpers < 1 or numpy is None or not hasattr(numpy, "frombuffer"):
        target[position : position + size] = data
        return
    source = numpy.frombuffer(data, "u1")
    place = numpy.frombuffer(target, "u1", size, position)
    starts = deque(range(0, size, PART_BYTES))

    def copy_parts() -> None:
        with suppress(IndexError):
            while True:
                start = starts.popleft()
                place[start : start + PART_BYTES] = source[start : start + PART_BYTES]

    threads = [system.Thread(target=copy_parts, name="ftray-copy", daemon=True) for _ in range(helpers)]
    try:
        with suppress(RuntimeError):  # No thread can be started.
            for thread in threads:
                thread.start()
        copy_parts()
        _join(threads)
    except BaseException:
        starts.clear()
        _join(threads)
        raise


def _join(threads: list[system.Thread]) -> None:
    for thread in threads:
        if thread.ident is not None:
            thread.join()
