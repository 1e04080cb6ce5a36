"""Decides which results get a copy on a stable node, and cuts their lineage there.

Role: pure. `owner/shell/submission/protection.py` makes the copies. Nothing happens while no loss is expected.

A task's *risk* is the time that it and its unprotected ancestors have run. While nodes live for `lifetime_s`, results
that have been in the making or stored for a time t have an expected loss of risk * t / (2 * lifetime_s). They are
copied when that reaches the cost of the copy. In a loop this is Young and Daly's interval between checkpoints.

Rules
- A task's stored results are protected together. They are held while they are copied.
- The consumers of a protected result *pin* it, so that a reconstruction stops there. A consumer releases its pins when
  no unprotected result depends on it any more.
- The lineage before a protected result is dropped only if the copy is on a driver's own node, whose loss ends the job.
  Otherwise it stays, within its limit: the loss of the stable node then costs a recomputation, not the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf

from msgspec import Struct

from ftray.base.backoff import Backoff
from ftray.base.ids import TASK_ID_BYTES
from ftray.owner.lineage.references import LineageReferences
from ftray.owner.lineage.table import Lineage, LineageEntry
from ftray.owner.references.objects import location_of
from ftray.owner.references.table import ReferenceTable

COPY_S, COPY_BYTES_PER_S = 0.001, 250e6
"""The cost of a copy."""
COST_SHARE, COST_SHARE_AFTER_LOSS = 0.05, 0.5
"""No copy is made that costs more than this share of its risk."""
WINDOW_BYTES, WINDOW_TASKS = 64 << 20, 64
"""The most that is being copied at once, beyond the first task's results."""
PAUSE_MS = Backoff(100.0, 10_000.0)
"""The pause after copies that could not be made."""
SWEEP_SHARE = 8
"""The next sweep is due after one protection for every `SWEEP_SHARE` tasks that the last sweep has visited."""


class Copying(Struct, eq=False):
    """Effect: copy these results to a stable node, and call `on_copied`."""

    found: LineageEntry
    object_ids: tuple[bytes, ...]
    size_bytes: int
    risk_s: float


