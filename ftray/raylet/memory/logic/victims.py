"""The out-of-memory policy: chooses the worker to kill when the node is low on memory.

Role: pure. The monitor (`memory/node/monitor.py`) measures and kills; this module decides when and which.

Rules:
- An idle worker that holds much memory is killed first: nothing is lost with it.
- Next is the newest process with retriable work: it has the least to lose, and the work before it fitted. Ties go to
  the larger one. A small one beside a far larger one has not caused the shortage, and is spared.
- Next is an idle worker with much memory that owns objects that others hold.
- Only if nothing is retriable, the newest of the rest. A process that owns objects that others hold counts as not
  retriable, since its crash can fail some of them. Drivers and the node itself are never chosen.
- One at a time: the next is chosen after the last has exited, since only then is its memory freed.

Rejected: the largest process first (it has often worked longest, and a small leak elsewhere would keep killing it).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

MIB = 1 << 20
GIB = 1 << 30
IDLE_BYTES_MIN = 128 << 20
"""An idle worker with less memory than this is not worth killing."""
SPARED_FACTOR = 8
LISTED_MAX = 5
STORE_SHARE = 0.3
"""The fraction of memory for the object store."""
STORE_BYTES_MIN = 1 << 20
HEAP_SHARE = 0.6
"""The fraction of memory that tasks may request."""
GROWTH_BYTES_PER_MS = 8 * MIB
"""More than a few workers that fill new pages reach together."""
POLL_MS_MIN = 10.0


class Candidate(msgspec.Struct, frozen=True):
    """A worker process that the monitor could kill."""

    worker_id: bytes
    pid: int
    what: str
    """The task or actor class that it runs; empty when idle."""
    since_ms: float
    """When the process got its current work."""
    retriable: bool
    idle: bool
    used_bytes: int
    owns: bool = False
    """Other processes would lose objects if it died."""


class Usage(msgspec.Struct, frozen=True):
    """Memory in use and its limit, in bytes; `where` names the scope of the limit."""

    used_bytes: int
    limit_bytes: int
    where: str


class HeapRoom(NamedTuple):
    """A node's memory for tasks with a measured size: now, and when the hungry tasks that it runs have ended."""

    free_bytes: int
    budget_bytes: int


def is_short(usage: Usage, threshold_percent: float) -> bool:
    return usage.used_bytes * 100.0 > usage.limit_bytes * threshold_percent


def safe_pause_ms(readings: Iterable[Usage]) -> float:
    """How long workers cannot reach any of these limits."""
    return max(POLL_MS_MIN, min(each.limit_bytes - each.used_bytes for each in readings) / GROWTH_BYTES_PER_MS)


def choose(candidates: Iterable[Candidate]) -> Candidate | None:
    """The process that is cheapest to kill, or None."""
    worthwhile = [one for one in candidates if not one.idle or one.used_bytes >= IDLE_BYTES_MIN]
    retriable = [one.used_bytes for one in worthwhile if one.retriable and not one.idle and not one.owns]
    size_min = min(IDLE_BYTES_MIN, max(retriable, default=0) / SPARED_FACTOR)
    return max((one for one in worthwhile if one.idle or one.used_bytes >= size_min), key=_expendability, default=None)


def _expendability(one: Candidate) -> tuple[int, float, int]:
    if one.idle:
        return 1 if one.owns else 3, one.used_bytes, 0
    return 2 if one.retriable and not one.owns else 0, one.since_ms, one.used_bytes


def explain(usage: Usage, threshold_percent: float, victim: Candidate, candidates: Iterable[Candidate]) -> str:
    """Why this process is killed, for logs and for the exception of its work."""
    largest = sorted(candidates, key=lambda one: one.used_bytes, reverse=True)[:LISTED_MAX]
    listed = ", ".join(f"pid {one.pid} {size_text(one.used_bytes)} ({one.what or 'idle'})" for one in largest)
    if victim.idle:
        chosen = "it was idle" + (", although other processes held objects that it owned" if victim.owns else "")
    elif victim.retriable and not victim.owns:
        chosen = "it was the newest process with retriable work"
    else:
        chosen = "it was the newest process, and none had retriable work"
    return (
        f"killed by the memory monitor: {size_text(usage.used_bytes)} of {size_text(usage.limit_bytes)} of "
        f"{usage.where} were in use, over the threshold of {threshold_percent:g} %; this process used "
        f"{size_text(victim.used_bytes)}, and {chosen}. The largest: {listed}"
    )


def size_text(size_bytes: int) -> str:
    """Precise enough to show an excess over a threshold of a few percent."""
    return f"{size_bytes / GIB:.2f} GiB" if size_bytes >= 10 * GIB else f"{size_bytes / MIB:,.0f} MiB"
