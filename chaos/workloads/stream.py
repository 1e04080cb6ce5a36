"""Streaming generators. Each item must arrive once and in order, despite retries.

Role: an ordinary program on ftray. Some items are small; others live in object stores and are lost with their nodes.
"""

from __future__ import annotations

import random
import time
import zlib
from collections.abc import Iterator

import ftray
from ftray.chaos.trace import traced

from .base import Workload, WorkloadContext, WrongResultError

STREAMS = 3
ITEMS = 12
ITEM_S = 0.03
SMALL_BYTES = 100
LARGE_BYTES = 200_000


def item(name: str, index: int) -> bytes:
    """Returns bytes that depend only on the arguments."""
    return random.Random(f"{name}/{index}").randbytes(SMALL_BYTES if index % 3 else LARGE_BYTES)


@ftray.remote(max_retries=-1, num_returns="streaming", scheduling_strategy="SPREAD")
def items(trace: str, name: str) -> Iterator[bytes]:
    """Yields the items of one stream."""
    with traced(trace, name):
        for index in range(ITEMS):
            time.sleep(ITEM_S)
            yield item(name, index)


class Streams:
    """Reads several generators and verifies their items."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        names = [f"stream/{self._context.driver}/{number}/{index}" for index in range(STREAMS)]
        streams = [items.remote(self._context.trace, name) for name in names]
        for name, stream in zip(names, streams, strict=True):
            found = [zlib.crc32(ftray.get(ref)) for ref in stream]
            expected = [zlib.crc32(item(name, index)) for index in range(ITEMS)]
            if found != expected:
                wrong = [index for index, pair in enumerate(zip(found, expected, strict=False)) if pair[0] != pair[1]]
                raise WrongResultError(f"{name} gave {len(found)} items of {ITEMS}; the wrong ones are at {wrong}")


def make(context: WorkloadContext) -> Workload:
    return Streams(context)
