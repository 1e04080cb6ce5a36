"""Injects the faults of a schedule, ends them, and times the recoveries.

Role: shell. `step` is called every few milliseconds, after the trace has been read.

Rules
- A due fault that cannot be injected, for example because no task is running, is retried. Late faults keep half of
  their spacing, because a burst would use up the retries of one task.
- A fault on heads waits until the previous one is over, and likewise for nodes and workers. Each recovery thus belongs
  to one fault, and the heads regain their majority. Faults on heads, on the driver's node and on the other nodes may
  overlap.
"""

from __future__ import annotations

import itertools
import os
import statistics
from collections import deque
from collections.abc import Callable, Sequence

from ftray.base import system
from ftray.chaos import nemeses, record
from ftray.chaos.faults import Fault, FaultKind
from ftray.chaos.injector import Injection, Nemesis, NoVictimError
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms

RECOVERY_MS_MAX = 10_000.0
"""The longest that the next fault waits for interrupted work, which may never resume."""
RECOVERY_MS_MAX_UNTRACED = 2_000.0
"""The longest that the next fault waits for interrupted tasks of a user's script, which may no longer need them."""
RETRY_MS = 20.0
_HEADS = ("leader", "follower", "heads", "journal")


LOAD_KEPT_MS = 30_000.0


def threads_per_cpu() -> float:
    """The runnable threads of the whole machine, the caller included, for each of its CPUs; 0 if it does not tell."""
    text = system.read_kernel_file("/proc/loadavg")
    return int(text.split()[3].partition("/")[0]) / (os.cpu_count() or 1) if text else 0.0


