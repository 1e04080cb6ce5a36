"""Evolves a population in hundreds of short rounds, each of which needs the one before it."""

from __future__ import annotations

from multiprocessing import Pool

SCALE = 1.0


def mutate(gene: int) -> int:
    for step in range(6_000):
        gene = (gene * 31 + step) % 1_000_003
    return gene


def compute(genes: list[int], rounds: int) -> list[int]:
    with Pool(2) as pool:
        for _ in range(rounds):
            genes = pool.map(mutate, genes)
    return genes


def compute_with_joblib(genes: list[int], rounds: int) -> list[int]:
    from joblib import Parallel, delayed

    with Parallel(2) as parallel:
        for _ in range(rounds):
            genes = parallel(delayed(mutate)(gene) for gene in genes)
    return genes


def compute_with_mpire(genes: list[int], rounds: int) -> list[int]:
    from mpire import WorkerPool

    with WorkerPool(2, keep_alive=True) as pool:
        for _ in range(rounds):
            genes = pool.map(mutate, genes)
    return genes


if __name__ == "__main__":
    print(compute(list(range(24)), max(2, int(400 * SCALE))))
