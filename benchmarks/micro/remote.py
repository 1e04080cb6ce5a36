"""The functions and classes that benchmarks run remotely.

Role: module-level definitions, which all systems pickle by name. Only the standard library is imported, since other
systems' workers import this too. Code that submits from a worker takes the system's name, because it runs on all of
them.

Importing this starts the sampler if the run asks for it (`sampling.py`). That reaches every worker that runs benchmark
code, without support from the system.
"""

from __future__ import annotations

import importlib
import os
import pickle
import time
from typing import Any

from benchmarks.micro import sampling

sampling.start_if_asked()


def nothing() -> bytes:
    return b"ok"


def plus_one(array: Any) -> Any:
    return array + 1


def sample_sum(tensor: Any) -> float:
    return float(tensor[::1024].sum())


class Counter:
    """An actor."""

    def nothing(self) -> bytes:
        return b"ok"

    def with_argument(self, value: object) -> bytes:
        return b"ok"

    def pid(self) -> int:
        return os.getpid()


class Tally:
    """An actor with state."""

    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


class AsyncCounter:
    """An actor whose methods are coroutines."""

    async def nothing(self) -> bytes:
        return b"ok"


class Submitter:
    """An actor that submits tasks, and calls to another actor."""

    def __init__(self, system_name: str, server: Any = None) -> None:
        self.system: Any = importlib.import_module(system_name)
        self.server = server
        self.task = self.system.remote(nothing)

    def tasks(self, count: int) -> None:
        task = self.task
        self.system.get([task.remote() for _ in range(count)])

    def calls_with_put(self, count: int) -> None:
        value = self.system.put(0)
        call = self.server.with_argument
        self.system.get([call.remote(value) for _ in range(count)])


class Block:
    """Bytes that are pickled out of band, like arrays: one copy to store, none to read."""

    def __init__(self, data: Any) -> None:
        self.data = data

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return Block, (pickle.PickleBuffer(self.data),)


def make_block(size_bytes: int) -> Block:
    # The bytes are random, because unwritten zero pages are a single page in the CPU's cache.
    data = bytearray(os.urandom(1_000_000) * (size_bytes // 1_000_000 + 1))
    del data[size_bytes:]
    return Block(data)


def make_parts(count: int, size_bytes: int) -> list[Block]:
    return [make_block(size_bytes) for _ in range(count)]


def block_bytes(*blocks: Block) -> int:
    return sum(len(block.data) for block in blocks)


def refs_inside(system_name: str, count: int) -> list[Any]:
    system: Any = importlib.import_module(system_name)
    return [system.put(1) for _ in range(count)]


def count_arguments(*values: object) -> int:
    return len(values)


def many_returns(count: int) -> list[int]:
    return list(range(count))


def sleep_for(duration_s: float) -> float:
    """Sleeps, and returns the actual seconds."""
    started = time.perf_counter()
    time.sleep(duration_s)
    return time.perf_counter() - started


def first_attempt_waits(path: str) -> None:
    """Writes its pid to a new file and waits to be killed; where the file exists already it returns at once."""
    try:
        fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
    except FileExistsError:
        return
    os.write(fd, b"%d\n" % os.getpid())
    os.close(fd)
    time.sleep(3_600)
