"""Collects 150 results of 5,000 dicts each."""

from __future__ import annotations

from multiprocessing import Pool
from typing import Any

SCALE = 1.0


def read_records(part: int) -> list[dict[str, Any]]:
    return [{"part": part, "number": number, "name": f"item {number}"} for number in range(5_000)]


def compute(parts: range) -> list[list[dict[str, Any]]]:
    with Pool(2) as pool:
        return list(pool.imap(read_records, parts))


def compute_with_joblib(parts: range) -> list[list[dict[str, Any]]]:
    from joblib import Parallel, delayed

    return list(Parallel(2, return_as="generator")(delayed(read_records)(part) for part in parts))


def compute_with_mpire(parts: range) -> list[list[dict[str, Any]]]:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return list(pool.imap(read_records, parts))


if __name__ == "__main__":
    results = compute(range(max(2, int(150 * SCALE))))
    print(sum(place * record["part"] + record["number"] for place, part in enumerate(results) for record in part))
