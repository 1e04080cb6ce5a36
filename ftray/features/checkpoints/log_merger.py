"""Replaces many small logs at a URL by a few large ones, as `merging.py` decides.

Role: shell, in the driver. Any thread may add logs; `step` blocks. Logs in a folder are not merged: a job has only one
for each function there, and may still be appending to it.

Rule: a log is deleted only after a log that contains it has been written. So a crash, another job that merges the same
logs, or a refused delete leaves duplicates at worst. A failure is not reported, since no result is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import takewhile

from ftray.base import system
from ftray.features.checkpoints import formats, merging
from ftray.features.checkpoints.directory import Directory

CACHE_BYTES_MAX = 16 << 20
DISCARDED_MAX = 1_000
"""S3 deletes so many objects with one request."""
DISCARD_S = 100.0


class LogMerger:
    """`wake` is called when there is work for `step`."""

    def __init__(self, directory: Directory, wake: Callable[[], None]) -> None:
        self._directory = directory
        self._wake = wake
        self._merges = not directory.storage.appends
        self.may_delete = self._merges
        self._lock = system.Lock()
        self._tiers: dict[str, dict[int, dict[str, int]]] = {}
        """By function and tier: the sizes of the logs that may be merged."""
        self._cache: dict[str, bytes] = {}
        self._cache_bytes = 0
        self._replaced: list[str] = []

    def add(self, function: str, name: str, data: bytes) -> None:
        """Adds a log that is whole."""
        if not self._merges or len(data) >= merging.FINAL_BYTES:
            return
        with self._lock:
            sizes = self._tiers.setdefault(function, {}).setdefault(merging.tier_of(len(data)), {})
            if name not in sizes and self._cache_bytes + len(data) <= CACHE_BYTES_MAX:
                self._cache[name] = data
                self._cache_bytes += len(data)
            sizes[name] = len(data)
            is_due = len(sizes) >= merging.FAN_IN
        if is_due:
            self._wake()

    def discard(self, names: list[str]) -> None:
        """Adds logs that a whole log replaces."""
        if names and self.may_delete:
            with self._lock:
                self._replaced += names
            self._wake()

    def step(self, at_end: bool, goes_on: Callable[[], bool]) -> bool:
        """Merges or deletes some logs. False if there is nothing to do. One thread at a time. Raises OSError."""
        for function, tiers in list(self._tiers.items()):
            with self._lock:
                chosen = set(merging.choose(tiers, at_end))
                sizes = {name: size for tier in tiers.values() for name, size in tier.items() if name in chosen}
            if sizes:
                self._merge(function, sizes)
                return True
        with self._lock:
            names = self._replaced[:DISCARDED_MAX]
            self._replaced = self._replaced[DISCARDED_MAX:]
        if names:
            self._delete(names, goes_on)
        return bool(names)

    def _delete(self, names: list[str], goes_on: Callable[[], bool]) -> None:
        """Whatever stays is deleted by a later job."""
        bounded = self._directory.bounded
        try:
            bounded.call(partial(bounded.storage.discard, names), limit_s=DISCARD_S)
        except TimeoutError:
            raise
        except OSError:  # Some servers deny bulk requests to a role that is limited to a prefix.
            for _, outcome in bounded.each(bounded.storage.delete, takewhile(lambda _: goes_on(), names)):
                if isinstance(outcome, Exception) and not isinstance(outcome, FileNotFoundError):
                    raise outcome from None

    def _merge(self, function: str, sizes: dict[str, int]) -> None:
        data, merged = merging.merge(function, system.wall_time(), self._read(sizes).items())
        if len(merged) > 1:
            sequence = max(map(formats.sequence_of, merged)) + 1
            name = formats.log_name(formats.group_of(function), sequence, system.urandom(8))
            self._directory.bounded.write(name, (data,))
            self.add(function, name, data)
            self.discard(merged)
        with self._lock:
            for name, size in sizes.items():
                del self._tiers[function][merging.tier_of(size)][name]
                self._cache_bytes -= len(self._cache.pop(name, b""))

    def _read(self, sizes: dict[str, int]) -> dict[str, bytes]:
        """Reads the logs that still exist: results that the user has deleted meanwhile must not come back."""
        bounded = self._directory.bounded
        logs = {name: self._cache[name] for name in sizes if name in self._cache}
        try:
            if logs:
                bounded.stat(min(logs))
        except FileNotFoundError:
            logs = {}

        def read(name: str) -> bytes:
            return bounded.storage.read(name, 0, sizes[name])

        for name, outcome in bounded.each(read, [name for name in sizes if name not in logs], merging.FINAL_BYTES):
            if isinstance(outcome, bytes):
                logs[name] = outcome
            elif not isinstance(outcome, FileNotFoundError):
                raise outcome
        return {name: data for name, data in logs.items() if len(data) == sizes[name]}
