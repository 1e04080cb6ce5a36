"""Assigns a pool's batches to workers in submission order, and sends short batches ahead.

Role: pure. Events in, effects out (`take_effects`). The engine executes the effects and reports their outcomes.

    hired ──started──► idle ◄──────finished────── busy
      │                 │ └──────── Run ───────────►│
      └──died: another is hired    Leave           died: another is hired, the batch goes first again
                        ▼
                     leaving ──gone──►

Rules:
- A batch goes to the worker that has been idle longest. If none is idle and the function is known to be short, the
  batch is sent *ahead*: it queues on a busy worker, up to `AHEAD_US` of expected work. A worker whose batch runs long
  returns the queued ones (`on_returned`), so that two tasks that wait for each other do not deadlock.
- When a worker dies, its oldest batch is assumed to have been running. That batch's death count rises, and it fails
  after `DEATHS_MAX`. All the worker's batches are requeued at the front and then run alone (`solo`), which identifies a
  batch that kills workers.
- A worker that fails to start is replaced, up to `STARTS_FAILED_MAX` times in a row. After that, or after an
  initializer error, the scheduler is *broken*: all batches fail and no more are accepted.

Rejected: round-robin assignment (a long batch blocks those behind it); always one batch in flight per worker (each
short call then costs a round trip, which cuts throughput to a third).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

DEATHS_MAX = 3
STARTS_FAILED_MAX = 3
AHEAD_US = 2_000.0
"""A worker accepts batches ahead while its expected work is below this many microseconds."""
AHEAD_MAX = 64
"""Maximum number of batches in flight per worker."""

STARTING = "hired"
IDLE = "idle"
BUSY = "busy"
STOPPING = "leaving"
DEAD = "dead"


@dataclass(slots=True, eq=False, weakref_slot=True)
class Function:
    """The function that batches run, in its wire form, with the estimated duration of one call.

    `data` is a pickle (or a reference to one in the store), and `keep` says whether workers cache the unpickled
    function. If `keep` is None, `data` is the function itself.
    """

    data: Any
    keep: bool | None
    item_us: float = 0.0
    """Moving average of microseconds per item; 0 if unknown."""


@dataclass(slots=True, eq=False)
class Batch:
    """Calls sent to a worker together. `job` and `items` are opaque here; `size` is the number of items."""

    job: Any
    index: int
    kind: int
    function: Function
    items: Any
    size: int = 1
    number: int = 0
    """Position in submission order."""
    deaths: int = 0
    solo: bool = False
    """Whether the batch must be its worker's only batch."""
    expected_us: float = 0.0
    """The estimated duration when the batch was sent."""


@dataclass(frozen=True, slots=True)
class StartWorker:
    """Start a worker; `started`, `died` or `on_broken` follows."""

    number: int


@dataclass(frozen=True, slots=True)
class Run:
    """Give a batch to a worker; `finished` or `died` follows."""

    number: int
    batch: Batch


@dataclass(frozen=True, slots=True)
class StopWorker:
    """Ask a worker to exit; `on_exited` follows."""

    number: int


@dataclass(frozen=True, slots=True)
class Kill:
    """Kill a worker. No event follows."""

    number: int


@dataclass(frozen=True, slots=True)
class Fail:
    """Fail a batch."""

    batch: Batch
    error: BaseException


Effect = StartWorker | Run | StopWorker | Kill | Fail


@dataclass(slots=True, eq=False)
class WorkerState:
    number: int
    state: str = STARTING
    batches: dict[int, Batch] = field(default_factory=dict)
    """Batches in flight, by number, oldest first."""
    load_us: float = 0.0
    """The expected duration of the batches in flight; infinite if unknown, or if nothing may queue behind them."""
    ran: int = 0
    """Number of batches finished."""
    slow: bool = False
    """Whether the worker has returned queued batches because its current one is long."""
    has_capacity: bool = False
    """Whether the worker is listed as accepting batches ahead."""


