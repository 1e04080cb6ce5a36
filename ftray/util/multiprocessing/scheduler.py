"""Assigns a pool's batches to workers in submission order, and sends short batches ahead and together.

Role: pure. Events in, effects out (`next_effect`). The engine executes the effects and reports their outcomes.

    starting ──started──► serving ──StopWorker──► stopping ──on_exited──►
       └───────────────────┴──died: another worker starts, and the batches go first again

Rules:
- A batch goes to the worker that has been idle longest. If none is idle and the function is known to be short, the
  batch is sent *ahead*: it queues on a busy worker, up to `AHEAD_US` of expected work. A worker whose batch runs long
  returns the queued ones (`on_returned`), so that two tasks that wait for each other do not deadlock.
- Consecutive batches of a short function with small data travel as one *bundle*. A worker may end a bundle at any batch
  (`narrow`). Bundles grow while they run to their end, and shrink when they do not, which bounds the wasted sending.
- When a worker dies, its oldest batch is assumed to have been running. That batch's death count rises, and it fails
  after `deaths_max`. All the worker's batches are requeued at the front and then run alone (`solo`), which identifies a
  batch that kills workers.
- Any batch that has reached a dead worker may have started. So without retries, none is sent ahead or in a bundle.
- An idle worker's death is noticed only when it is given a batch. That batch is not blamed if it was never sent, unless
  the worker is newer than the batch, which bounds the attempts. The workers of one lost node count as one death.
- A result that is lost with its node before it was fetched counts as a death of its batch (`retry`).
- A worker that fails to start is replaced, up to `STARTS_FAILED_MAX` times in a row. Workers that were starting at the
  same time count once, since one lost node ends them all. After that, or after an initializer error, the scheduler is
  *broken*: all batches fail and no more are accepted.

Rejected: round-robin assignment (a long batch blocks those behind it); always one batch in flight per worker (each
short call then costs a round trip); a larger `chunksize` instead of bundles (its items fail together, share their
objects, and wait for the slowest).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from copy import copy
from math import inf
from typing import Any

from msgspec import Struct, field

from ftray.util.batches import NOT_RETRIED, RETRIES, Batch, requeue

STARTS_FAILED_MAX = 3
AHEAD_US = 16_000.0
"""A worker accepts batches ahead while its expected work is below this many microseconds."""
AHEAD_MAX = 64
"""Maximum number of runs in flight per worker."""
BUNDLE_US = 8_000.0
"""The most expected work in a bundle. It is below `AHEAD_US`, so that the next bundle can be sent ahead."""
BRIEF_US = 2_000.0
"""A worker with more expected work has at most `LONGER_RUNS_MAX` runs, whose items may be large. A longer batch goes
ahead only if each other worker has one left, since the first free worker would otherwise start it sooner."""
LONGER_RUNS_MAX = 3
BUNDLE_MAX = 256
"""Maximum number of batches in a bundle."""

STARTING = "starting"
SERVING = "serving"
STOPPING = "stopping"


class StartWorker(Struct, frozen=True):
    """Start a worker; `started`, `died` or `on_broken` follows."""

    number: int


class Run(Struct, eq=False):
    """Give a batch or a bundle to a worker; `finished`, `on_returned` or `died` follows."""

    number: int
    batches: list[Batch]
    expected_us: float
    """The estimated duration. From `AHEAD_US` on, nothing queues behind the run."""
    is_ahead: bool
    """Whether it queues behind another run."""
    batch_size: int
    """The number of items in its first batch. No other has more."""
    count: int
    """The number of its batches that have not been requeued, including those that are done."""
    is_small: bool = True
    """The engine clears this if the items or results would not fit a bundle."""


class Report(Struct, eq=False):
    """Ask a worker how far it got in a bundle; `narrow` or `died` follows. The engine adds this after the `Run`."""

    run: Run
    last_reply: Any
    """The reply for the batch at which the bundle ends."""
    done: list[tuple[Batch, tuple[bool, bytes]]] = field(default_factory=list)
    """The batches before that one with their pickled outcomes, once they are known."""


class StopWorker(Struct, frozen=True):
    """Ask a worker to exit; `on_exited` follows."""

    number: int


class Kill(Struct, frozen=True):
    """Kill a worker. No event follows."""

    number: int


class Fail(Struct, frozen=True):
    """Fail a batch."""

    batch: Batch
    error: BaseException


Effect = StartWorker | Run | Report | StopWorker | Kill | Fail


class WorkerState(Struct, eq=False):
    number: int
    state: str = STARTING
    takes_bundles: bool = False
    runs: dict[Run, float] = field(default_factory=dict)
    """The runs in flight, oldest first, with their expected durations."""
    is_returning: bool = False
    """Whether the worker has returned batches. It then gets no more until it is idle, which keeps their order."""
    ran: int = 0
    """Number of runs finished."""


def _with_reason(error: BaseException) -> BaseException:
    error = copy(error)
    error.args = (f"{error}\n{NOT_RETRIED}",)
    return error


def _counts_against(batch: Batch, worker_number: int, is_unsent: bool, lost_node: str) -> bool:
    """Whether a worker's death counts against its oldest batch. Notes a lost node that does."""
    if (is_unsent and worker_number <= batch.newest_worker) or (lost_node and lost_node == batch.lost_node):
        return False
    batch.lost_node = lost_node or batch.lost_node
    return True


