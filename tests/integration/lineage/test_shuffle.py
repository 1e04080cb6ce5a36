"""A sort over several nodes, of which one dies in each round: order and sum of the keys are right every time."""

from __future__ import annotations

import itertools
import random
from typing import Any

import numpy as np
import pytest

import ftray
from ftray.cluster_utils import Cluster

PARTS = 8
KEYS = 150_000
TOP = 1 << 40


@ftray.remote(max_retries=-1)
def make(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, TOP, KEYS)


@ftray.remote(max_retries=-1, num_returns=PARTS)
def split(keys: np.ndarray) -> list[np.ndarray]:
    keys = np.sort(keys)
    return np.split(keys, np.searchsorted(keys, np.linspace(0, TOP, PARTS + 1)[1:-1]))


@ftray.remote(max_retries=-1)
def merge(*parts: np.ndarray) -> np.ndarray:
    return np.sort(np.concatenate(parts))


@ftray.remote(max_retries=-1)
def look(keys: np.ndarray) -> tuple[int, int, int, int]:
    assert (np.diff(keys) >= 0).all()
    return int(keys[0]), int(keys[-1]), len(keys), int(keys.sum())


@pytest.mark.slow
def test_a_shuffle_whose_nodes_die() -> None:
    rng = random.Random(5)
    with Cluster(heads=1, nodes=1) as cluster:
        cluster.connect()
        for _ in range(3):
            cluster.add_node()
        for number in range(5):
            seeds = range(number * PARTS, (number + 1) * PARTS)
            rows: list[Any] = [split.remote(make.remote(seed)) for seed in seeds]
            merged = [merge.remote(*column) for column in zip(*rows)]
            looked = [look.remote(each) for each in merged]
            # In another phase each time: while it is made, split or merged, when it is, and when all is done.
            phase = [[], [rows[0][0]], [merged[0]], merged, looked][number]
            ftray.wait(phase, num_returns=len(phase), timeout=30, fetch_local=False) if phase else None
            victim = rng.choice(cluster.nodes[1:])  # the first one is the program's own
            cluster.remove_node(victim, 9)
            cluster.add_node()
            found = ftray.get([look.remote(each) for each in merged], timeout=40)
            assert all(left[1] <= right[0] for left, right in itertools.pairwise(found))
            assert sum(each[2] for each in found) == PARTS * KEYS
            expected = sum(int(np.random.default_rng(seed).integers(0, TOP, KEYS).sum()) for seed in seeds)
            assert sum(each[3] for each in found) == expected
            assert ftray.get(looked, timeout=40) == found
