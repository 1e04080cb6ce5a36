"""Shuffles a data set, and divides it into folds.

Fix: the shuffle has a seed, so its reconstruction has the same value.
"""

import random

import ftray

ROWS, FOLDS = 60_000, 5


@ftray.remote
def shuffle(seed):
    return random.Random(seed).sample(range(ROWS), ROWS)


@ftray.remote
def fold(rows, number):
    return rows[number::FOLDS]


ftray.init()
rows = shuffle.remote(seed=7)
seen = set()
for number in range(FOLDS):
    seen.update(ftray.get(fold.remote(rows, number)))
print(f"the folds cover {len(seen)} rows")