class PoolScheduler:
    """Schedules batches on workers. A worker is replaced after `batches_max` batches; None means never."""

    def __init__(
        self, size: int, batches_max: int | None = None, depth_max: int = AHEAD_MAX, deaths_max: float = RETRIES
    ) -> None:
        self.depth_max = min(depth_max, AHEAD_MAX) if deaths_max else 1
        self.deaths_max = deaths_max
        self.size = size
        self.batches_max = batches_max or inf
        self.workers: dict[int, WorkerState] = {}
        self.pending: deque[Batch] = deque()
        self.feeds = 0
        """Number of sources that will submit more batches, even after `close`."""
        self.closed = False
        self.broken: BaseException | None = None
        self._idle: dict[WorkerState, None] = {}
        self._with_room: dict[WorkerState, None] = {}
        """The busy workers that accept a run ahead. Here and in `_idle`, the first has waited longest."""
        self._effects: deque[Effect] = deque()
        self._runs_in_flight = 0
        self._started = 0
        self._starts_failed = 0
        self._newest_at_failure = 0
        """The number of the newest worker when a failed start was last counted."""
        self._submitted = 0
        for _ in range(size):
            self._start_worker()

    def next_effect(self) -> Effect | None:
        """Takes the next effect. Runs are formed only now, so that a bundle gets all batches that have gathered."""
        if self._effects:
            return self._effects.popleft()
        if self.pending:
            return self._next_run()
        if self.closed and self._idle and not self.feeds and not self._may_get_batches_back():
            return self._stop_worker(next(iter(self._idle)))
        return None

    def put_first(self, effect: Effect) -> None:
        """Makes an effect the next one: a report, or one whose execution was interrupted."""
        self._effects.appendleft(effect)

    @property
    def over(self) -> bool:
        """Whether the scheduler is closed and has no work or workers left."""
        return self._is_drained() and not self.workers

    def _is_drained(self) -> bool:
        return self.closed and not self.pending and not self.feeds

    def _may_get_batches_back(self) -> bool:
        return any(sum(len(run.batches) for run in worker.runs) > 1 for worker in self.workers.values())

    # --- assigning batches -------------------------------------------------------------------------------------------

    def submit(self, batches: Iterable[Batch]) -> None:
        """Queues batches. Existing feeds may do so even after `close`."""
        for batch in batches:
            self._submitted += 1
            batch.number = self._submitted
            batch.newest_worker = self._started
            if self.broken is None:
                self.pending.append(batch)
            else:
                self._effects.append(Fail(batch, self.broken))

    def take(self, batch: Batch) -> Run | None:
        """Assigns a batch to an idle worker without an effect; the caller sends it. None if no worker is idle."""
        if self.pending or not self._idle:
            return None
        batch.solo = True
        self.submit([batch])
        return self._next_run()

    def _next_run(self) -> Run | None:
        pending = self.pending
        first = pending[0]
        function = first.function
        batch_us = inf if first.solo else function.item_us * first.size
        if not self._idle:
            if not self._with_room or batch_us >= (AHEAD_US if len(pending) >= self.size else BRIEF_US):
                return None  # It waits for a worker, and later batches wait behind it.
            may_grow = len(pending) < function.bundle_max and pending[-1].function is function
            if may_grow and self._runs_in_flight >= 2 * self.size:
                return None  # The workers have their next runs, so the bundle can wait for more batches.
        worker = next(iter(self._idle or self._with_room))
        batches = [pending.popleft()]
        if worker.takes_bundles:
            share = len(pending) // (len(self._idle) or self.size) + 1  # The other workers can get as many.
            self._extend(batches, min(function.bundle_max, BUNDLE_US // batch_us, share))
        run = Run(worker.number, batches, batch_us * len(batches), bool(worker.runs), first.size, len(batches))
        worker.runs[run] = run.expected_us
        self._runs_in_flight += 1
        self._relist(worker)
        return run

    def _extend(self, bundle: list[Batch], count_max: float) -> None:
        """Adds the next batches to a bundle, as long as they are like its first."""
        first = bundle[0]
        while len(bundle) < count_max:
            batch = self.pending[0]
            if batch.solo or batch.function is not first.function:
                return
            if batch.kind != first.kind or batch.size > first.size:
                return
            bundle.append(self.pending.popleft())

    def _relist(self, worker: WorkerState) -> None:
        """Lists a worker as idle, as having room, or as neither, after a change."""
        self._idle.pop(worker, None)
        self._with_room.pop(worker, None)
        if worker.state != SERVING:
            return
        runs = worker.runs
        if not runs:
            worker.is_returning = False
            self._idle[worker] = None
        elif not worker.is_returning and len(runs) < min(self.depth_max, self.batches_max - worker.ran):
            if sum(runs.values()) < (AHEAD_US if len(runs) < LONGER_RUNS_MAX else BRIEF_US):
                self._with_room[worker] = None

    # --- what becomes of runs ----------------------------------------------------------------------------------------

    def narrow(self, run: Run, start: int, stop: int) -> list[Batch]:
        """Leaves only `batches[start:stop]` in a bundle. Requeues the later batches, which will not start, and returns
        the earlier ones, which are done."""
        if (worker := self._worker_of(run)) is None:
            return []
        batches = run.batches
        run.batches = batches[start:stop]
        if stop < len(batches):
            batches[0].function.bundle_max = run.count = stop
            requeue(self.pending, batches[stop:])
            worker.is_returning = True
            self._relist(worker)
        return batches[:start]

    def spread_after(self, run: Run, position: int) -> None:
        """Precedes `narrow` for a bundle that ends at a long batch. The next may be long too, so they run alone."""
        for batch in run.batches[position + 1 : position + 1 + self.size]:
            batch.solo = True

    def finished(self, run: Run) -> bool:
        """Records that a worker finished a run, successfully or not. Returns False if the outcome does not count,
        because the run has ended otherwise."""
        if (worker := self._remove(run)) is None:
            return False
        function = run.batches[0].function
        if worker.takes_bundles and run.is_small and run.expected_us < AHEAD_US and function.keep is not None:
            fitting = int(BUNDLE_US / (function.item_us * run.batch_size))
            function.bundle_max = max(1, min(function.bundle_max + run.count, fitting, BUNDLE_MAX))
        else:
            function.bundle_max = 1
        worker.ran += 1
        if worker.ran >= self.batches_max:
            self._effects.append(self._stop_worker(worker))
            self._replace_worker()
        self._relist(worker)
        return True

    def measured(self, run: Run, took_us: float) -> None:
        """Records the mean duration of a run's batches."""
        function = run.batches[0].function
        item_us = max(took_us / run.batch_size, 1.0)
        known = function.item_us
        # Adopt a large increase immediately, because other batches would wait behind this function.
        function.item_us = item_us if known == inf or item_us > 4 * known else known + (item_us - known) / 8

    def on_returned(self, run: Run) -> None:
        """Requeues a run that a worker returned unstarted, because an earlier one is long or has ended early."""
        if (worker := self._remove(run)) is None:
            return
        if worker.runs and not worker.is_returning:
            function = next(iter(worker.runs)).batches[0].function  # The oldest run is the long one.
            function.item_us = max(function.item_us, AHEAD_US)
        worker.is_returning = True
        requeue(self.pending, run.batches)
        self._relist(worker)

    def _worker_of(self, run: Run) -> WorkerState | None:
        """The worker that has a run in flight, if any."""
        worker = self.workers.get(run.number)
        return worker if worker is not None and run in worker.runs else None

    def _remove(self, run: Run) -> WorkerState | None:
        if (worker := self._worker_of(run)) is not None:
            del worker.runs[run]
            self._runs_in_flight -= 1
        return worker

    # --- workers -----------------------------------------------------------------------------------------------------

    def _start_worker(self) -> None:
        self._started += 1
        self.workers[self._started] = WorkerState(self._started)
        self._effects.append(StartWorker(self._started))

    def _replace_worker(self) -> None:
        if not self._is_drained() and sum(worker.state != STOPPING for worker in self.workers.values()) < self.size:
            self._start_worker()

    def _stop_worker(self, worker: WorkerState) -> StopWorker:
        worker.state = STOPPING
        self._relist(worker)
        return StopWorker(worker.number)

    def started(self, number: int, takes_bundles: bool = False) -> None:
        """Records that a new worker is ready."""
        worker = self.workers.get(number)
        if worker is None or worker.state != STARTING:
            return
        self._starts_failed = 0
        worker.state = SERVING
        worker.takes_bundles = takes_bundles and self.depth_max > 1 and self.batches_max == inf
        self._relist(worker)

    def died(self, number: int, error: BaseException, is_unsent: bool = False, lost_node: str = "") -> None:
        """Replaces a dead worker and requeues its batches. `is_unsent` says that none of them has reached it, and
        `lost_node` names its node if that was lost."""
        worker = self.workers.pop(number, None)
        if worker is None or worker.state == STOPPING:
            return
        if worker.state == STARTING and number > self._newest_at_failure:
            self._newest_at_failure = self._started
            self._starts_failed += 1
            if self._starts_failed > STARTS_FAILED_MAX:
                self.on_broken(error)
                return
        self._stop_worker(worker)
        self._runs_in_flight -= len(worker.runs)
        batches = [batch for run in worker.runs for batch in run.batches]
        self.retry(batches, error, blames=bool(batches) and _counts_against(batches[0], number, is_unsent, lost_node))

    def retry(self, batches: list[Batch], error: BaseException, blames: bool = True) -> None:
        """Requeues batches whose worker or result is lost, and may blame the first. Replaces a missing worker."""
        if self.broken is not None:
            self._effects.extend(Fail(batch, self.broken) for batch in batches)
            return
        for batch in batches:
            batch.solo = True
        if blames:
            batches[0].deaths += 1
            if batches[0].deaths > self.deaths_max:
                self._effects.append(Fail(batches.pop(0), error))
        self._effects.extend(Fail(batch, _with_reason(error)) for batch in batches if batch.is_unrepeatable)
        requeue(self.pending, [batch for batch in batches if not batch.is_unrepeatable])
        self._replace_worker()

    def on_exited(self, number: int) -> None:
        """Records that a stopping worker has exited."""
        self.workers.pop(number, None)

    # --- the end -----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Accepts further batches only from feeds. Workers exit when no work is left."""
        self.closed = True

    def on_broken(self, error: BaseException) -> None:
        """Kills all workers. Running, pending and later batches fail with `error`."""
        if self.broken is not None:
            return
        self.broken = error
        self._effects = deque(effect for effect in self._effects if isinstance(effect, Fail))
        for worker in self.workers.values():
            self._effects.append(Kill(worker.number))
            self._effects.extend(Fail(batch, error) for run in worker.runs for batch in run.batches)
        self._effects.extend(Fail(batch, error) for batch in self.pending)
        self.workers.clear()
        self._idle.clear()
        self._with_room.clear()
        self.pending.clear()

    def terminate(self, error: BaseException) -> None:
        """Closes the scheduler, and fails all its work with `error`."""
        self.close()
        self.on_broken(error)