class LoadSamples:
    """Measures how much longer work takes on this machine than on an idle one: with n runnable threads for each CPU,
    n times as long. Each sample stands for the time since the one before.

    Rejected: the load average (it lags by a minute, and a recovery lasts milliseconds); the harness's own wait for a
    CPU (it mostly sleeps, so the kernel treats it unlike a process that computes).
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque()

    def add(self, now_ms: float, per_cpu: float) -> None:
        self._samples.append((now_ms, max(per_cpu, 1.0)))
        while self._samples[0][0] < now_ms - LOAD_KEPT_MS:
            self._samples.popleft()

    def mean(self, begin_ms: float, end_ms: float) -> float:
        """The mean load in that time; at least 1."""
        spans_ms = [
            max(0.0, min(until_ms, end_ms) - max(since_ms, begin_ms))
            for (since_ms, _), (until_ms, _) in itertools.pairwise(self._samples)
        ]
        loads = [load for _, load in self._samples][1:]
        return statistics.fmean(loads, spans_ms) if any(spans_ms) else 1.0


def _parts(target: str) -> set[str]:
    """The parts of the cluster that a fault occupies. Each has one fault at a time."""
    if target == "all":
        return {"heads", "driver-node", "nodes"}
    return {"heads" if target in _HEADS else "driver-node" if target == "driver-node" else "nodes"}


class Campaign:
    """Executes a schedule. `faults` has a record of each fault, in schedule order. `notify` receives a fault's number
    on injection and on recovery. `zero_ms` is the start of the run, `begin_ms` that of the fault phase."""

    def __init__(
        self,
        context: FaultContext,
        schedule: Sequence[tuple[int, Fault]],
        zero_ms: float,
        begin_ms: float,
        notify: Callable[[record.Kind, int], None],
    ) -> None:
        self._context = context
        self._zero_ms = zero_ms
        self._notify = notify
        self._due = [begin_ms + each.delay_ms for _, each in schedule]
        self._kinds = [each.kind for _, each in schedule]
        self._waiting: deque[int] = deque(range(len(schedule)))
        self._lasting = [each.duration_ms for _, each in schedule]
        self._active: dict[int, Injection] = {}
        """Faults that are not over."""
        self._retry_ms: dict[int, float] = {}
        """The earliest next attempt for each `[[fault]]`."""
        self._load = LoadSamples()
        self.busy_ms = begin_ms
        """When the last injected fault is due to end."""
        self.faults = [
            record.Fault(number, line, x.kind.action, x.kind.target, x.delay_ms, budget_ms=x.kind.budget_ms)
            for number, (line, x) in enumerate(schedule)
        ]

    @property
    def over(self) -> bool:
        """Whether all faults were injected and are over."""
        return not self._waiting and not self._active

    @property
    def done(self) -> bool:
        """Whether all faults were injected and the lasting ones have ended."""
        return not self._waiting and not any(
            made.end is not None and self.faults[number].until_ms is None for number, made in self._active.items()
        )

    @property
    def finds_no_victim(self) -> bool:
        """Whether no fault is active and every remaining kind has failed to find a victim."""
        waiting = [self.faults[number] for number in self._waiting]
        return not self._active and {each.line for each in waiting} == {each.line for each in waiting if each.why_not}

    def step(self) -> None:
        """Ends the faults that are due, and injects those that are due."""
        self._poll()
        now = clock_ms()
        for number in list(itertools.takewhile(lambda number: self._due[number] <= now, self._waiting)):
            fault = self.faults[number]
            if self._retry_ms.get(fault.line, 0.0) <= now and not self._blocked(number):
                self.inject(number, nemeses.inject)

    def add(self, kind: FaultKind, planned_ms: float) -> record.Fault:
        """Records a fault without a duration that is not in the schedule. The caller may `inject` it."""
        self._due.append(clock_ms())
        self._lasting.append(0.0)
        self._kinds.append(kind)
        self.faults.append(record.Fault(len(self.faults), 0, kind.action, kind.target, planned_ms))
        return self.faults[-1]

    def shorten(self) -> None:
        """Ends the fault phase early, as the suite asks. Faults that are not yet due are dropped from the plan."""
        now = clock_ms()
        while self._waiting and self._due[self._waiting[-1]] > now:
            del self.faults[self._waiting.pop()]

    def stop(self) -> None:
        """Cancels the remaining faults and ends the lasting ones."""
        self._waiting.clear()
        for number in self._active:
            self._lasting[number] = 0.0
        self._poll()

    def _blocked(self, number: int) -> bool:
        parts = _parts(self.faults[number].target)
        return any(parts & _parts(self.faults[other].target) for other in self._active)

    def inject(self, number: int, nemesis: Nemesis) -> None:
        """Injects a fault now, or records why that is impossible."""
        fault = self.faults[number]
        try:
            made = self._make(number, nemesis)
        except NoVictimError as error:
            fault.why_not = str(error)
            self._retry_ms[fault.line] = clock_ms() + RETRY_MS
            return
        if number in self._waiting:
            self._waiting.remove(number)
        self._active[number] = made
        self.busy_ms = max(self.busy_ms, made.at_ms + self._lasting[number])
        following = next((each for each in self._waiting if self.faults[each].line == fault.line), number)
        self._retry_ms[fault.line] = made.at_ms + (self._due[following] - self._due[number]) / 2
        fault.at_ms = made.at_ms - self._zero_ms
        fault.victim = made.victim
        fault.pids = made.pids
        fault.why_not = ""
        self._notify("fault", number)

    def _make(self, number: int, nemesis: Nemesis) -> Injection:
        return nemesis(self._context, self._kinds[number])

    def _on_ended(self, number: int, made: Injection, now_ms: float) -> None:
        """Called when a fault has ended, or its victim has been replaced."""

    def _skip(self, made: Injection) -> bool:
        """Whether the fault hit its workers between two tasks."""
        return bool(made.workers) and not self._context.tasks_of(made.workers)

    def _poll(self) -> None:
        """Ends expired faults and records recoveries."""
        now = clock_ms()
        self._load.add(now, threads_per_cpu())
        for number, made in list(self._active.items()):
            fault = self.faults[number]
            if fault.until_ms is None:
                if made.end is not None and now - made.at_ms >= self._lasting[number]:
                    made.end()
                    fault.until_ms = clock_ms() - self._zero_ms
                elif made.end is None and (made.restored is None or not made.restored.is_alive()):
                    fault.until_ms = now - self._zero_ms
                if fault.until_ms is not None:
                    self._on_ended(number, made, now)
            if fault.recovery_ms is None and made.recovered is not None:
                found = made.recovered()
                if found is not None:
                    fault.recovery_ms = found[0] - made.at_ms
                    fault.recovery = found[1]
                    fault.load = round(self._load.mean(made.at_ms, found[0]), 2)
                    self._notify("recovery", number)
            felt = made.recovered is None or fault.recovery_ms is not None or self._skip(made) or made.is_moot()
            wait_max_ms = RECOVERY_MS_MAX_UNTRACED if made.workers and not self._context.traced else RECOVERY_MS_MAX
            if fault.until_ms is not None and (felt or now - made.at_ms > wait_max_ms):
                del self._active[number]