class PoolScheduler:
    """Schedules batches on workers. A worker is replaced after `batches_max` batches; None means never."""

    def __init__(self, size: int, batches_max: int | None = None, depth_max: int = AHEAD_MAX) -> None:
        self.depth_max = min(depth_max, AHEAD_MAX)
        self.size = size
        self.batches_max = batches_max
        self.workers: dict[int, WorkerState] = {}
        self.idle: deque[int] = deque()
        self.has_capacity: deque[WorkerState] = deque()
        """Busy, and not known to be full."""
        self.pending: deque[Batch] = deque()
        self.feeds = 0
        """Number of sources that will submit more batches, even after `close`."""
        self.closed = False
        self.broken: BaseException | None = None
        self._effects: list[Effect] = []
        self._started = 0
        self._starts_failed = 0
        self._submitted = 0
        for _ in range(size):
            self._start_worker()

    def take_effects(self) -> list[Effect]:
        """Returns and clears the pending effects, in order."""
        effects, self._effects = self._effects, []
        return effects

    def requeue_effects(self, effects: list[Effect]) -> None:
        """Requeues effects that could not be executed, at the front."""
        self._effects[:0] = effects

    @property
    def over(self) -> bool:
        """Whether the scheduler is closed and has no work or workers left."""
        return self.closed and not self.workers and not self.pending and not self.feeds

    # --- work --------------------------------------------------------------------------------------------------------

    def submit(self, batch: Batch) -> None:
        """Queues a batch. Existing feeds may do so even after `close`."""
        if self.broken is not None:
            self._effects.append(Fail(batch, self.broken))
            return
        self._submitted += 1
        batch.number = self._submitted
        self.pending.append(batch)
        self._dispatch()

    def take(self, batch: Batch) -> int | None:
        """Assigns a batch to an idle worker without an effect; the caller sends it. None if no worker is idle."""
        if self.broken is not None or self.pending or not self.idle:
            return None
        worker = self.workers[self.idle.popleft()]
        self._submitted += 1
        batch.number = self._submitted
        batch.solo = True
        self._assign(worker, batch)
        return worker.number

    def _assign(self, worker: WorkerState, batch: Batch) -> None:
        expected = batch.function.item_us * batch.size
        batch.expected_us = float("inf") if batch.solo or not expected else expected
        worker.state = BUSY
        worker.batches[batch.number] = batch
        worker.load_us += batch.expected_us
        if not worker.has_capacity and worker.load_us < AHEAD_US:
            worker.has_capacity = True
            self.has_capacity.append(worker)

    def _dispatch(self) -> None:
        pending = self.pending
        while pending and self.idle:
            worker = self.workers[self.idle.popleft()]
            batch = pending.popleft()
            self._assign(worker, batch)
            self._effects.append(Run(worker.number, batch))
        while pending and self.has_capacity:
            batch = pending[0]
            expected = batch.function.item_us * batch.size
            if batch.solo or not expected or expected >= AHEAD_US:
                break  # it waits for an idle worker, and later batches wait behind it
            worker = self.has_capacity.popleft()
            worker.has_capacity = False
            if self._accepts_more(worker):
                pending.popleft()
                self._assign(worker, batch)
                self._effects.append(Run(worker.number, batch))
        if self.closed and not self.pending and not self.feeds:
            while self.idle:
                self._stop_worker(self.workers[self.idle.popleft()])

    def finished(self, number: int, batch: Batch) -> None:
        """Records that a worker finished a batch, successfully or not. Idempotent."""
        worker = self._taken_from(number, batch)
        if worker is None:
            return
        worker.ran += 1
        worker.slow = False
        if self.batches_max is not None and worker.ran >= self.batches_max:
            self._stop_worker(worker)
            self._start_worker_if_needed()
        else:
            self._on_idle(worker)
        if self.pending or self.closed:
            self._dispatch()

    def _accepts_more(self, worker: WorkerState) -> bool:
        count = len(worker.batches)
        return (
            worker.state == BUSY
            and not worker.slow
            and worker.load_us < AHEAD_US
            and count < self.depth_max
            and (self.batches_max is None or worker.ran + count < self.batches_max)
        )

    def _taken_from(self, number: int, batch: Batch) -> WorkerState | None:
        """Removes a batch from a member. Returns None if the member does not have it."""
        worker = self.workers.get(number)
        if worker is None or worker.batches.get(batch.number) is not batch:
            return None
        del worker.batches[batch.number]
        if not worker.batches:
            worker.load_us = 0.0
        elif batch.expected_us == float("inf"):
            worker.load_us = sum(each.expected_us for each in worker.batches.values())
        else:
            worker.load_us -= batch.expected_us
        return worker

    def _on_idle(self, worker: WorkerState) -> None:
        """Updates a member's availability after a batch was removed."""
        if not worker.batches:
            worker.state = IDLE
            self.idle.append(worker.number)
        elif not worker.has_capacity and self._accepts_more(worker):
            worker.has_capacity = True
            self.has_capacity.append(worker)

    def measured(self, batch: Batch, took_us: float) -> None:
        """Records a batch's run time."""
        function = batch.function
        item_us = max(took_us / max(batch.size, 1), 1.0)
        known = function.item_us
        # Adopt a large increase immediately, because other batches would wait behind this function.
        function.item_us = item_us if not known or item_us > 4 * known else known + (item_us - known) / 8

    def on_returned(self, number: int, batch: Batch) -> None:
        """Requeues a batch that a worker returned unstarted because its current batch is long."""
        worker = self._taken_from(number, batch)
        if worker is None:
            return
        worker.slow = True
        for running in worker.batches.values():
            running.function.item_us = max(running.function.item_us, AHEAD_US)
            break  # the oldest is the running one
        self._requeue(batch)
        self._on_idle(worker)
        self._dispatch()

    def _requeue(self, batch: Batch) -> None:
        """Requeues a batch in submission order, which is nearly always at the front."""
        pending = self.pending
        before: list[Batch] = []
        while pending and pending[0].number < batch.number:
            before.append(pending.popleft())
        pending.appendleft(batch)
        pending.extendleft(reversed(before))

    # --- workers -----------------------------------------------------------------------------------------------------

    def _start_worker(self) -> None:
        self._started += 1
        self.workers[self._started] = WorkerState(self._started)
        self._effects.append(StartWorker(self._started))

    def _start_worker_if_needed(self) -> None:
        if self.closed and not self.pending and not self.feeds:
            return
        there = sum(worker.state != STOPPING for worker in self.workers.values())
        if there < self.size:
            self._start_worker()

    def _stop_worker(self, worker: WorkerState) -> None:
        worker.state = STOPPING
        self._effects.append(StopWorker(worker.number))

    def started(self, number: int) -> None:
        """Records that a new worker is ready."""
        worker = self.workers.get(number)
        if worker is None or worker.state != STARTING:
            return
        self._starts_failed = 0
        worker.state = IDLE
        self.idle.append(number)
        self._dispatch()

    def died(self, number: int, error: BaseException) -> None:
        """Replaces a dead worker and requeues its batches."""
        worker = self.workers.pop(number, None)
        if worker is None:
            return
        if worker.state == IDLE:
            self.idle.remove(number)
        if worker.state == STARTING:
            self._starts_failed += 1
            if self._starts_failed > STARTS_FAILED_MAX:
                self.on_broken(error)
                return
        for index, batch in enumerate(worker.batches.values()):
            batch.solo = True
            if not index:
                batch.deaths += 1
            if batch.deaths > DEATHS_MAX:
                self._effects.append(Fail(batch, error))
            else:
                self._requeue(batch)
        worker.batches = {}
        if worker.state != STOPPING:
            worker.state = DEAD  # it may still be listed in `has_capacity`
            self._start_worker_if_needed()
        self._dispatch()

    def on_exited(self, number: int) -> None:
        """Records that a leaving worker has exited."""
        self.workers.pop(number, None)

    # --- the end -----------------------------------------------------------------------------------------------------

    def feed_ended(self) -> None:
        """Records that one of the `feeds` has submitted its last batch."""
        self.feeds -= 1
        self._dispatch()

    def close(self) -> None:
        """Accepts further batches only from feeds. Workers exit when no work is left."""
        self.closed = True
        self._dispatch()

    def on_broken(self, error: BaseException) -> None:
        """Fails everything with `error`, because no worker can start."""
        if self.broken is None:
            self.broken = error
            self._drop_all(error)

    def terminate(self, error: BaseException) -> None:
        """Kills all workers. Running and pending batches fail with `error`."""
        self.closed = True
        self.broken = self.broken or error
        self._drop_all(error)

    def _drop_all(self, error: BaseException) -> None:
        hires = {effect.number for effect in self._effects if isinstance(effect, StartWorker)}
        failed = [effect for effect in self._effects if isinstance(effect, Fail)]
        self._effects.clear()
        self._effects.extend(failed)
        for worker in self.workers.values():
            if worker.number not in hires:
                self._effects.append(Kill(worker.number))
            self._effects.extend(Fail(batch, error) for batch in worker.batches.values())
        self._effects.extend(Fail(batch, error) for batch in self.pending)
        self.workers.clear()
        self.idle.clear()
        self.has_capacity.clear()
        self.pending.clear()
