"""Word count with map and reduce: each mapper sends each reducer its partition, from worker to worker."""

import random
from collections import Counter
from zlib import crc32

import ftray as ray

TEXTS = 6
REDUCERS = 3
WORDS = ["the", "sea", "is", "wide", "and", "boat", "small", "but", "it", "goes", "on", "all", "night"]


def write_text(seed, length=20_000):
    """Some nonsense, in which the first words come most often."""
    chance = random.Random(seed)
    return " ".join(WORDS[min(chance.randrange(len(WORDS)), chance.randrange(len(WORDS)))] for _ in range(length))


@ray.remote(num_returns=REDUCERS)
def count(text):
    """A counter for each reducer. A word always goes to the same one."""
    parts = [Counter() for _ in range(REDUCERS)]
    for word in text.split():
        parts[crc32(word.encode()) % REDUCERS][word] += 1
    return parts


@ray.remote
def merge(*counters):
    total = Counter()
    for counter in counters:
        total.update(counter)
    return total


counted = [count.remote(write_text(seed)) for seed in range(TEXTS)]
merged = [merge.remote(*(parts[reducer] for parts in counted)) for reducer in range(REDUCERS)]

total = sum(ray.get(merged), Counter())
print(f"{total.total():,} words, {len(total)} different ones")
for word, times in total.most_common(3):
    print(f"{word:>5} {times:,}")
