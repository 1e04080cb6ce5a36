"""A job's useful time, its repeated work and its wait for machines: how they are stored, added up and worded.

Role: pure. Each node that has owners of a job keeps one `Account` for it under one key, which it overwrites. All views
of a job's cost come from `cost_of` these accounts.

Rule: waits are kept as spans of Unix time, since owners that wait together must count once. Beyond `SPANS_MAX` the
closest ones are merged into a span that was only partly spent waiting. That keeps the total of one account exact.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import pairwise

import msgspec

from ftray.base.ids import JOB_ID_BYTES
from ftray.gcs.history.storage import COSTS, VERSION, key_of

SPANS_MAX = 64
STORED_FROM_US = 1_000_000
"""An account with less useful time, and nothing else, is not worth a write."""
TIME_MAX_US = 1 << 62
TIME_MAX_S = 1e11

Span = tuple[float, float, float]
"""A start and an end, and the share of that time which was spent waiting."""


class Account(msgspec.Struct, omit_defaults=True):
    """What the owners on one node have counted for one job."""

    version: int
    useful_us: int = 0
    """The useful time. It is negative if it corrects time that another account has."""
    repeated_us: int = 0
    waits: list[Span] = []
    saved_us: int = 0
    """The part of the useful time that checkpoints keep."""

    def add(self, useful_us: int, repeated_us: int, waits: Iterable[tuple[float, float]], saved_us: int = 0) -> None:
        self.saved_us = max(0, min(self.saved_us + saved_us, TIME_MAX_US))
        self.useful_us = max(-TIME_MAX_US, min(self.useful_us + useful_us, TIME_MAX_US))
        self.repeated_us = max(0, min(self.repeated_us + repeated_us, TIME_MAX_US))
        if spans := [(start_s, end_s, 1.0) for start_s, end_s in waits]:
            self.waits = _bounded(union([*self.waits, *spans]))

    @property
    def is_worth_storing(self) -> bool:
        return bool(abs(self.useful_us) >= STORED_FROM_US or self.repeated_us or self.waits)


def union(spans: Iterable[Span]) -> list[Span]:
    """Disjoint spans, in order. Where several overlap, the largest share counts. Invalid ones are dropped."""
    coming = sorted((x for x in spans if 0 <= x[0] < x[1] < TIME_MAX_S and 0 < x[2] <= 1), reverse=True)
    united: list[Span] = []
    active: list[Span] = []
    for start_s, end_s in pairwise(sorted({time_s for each in coming for time_s in each[:2]})):
        while coming and coming[-1][0] <= start_s:
            active.append(coming.pop())
        if active := [each for each in active if each[1] > start_s]:
            share = max(each[2] for each in active)
            continues = bool(united) and united[-1][1:] == (start_s, share)
            united.append((united.pop()[0] if continues else start_s, end_s, share))
    return united


def waited_s(spans: Iterable[Span]) -> float:
    return sum((end_s - start_s) * share for start_s, end_s, share in spans)


def _bounded(spans: list[Span]) -> list[Span]:
    while len(spans) > SPANS_MAX:
        # The newest spans stay as they are, since other owners may still report the same time.
        index = min(range(len(spans) - SPANS_MAX // 2), key=lambda x: spans[x + 1][1] - spans[x][0])
        pair = spans[index : index + 2]
        start_s = pair[0][0]
        end_s = pair[1][1]
        spans[index : index + 2] = [(start_s, end_s, min(1.0, waited_s(pair) / (end_s - start_s)))]
    return spans


# --- storage ----------------------------------------------------------------------------------------------------------

encode_account = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Account).decode


def prefix_of(job_id: bytes) -> bytes:
    return COSTS + job_id


def account_key(job_id: bytes, time_s: float, node_id: bytes, sequence: int) -> bytes:
    return key_of(prefix_of(job_id), time_s, node_id, sequence)


def accounts_by_job(stored: Mapping[bytes, bytes]) -> dict[str, list[Account]]:
    """Decodes stored keys and values. Unreadable accounts are left out."""
    jobs: dict[str, list[Account]] = {}
    for key, value in stored.items():
        try:
            account = _decode(value)
        except msgspec.DecodeError, UnicodeDecodeError:
            continue
        if account.version == VERSION:
            jobs.setdefault(key.removeprefix(COSTS)[:JOB_ID_BYTES].hex(), []).append(account)
    return jobs


# --- views ------------------------------------------------------------------------------------------------------------


def cost_of(
    accounts: Mapping[str, list[Account]], job_ids: Iterable[str], restarted: Iterable[str] = ()
) -> dict[str, float] | None:
    """The cost of these jobs together, in seconds. None if nothing is stored.

    Those that are `restarted` have been run again, so their useful time is repeated work unless checkpoints keep it."""
    found = [account for job_id in job_ids for account in accounts.get(job_id, ())]
    if not found:
        return None
    redone_us = sum(max(0, sum(x.useful_us - x.saved_us for x in accounts.get(job_id, ()))) for job_id in restarted)
    return {
        "useful_s": round(max(0, sum(each.useful_us for each in found) - redone_us) / 1e6, 3),
        "repeated_s": round(max(0, sum(each.repeated_us for each in found) + redone_us) / 1e6, 3),
        "waiting_s": round(float(waited_s(union(span for each in found for span in each.waits))), 3),
    }


def describe_cost(cost: Mapping[str, float]) -> str:
    useful, repeated, waiting = (duration(cost[name]) for name in ("useful_s", "repeated_s", "waiting_s"))
    return f"{useful} useful, {repeated} repeated, {waiting} waiting for machines"


def duration(seconds: float) -> str:
    if seconds < 1:
        return f"{max(0.0, seconds) * 1000:.0f} ms"
    if seconds < 120:
        return f"{seconds:.1f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
