"""The demo's job: map, shuffle, reduce, and an actor that gathers.

Role: an ordinary ftray program, unaware of kills. Its options enable task retries, checkpoints and gatherer restarts.
Files are counted in rounds, so that mapping, reducing and gathering overlap. The caller can extend the job: the files
are then counted again, and each pass has its own sum.

    count (map)  ──►  split (shuffle)  ──►  merge (reduce)  ──►  Gatherer.add, by round and partition
    one per chunk     one per chunk         one per partition

Rules: the gatherer keeps its parts in memory and loses them on restart. So adding a part is idempotent, a request for
the sum lists the required parts, and missing parts are resent.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import ftray
from ftray.chaos.demo.counting import Counts, merged
from ftray.chaos.trace import traced

PARTITIONS = 4
CHUNKS_PER_ROUND = 10
ROUNDS_AT_ONCE = 2
GATHERER = "constructor"
"""The gatherer's constructor in the trace."""
GATHER_PREFIX = "gather/"
"""Name prefix of the gatherer's calls."""

PartKey = tuple[int, int]
"""Round and partition."""


def count_files(paths: Sequence[str]) -> Counts:
    counts = Counts()
    for path in paths:
        with open(path, "rb") as file:
            counts.add_source(file.read())
    return counts


@ftray.remote(max_retries=-1, checkpoint=True)
def count(trace: str, task: str, paths: Sequence[str]) -> Counts:
    """Map: counts a chunk of files."""
    with traced(trace, task):
        return count_files(paths)


@ftray.remote(max_retries=-1, num_returns=PARTITIONS, checkpoint=True)
def split(trace: str, task: str, counts: Counts) -> list[Counts]:
    """Shuffle: the counts of a chunk by partition."""
    with traced(trace, task):
        return counts.split(PARTITIONS)


@ftray.remote(max_retries=-1, checkpoint=True)
def merge(trace: str, task: str, *parts: Counts) -> Counts:
    """Reduce: one partition of all chunks of a round."""
    with traced(trace, task):
        return merged(parts)


@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Gatherer:
    """Collects the finished parts."""

    def __init__(self, trace: str, label: str) -> None:
        with traced(trace, label + GATHERER):
            self.trace = trace
            self.label = label
            self.parts: dict[PartKey, Counts] = {}

    def add(self, key: PartKey, part: Counts) -> None:
        """Stores a part. Idempotent."""
        with traced(self.trace, f"{self.label}{GATHER_PREFIX}{key[0]}/{key[1]}"):
            self.parts[key] = part

    def collect(self, keys: Sequence[PartKey]) -> tuple[list[PartKey], Counts | None]:
        """Returns the missing keys and, if there are none, the sum of the parts."""
        missing = [key for key in keys if key not in self.parts]
        return missing, None if missing else merged(self.parts[key] for key in keys)


def run(
    chunks: Sequence[Sequence[str]], trace: str, once_more: Callable[[], bool] = lambda: False, label: str = ""
) -> list[Counts]:
    """Counts all files of all chunks, on the cluster; returns the sum.

    After the last round, `once_more` decides whether to continue from the first. Extra passes give further sums, which
    should all be equal; an incomplete last pass takes its remaining rounds from the first pass. All names in the trace
    begin with `label`.
    """
    gatherer = Gatherer.remote(trace, label)  # type: ignore[attr-defined]  # checkers do not apply class decorators
    rounds = [chunks[start : start + CHUNKS_PER_ROUND] for start in range(0, len(chunks), CHUNKS_PER_ROUND)]
    parts: dict[PartKey, ftray.ObjectRef[Counts]] = {}
    adding: deque[list[ftray.ObjectRef[None]]] = deque()
    for number in itertools.count():
        if len(adding) >= ROUNDS_AT_ONCE:
            ftray.get(adding.popleft())
        if number >= len(rounds) and not once_more():
            break
        added = []
        for partition, part in enumerate(_submit_round(number, rounds[number % len(rounds)], trace, label)):
            parts[number, partition] = part
            added.append(gatherer.add.remote((number, partition), part))
        adding.append(added)
    for added in adding:
        ftray.get(added)
    sums = []
    for first in range(0, number, len(rounds)):
        numbers = [first + index if first + index < number else index for index in range(len(rounds))]
        keys = [(each, partition) for each in numbers for partition in range(PARTITIONS)]
        sums.append(_collect(gatherer, keys, parts))
    return sums


def _collect(gatherer: Any, keys: list[PartKey], parts: dict[PartKey, ftray.ObjectRef[Counts]]) -> Counts:
    """Returns the gatherer's sum of these parts, resending any that it has lost."""
    while True:
        missing, total = ftray.get(gatherer.collect.remote(keys))
        if total is not None:
            result: Counts = total
            return result
        ftray.get([gatherer.add.remote(key, parts[key]) for key in missing])


def _submit_round(
    number: int, chunks: Sequence[Sequence[str]], trace: str, label: str
) -> list[ftray.ObjectRef[Counts]]:
    """Submits one round and returns its reduced partitions."""
    rows = []
    for index, paths in enumerate(chunks):
        counts = count.remote(trace, f"{label}count/{number}/{index}", paths)
        rows.append(split.remote(trace, f"{label}split/{number}/{index}", counts))
    return [
        merge.remote(trace, f"{label}merge/{number}/{partition}", *(row[partition] for row in rows))
        for partition in range(PARTITIONS)
    ]


def tasks_in(chunk_count: int) -> int:
    """Returns the number of tasks and calls that one pass traces, excluding the gatherer's constructor."""
    rounds = -(-chunk_count // CHUNKS_PER_ROUND)
    return 2 * chunk_count + 2 * PARTITIONS * rounds
