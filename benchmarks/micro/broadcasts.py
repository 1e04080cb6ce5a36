"""Benchmarks the broadcast of a large object, and the memory copies that are its lower bound.

Role: as `nodes.py`. All nodes are on this machine, so the minimum cost is eight copies of 100 MB. Both benchmarks use
memory that was written before, like a store in use: a first touch may take ten times as long as the copy.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import socket
import time
from typing import Any, NoReturn

from benchmarks.micro import remote
from benchmarks.micro.measures import PUT_BYTES, SETTLE_S, Samples
from benchmarks.micro.nodes import NODES, Nodes, shared_block

RECEIVERS = 8
WARM_UPS = 2


def broadcast(system: Any) -> Samples:
    """Milliseconds until eight other nodes have an object. Without a prefetch API, a task on each node takes it as an
    argument."""
    with Nodes(system) as nodes:
        for number in range(NODES, RECEIVERS + 1):
            nodes.add(f"node{number}")
        readers = [nodes.on(f"node{number}", remote.block_bytes) for number in range(1, RECEIVERS + 1)]
        for number in itertools.count():
            block = system.put(remote.make_block(PUT_BYTES))
            time.sleep(SETTLE_S)
            started = time.perf_counter()
            if nodes.is_ray:
                system.get([reader.remote(block) for reader in readers])
            else:
                system.util.prefetch(block).result()
            elapsed = time.perf_counter() - started
            del block
            if number >= WARM_UPS:
                yield elapsed * 1e3


def copies() -> Samples:
    """Milliseconds until eight processes have each copied as much from shared memory into their own."""
    source = shared_block()
    with contextlib.ExitStack() as opened:
        copiers = []
        for _ in range(RECEIVERS):
            ours, theirs = socket.socketpair()
            if not os.fork():
                _copy(source, theirs)
            theirs.close()
            copiers.append(opened.enter_context(ours))
        while True:
            time.sleep(SETTLE_S)
            started = time.perf_counter()
            for each in copiers:
                each.send(b"!")
            for each in copiers:
                each.recv(1)
            yield (time.perf_counter() - started) * 1e3


def _copy(source: int, asked: socket.socket) -> NoReturn:
    """A copier process: makes one copy per byte received."""
    try:
        target = shared_block()
        with mmap.mmap(source, PUT_BYTES) as given, mmap.mmap(target, PUT_BYTES) as taken, memoryview(given) as view:
            taken[:] = view
            while asked.recv(1):
                taken[:] = view
                asked.send(b"!")
    finally:
        os._exit(0)
