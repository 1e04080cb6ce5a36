"""An all-to-all shuffle of large objects. The second stage returns checksums of its inputs.

Role: an ordinary program on ftray. The chunks are over 100 KB, so they live in object stores and are lost with their
nodes.
"""

from __future__ import annotations

import random
import time
import zlib

import ftray
from ftray.chaos.trace import traced

from .base import Workload, WorkloadContext, WrongResultError

PARTS = 4
PIECE_BYTES = 300_000
WORK_S = 0.1


def piece(seed: str, part: int, index: int) -> bytes:
    """Returns bytes that depend only on the arguments."""
    return random.Random(f"{seed}/{part}/{index}").randbytes(PIECE_BYTES)


@ftray.remote(max_retries=-1, num_returns=PARTS, scheduling_strategy="SPREAD")
def cut(trace: str, seed: str, part: int) -> list[bytes]:
    """All chunks of a partition."""
    with traced(trace, f"{seed}/cut/{part}"):
        time.sleep(WORK_S)
        return [piece(seed, part, index) for index in range(PARTS)]


@ftray.remote(max_retries=-1, scheduling_strategy="SPREAD")
def join(trace: str, seed: str, index: int, *pieces: bytes) -> int:
    """The checksum of one chunk from each partition."""
    with traced(trace, f"{seed}/join/{index}"):
        time.sleep(WORK_S)
        return zlib.crc32(b"".join(pieces))


class Shuffle:
    """Runs both stages and verifies the checksums."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        seed = f"shuffle/{self._context.driver}/{number}"
        rows = [cut.remote(self._context.trace, seed, part) for part in range(PARTS)]
        joined = [
            join.remote(self._context.trace, seed, index, *(row[index] for row in rows)) for index in range(PARTS)
        ]
        found = ftray.get(joined)
        for index in range(PARTS):
            expected = zlib.crc32(b"".join(piece(seed, part, index) for part in range(PARTS)))
            if found[index] != expected:
                raise WrongResultError(f"{seed}/join/{index} received the wrong bytes")


def make(context: WorkloadContext) -> Workload:
    return Shuffle(context)