class Protection:
    """`is_safe(object_id)` says whether an object has a copy on a stable node, and `is_final(object_id)` whether it has
    one that lasts as long as this owner's job."""

    def __init__(
        self,
        table: ReferenceTable,
        lineage: Lineage,
        references: LineageReferences,
        is_safe: Callable[[bytes], bool],
        is_final: Callable[[bytes], bool],
    ) -> None:
        self._table = table
        self._lineage = lineage
        self._references = references
        self._is_safe = is_safe
        self._is_final = is_final
        self.lifetime_s = 0.0
        self.bytes_max = 0
        self.sizes: dict[bytes, int] = {}
        """The objects whose copies were asked for, until they are freed."""
        self._bytes = 0
        self._share = COST_SHARE
        self._work_s = 0.0
        """The time of all tasks so far."""
        self._due: list[tuple[float, int, bytes]] = []
        """The tasks that become due, by time. It has their ids, because an entry would keep its function and arguments
        after it has left the lineage."""
        self._numbers = count()
        self._copying: dict[Copying, None] = {}
        self._pinning: dict[bytes, None] = {}
        """Tasks that may have pins."""
        self._failures = self._sweep_in = 0
        self._paused_until_ms = 0.0

    # --- events ------------------------------------------------------------------------------------------------------

    def on_outlook(self, lifetime_s: float, has_losses: bool, now_ms: float) -> None:
        share = COST_SHARE_AFTER_LOSS if has_losses else COST_SHARE
        if (lifetime_s, share) == (self.lifetime_s, self._share):
            return
        is_new = not self.lifetime_s
        self.lifetime_s = lifetime_s
        self._share = share
        self._due = []
        for found in self._lineage.tasks.values() if lifetime_s else ():
            if is_new and not found.is_protected:
                self._measure(found, now_ms)
            self._schedule(found)

    def on_remembered(self, found: LineageEntry, now_ms: float) -> None:
        """A task has entered the lineage, or has run again. It still holds its arguments."""
        self._measure(found, now_ms)
        self._pin(found, [x for x in found.needs if self._lineage.tasks[x[:TASK_ID_BYTES]].is_protected])
        self._schedule(found)

    def on_freed(self, object_id: bytes) -> None:
        self._bytes -= self.sizes.pop(object_id, 0)

    def on_copied(self, copying: Copying, now_ms: float) -> None:
        """The copies exist, or cannot be made now. The node keeps trying, and `on_safe` follows a success."""
        del self._copying[copying]
        if all(map(self._is_safe, copying.object_ids)):
            self._failures = 0
            self.on_safe(copying.found.task_id)
        else:
            copying.found.risk_s = copying.risk_s
            if now_ms >= self._paused_until_ms:
                self._paused_until_ms = now_ms + PAUSE_MS.pause(self._failures)
                self._failures = self._failures + 1
        self._table.remove_submitted(copying.object_ids)

    def on_safe(self, task_id: bytes) -> None:
        """One of the task's results has got its copy."""
        found = self._lineage.tasks.get(task_id)
        if found is None or found.is_protected or found.runs or not found.held:
            return
        if not all(x in self.sizes and self._is_safe(x) for x in found.held):
            return
        found.is_protected = True
        found.risk_s = 0.0
        consumers = [self._lineage.tasks[x] for x in sorted(found.needed_by)]
        for consumer in consumers:
            self._pin(consumer, [x for x in consumer.needs if x[:TASK_ID_BYTES] == task_id])
        self._sweep_in -= 1
        if all(map(self._is_final, found.held)):
            self._references.cut(found)
        if self._sweep_in <= 0:
            self._sweep()

    # --- choosing ----------------------------------------------------------------------------------------------------

    @property
    def next_ms(self) -> float:
        """The time at which `take_due` will have work; infinite if only an event can change that."""
        is_full = len(self._copying) >= WINDOW_TASKS or sum(x.size_bytes for x in self._copying) >= WINDOW_BYTES
        return inf if is_full or not self._due else max(self._due[0][0], self._paused_until_ms)

    def take_due(self, now_ms: float) -> list[Copying]:
        started = []
        while self.next_ms <= now_ms:
            found = self._lineage.tasks.get(heappop(self._due)[2])
            if found is None or not found.risk_s or found.runs:
                continue
            sizes = self._stored(found)
            size = sum(size for x, size in sizes.items() if x not in self.sizes)
            if size and self._bytes + size > self.bytes_max:
                self._paused_until_ms = now_ms + PAUSE_MS.longest
                self._schedule(found)
            elif sizes:
                self._bytes += size
                self.sizes.update({x: size for x, size in sizes.items() if x not in self.sizes})
                started.append(copying := Copying(found, tuple(sizes), sum(sizes.values()), found.risk_s))
                # Its consumers need not be copied too.
                self._copying[copying] = None
                found.risk_s = 0.0
                self._table.add_submitted(copying.object_ids)
        return started

    def _measure(self, found: LineageEntry, now_ms: float) -> None:
        """An ancestor may be reached on many paths. So the sum is limited by all work since the first of them."""
        work_s = found.task.work_us / 1e6
        found.risk_s = work_s
        found.since_ms = now_ms - work_s * 1000.0
        found.since_work_s = self._work_s
        self._work_s += work_s
        for task_id in dict.fromkeys(x[:TASK_ID_BYTES] for x in found.needs):
            if (maker := self._lineage.tasks[task_id]).risk_s:
                found.risk_s += maker.risk_s
                found.since_ms = min(found.since_ms, maker.since_ms)
                found.since_work_s = min(found.since_work_s, maker.since_work_s)
        found.risk_s = min(found.risk_s, self._work_s - found.since_work_s)

    def _schedule(self, found: LineageEntry) -> None:
        if found.risk_s * self._share < COPY_S or not self.lifetime_s or not (sizes := self._stored(found)):
            return
        cost_s = COPY_S * len(sizes) + sum(sizes.values()) / COPY_BYTES_PER_S
        if cost_s <= found.risk_s * self._share:
            due_ms = found.since_ms + 2000.0 * cost_s * self.lifetime_s / found.risk_s
            heappush(self._due, (due_ms, next(self._numbers), found.task_id))
            if len(self._due) > 2 * len(self._lineage.tasks) + 100:
                self._due = [each for each in self._due if each[2] in self._lineage.tasks]
                heapify(self._due)

    def _stored(self, found: LineageEntry) -> dict[bytes, int]:
        entries = self._table.entries
        return {x: place.size for x in sorted(found.held) if (place := location_of(entries.get(x))) is not None}

    # --- pins --------------------------------------------------------------------------------------------------------

    def _pin(self, consumer: LineageEntry, object_ids: Iterable[bytes]) -> None:
        if pinned := [x for x in object_ids if x in self._table.entries]:
            self._references.pin(consumer, pinned)
            self._pinning[consumer.task_id] = None

    def _sweep(self) -> None:
        """Releases the pins that no reconstruction of an unprotected result would reach."""
        tasks = self._lineage.tasks
        exposed = dict[bytes, bool]()
        for task_id in list(self._pinning):
            found = tasks.get(task_id)
            if found is None or not found.pins or not self._is_exposed(found, exposed):
                del self._pinning[task_id]
                if found is not None:
                    self._references.unpin(found)
        self._sweep_in = len(exposed) // SWEEP_SHARE

    def _is_exposed(self, first: LineageEntry, known: dict[bytes, bool]) -> bool:
        """Whether the task or one that needs it has unprotected results, with no protected task between them."""
        path = [(first, iter(sorted(first.needed_by)))]
        while path and first.task_id not in known:
            found, consumers = path[-1]
            if found.is_protected:
                known[found.task_id] = False
            elif found.held or found.runs:
                known.update((each.task_id, True) for each, _ in path)
            elif (task_id := next((x for x in consumers if known.get(x, True)), None)) is None:
                known[found.task_id] = False
            elif task_id in known:
                known.update((each.task_id, True) for each, _ in path)
            else:
                consumer = self._lineage.tasks[task_id]
                path.append((consumer, iter(sorted(consumer.needed_by))))
                continue
            path.pop()
        return known[first.task_id]
