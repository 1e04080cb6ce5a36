"""Parses a log with one tiny call for each line."""

from __future__ import annotations

import json
from multiprocessing import Pool

SCALE = 1.0


def bytes_sent(line: str) -> int:
    return int(json.loads(line)["bytes"])


def compute(lines: list[str]) -> int:
    with Pool(2) as pool:
        return sum(pool.imap(bytes_sent, lines))


def compute_with_joblib(lines: list[str]) -> int:
    from joblib import Parallel, delayed

    return sum(Parallel(2, return_as="generator")(delayed(bytes_sent)(line) for line in lines))


def compute_with_mpire(lines: list[str]) -> int:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return sum(pool.imap(bytes_sent, lines))


if __name__ == "__main__":
    numbers = range(max(2, int(150_000 * SCALE)))
    print(compute([json.dumps({"user": number, "path": "/index", "bytes": number % 977}) for number in numbers]))
