"""Streaming results: a generator task reads batches, and each is processed as soon as it is yielded."""

import random

import ftray as ray

BATCHES = 10
LINES = 2_000


@ray.remote
def read_log(seed):
    """Yields a log file in batches, since it is too long to read at once."""
    chance = random.Random(seed)
    for batch in range(BATCHES):
        first = batch * LINES
        yield [f"{first + line} {chance.choice(('GET', 'PUT'))} {chance.randrange(500)} ms" for line in range(LINES)]


@ray.remote
def slowest(lines):
    """(milliseconds, line) of a batch's slowest request; the first of them if there are several."""
    return max(((int(line.split()[2]), line) for line in lines), key=lambda entry: entry[0])


# Each item is a reference: the next task gets the value, and the driver never fetches it.
found = [slowest.remote(batch) for log in range(2) for batch in read_log.remote(log)]
print(f"{len(found)} batches")

# Results arrive in completion order, from either log.
worst = max(ray.util.as_completed(found))
print(f"slowest: {worst[1]}")
