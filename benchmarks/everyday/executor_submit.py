"""Compresses blocks of 1 MB with an executor, and takes the results as they are completed."""

from __future__ import annotations

import zlib
from concurrent.futures import ProcessPoolExecutor, as_completed
from random import Random

SCALE = 1.0


def compress(block: bytes) -> bytes:
    return zlib.compress(block)


def compute(blocks: list[bytes]) -> int:
    with ProcessPoolExecutor(2) as executor:
        futures = [executor.submit(compress, block) for block in blocks]
        return sum(zlib.crc32(future.result()) for future in as_completed(futures))


def compute_with_joblib(blocks: list[bytes]) -> int:
    from joblib import Parallel, delayed

    results = Parallel(2, return_as="generator_unordered")(delayed(compress)(block) for block in blocks)
    return sum(map(zlib.crc32, results))


def compute_with_mpire(blocks: list[bytes]) -> int:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return sum(map(zlib.crc32, pool.imap_unordered(compress, blocks)))


if __name__ == "__main__":
    print(compute([Random(seed).randbytes(500_000).hex().encode() for seed in range(max(2, int(80 * SCALE)))]))
