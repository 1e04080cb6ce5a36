"""Counts the words of many short texts in one `Parallel` loop."""

from __future__ import annotations

from collections import Counter

from joblib import Parallel, delayed, parallel_config

SCALE = 1.0


def top_count(text: str) -> int:
    return Counter(word.strip(".,") for word in text.lower().split()).most_common(1)[0][1]


def compute(texts: list[str]) -> int:
    with parallel_config("loky", n_jobs=2):
        return sum(Parallel()(delayed(top_count)(text) for text in texts))


def compute_with_multiprocessing(texts: list[str]) -> int:
    from multiprocessing import Pool

    with Pool(2) as pool:
        return sum(pool.map(top_count, texts))


def compute_with_mpire(texts: list[str]) -> int:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return sum(pool.map(top_count, texts))


if __name__ == "__main__":
    words = " ".join(f"Word{number % 90}," for number in range(400))
    print(compute([words + " word1" * (number % 7) for number in range(max(2, int(60_000 * SCALE)))]))
