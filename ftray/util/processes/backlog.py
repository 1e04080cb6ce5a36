"""Orders the batches of process workers, bundles the short ones, and decides what a worker's death costs.

Role: pure. A batch is *pending*, then in a *parcel* that has been sent, and then answered. A parcel's unanswered
batches become pending again if it is revoked, taken back from the socket, or its worker dies.

Rules:
- Batches are sent in the order of their submission, also after they have come back.
- A death counts only against the batch that was running. The others of its parcel have finished or not started.
- Consecutive small batches of a function that is known to be short form a bundle, of at most `BUNDLE_US` of work.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import count
from math import inf
from typing import Any

from ftray.util.batches import EACH, Batch, requeue

BUNDLE_US = 2_000.0
BUNDLE_MAX = 256
BUNDLE_BYTES_MAX = 32 << 10
SHORT_US = 16_000.0
"""A batch with less expected work is always sent ahead, so that no worker waits for the program."""


class Parcel:
    __slots__ = ("batches", "count", "first", "items", "number")

    def __init__(self, number: int, batches: list[Batch]) -> None:
        self.number = number
        self.first = batches[0]
        self.count = len(batches)
        self.batches = dict(enumerate(batches))
        """The unanswered batches, by their positions."""
        self.items: list[Any] | None = None
        """The scalars of all its batches, if it was made of one of the kind `EACH`. They need no pickles."""


class Backlog:
    """`keeps_long_batches` leaves long batches pending until a worker is idle, so that they can be cancelled. Without
    `bundles`, each parcel has one batch."""

    def __init__(self, size: int, max_retries: float, keeps_long_batches: bool, bundles: bool) -> None:
        self.size = size
        self.pending: deque[Batch] = deque()
        """Any thread may append to it."""
        self.sent: dict[int, Parcel] = {}
        self.feeds = 0
        self.broken: BaseException | None = None
        self._max_retries = max_retries
        self._keeps_long_batches = keeps_long_batches
        self.bundles = bundles
        self._parcel_numbers = count(1)
        self._batch_numbers = count(1)

    def submit(self, batches: Iterable[Batch]) -> None:
        for batch in batches:
            batch.number = next(self._batch_numbers)
            self.pending.append(batch)

    def next_parcel(self, prepare: Callable[[Batch], float | None]) -> Parcel | None:
        """Forms the next parcel, if there is room for one.

        `prepare` pickles a batch. It returns its size, `inf` if it must travel alone, or None if it has ended instead.
        """
        pending = self.pending
        while pending:
            first = pending[0]
            batch_us = first.function.item_us * first.size
            is_kept = self._keeps_long_batches and batch_us >= SHORT_US
            if len(self.sent) >= (self.size if is_kept else 2 * self.size):
                return None
            if first.kind == EACH:
                parcel = self._add_parcel(pending.popleft().singles())
                parcel.items = first.items
                return parcel
            if (size_bytes := prepare(pending.popleft())) is None:
                continue
            batches = [first]
            others_max = min(BUNDLE_US // batch_us, BUNDLE_MAX - 1, len(pending) // self.size) if self.bundles else 0
            while len(batches) <= others_max and size_bytes < BUNDLE_BYTES_MAX and pending:
                batch = pending[0]
                if batch.function is not first.function or batch.kind != first.kind or batch.size > first.size:
                    break
                if (more_bytes := prepare(pending.popleft())) == inf:
                    pending.appendleft(batch)
                    break
                if more_bytes is not None:
                    batches.append(batch)
                    size_bytes += more_bytes
            return self._add_parcel(batches)
        return None

    def _add_parcel(self, batches: list[Batch]) -> Parcel:
        parcel = Parcel(next(self._parcel_numbers), batches)
        self.sent[parcel.number] = parcel
        return parcel

    def on_done(self, parcel: Parcel, took_us: float) -> None:
        """Ends a parcel that its worker has finished or has stopped."""
        function = parcel.first.function
        item_us = max(took_us / (parcel.count * parcel.first.size), 0.1)
        known = function.item_us
        # A large increase counts at once, because other batches would wait behind this function.
        function.item_us = item_us if known == inf or item_us > 4 * known else known + (item_us - known) / 4
        function.bundle_max = int(min(BUNDLE_US // (function.item_us * parcel.first.size), BUNDLE_MAX)) or 1
        self.take_back(parcel)

    def take_back(self, parcel: Parcel) -> None:
        """Ends a parcel whose unanswered batches will not start."""
        del self.sent[parcel.number]
        if parcel.batches:
            requeue(self.pending, parcel.batches.values())

    def on_revoked(self, parcel: Parcel, started: int) -> None:
        """Takes back the batches behind a slow one. `started` is how many may have started."""
        parcel.first.function.item_us = SHORT_US
        parcel.count = max(started, 1)
        requeue(self.pending, [parcel.batches.pop(each) for each in list(parcel.batches) if each >= started])

    def on_died(self, parcel: Parcel, started: int) -> Batch | None:
        """Ends the parcel of a dead worker. Returns the batch that was running, if it has no retry left."""
        failed = None
        if (running := parcel.batches.get(started - 1)) is not None:
            running.deaths += 1
            if running.deaths > self._max_retries or running.is_unrepeatable:
                failed = parcel.batches.pop(started - 1)
        self.take_back(parcel)
        return failed

    def drain(self) -> list[Batch]:
        """Removes and returns all unanswered batches."""
        batches = [batch for parcel in self.sent.values() for batch in parcel.batches.values()]
        self.sent.clear()
        while self.pending:
            batches.append(self.pending.popleft())
        return batches
